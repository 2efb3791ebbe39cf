{{- /*
Not a hook: Helm deletes the objects of hooks before it runs them again, and this claim holds a member's data.
*/}}
{{- if .Values.import.endpoint }}
{{- if .Release.IsUpgrade }}
{{- fail "import.endpoint is for `helm template --show-only templates/import.yaml`, before the installation" }}
{{- end }}
{{- $first := print (include "ringd.name" .) "-0" }}
{{- $url := printf "https://%s.%s:2380" $first (include "ringd.domain" .) }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: store-{{ $first }}
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "ringd.memberLabels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  {{- include "ringd.claimSpec" . | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "ringd.metadata" (list . "-import") | nindent 2 }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "ringd.releaseLabels" . | nindent 8 }}
        app.kubernetes.io/component: import
    spec:
      {{- include "ringd.pod" . | nindent 6 }}
      restartPolicy: Never
      {{- with .Values.nodeAffinity }}
      affinity: {nodeAffinity: {{ toJson . }}}
      {{- end }}
      initContainers:
        - name: save
          {{- include "ringd.container" . | nindent 10 }}
          command: [etcdctl, snapshot, save, /import/backup.db, {{ print "--endpoints=" .Values.import.endpoint | quote }}]
          {{- with .Values.import.extraArgs }}
          args: {{ toJson . }}
          {{- end }}
          {{- with .Values.rootPassword.secret }}
          env:
            - {name: ETCDCTL_USER, value: root}
            - name: ETCDCTL_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ quote . }}, key: {{ quote $.Values.rootPassword.key }}}}
          {{- end }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: import, mountPath: /import}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      containers:
        - name: restore
          {{- include "ringd.container" . | nindent 10 }}
          command:
            - ringd
            - snapshot
            - restore
            - /import/backup.db
            - --data-dir=/var/lib/ringd/data
            - --name={{ $first }}
            - --initial-advertise-peer-urls={{ $url }}
            - --initial-cluster={{ $first }}={{ $url }}
            - --initial-cluster-token={{ randAlphaNum 16 }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: import, mountPath: /import}
            - {name: store, mountPath: /var/lib/ringd}
      volumes:
        - {name: import, emptyDir: {}}
        - name: store
          persistentVolumeClaim: {claimName: store-{{ $first }}}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
