{{- /*
Members must leave the cluster before their pods go, or the rest may lack a majority.

An upgrade that keeps the size skips the job, so that it can mend a cluster that is down. A job that is still there has
failed, and may have stored another size. A rollback runs the hooks that were rendered for its target, when the size
to come from was unknown, so it always runs the job.
*/}}
{{- $name := include "ringd.name" . }}
{{- $size := toString .Values.replicas }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $settings := lookup "v1" "ConfigMap" .Release.Namespace (print $name "-cluster") }}
{{- $failed := lookup "batch/v1" "Job" .Release.Namespace (print $name "-resize") }}
{{- $pods := dig "spec" "replicas" $size $set | toString }}
{{- $configured := dig "data" "ETCD_RINGD_CLUSTER_SIZE" $size $settings }}
{{- $resizes := and $set (or $failed (ne $pods $size) (ne $configured $size)) }}
{{- $members := list }}
{{- range until (int .Values.replicas) }}
{{- $members = append $members (printf "%s-%d" $name .) }}
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "ringd.metadata" (list . "-resize") | nindent 2 }}
  annotations:
    helm.sh/hook: {{ if $resizes }}pre-upgrade,{{ end }}pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "ringd.releaseLabels" . | nindent 8 }}
        app.kubernetes.io/component: resize
    spec:
      {{- include "ringd.pod" . | nindent 6 }}
      restartPolicy: Never
      {{- with .Values.nodeAffinity }}
      affinity: {nodeAffinity: {{ toJson . }}}
      {{- end }}
      containers:
        - name: resize
          {{- include "ringd.container" . | nindent 10 }}
          command: [ringd, resize, {{ join "," $members | quote }}, --timeout, {{ quote .Values.resizeTimeout }}]
          env:
            {{- include "ringd.peerEnv" . | nindent 12 }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {cpu: 500m, memory: 128Mi}
          volumeMounts:
            - {name: peer, mountPath: /etc/ringd/peer, readOnly: true}
      volumes:
        {{- include "ringd.peerVolume" . | nindent 8 }}
