{{- /* With --reuse-values, a release of an earlier chart has no defaults for these values. */}}
{{- $verify := .Values.backup.verify | default dict }}
{{- if $verify.schedule }}
{{- if not .Values.backup.url }}
{{- fail "backup.verify.schedule needs backup.url" }}
{{- end }}
{{- if and (without (default list .Values.backup.recipients) "none") (not $verify.identitySecret) }}
{{- fail "an encrypted backup needs backup.verify.identitySecret" }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  # The name of a CronJob has at most 52 characters.
  name: {{ include "ringd.name" . | trunc 45 | trimSuffix "-" }}-verify
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "ringd.labels" . | nindent 4 }}
spec:
  schedule: {{ quote $verify.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # The leader may prune an object while the first attempt runs.
      backoffLimit: 1
      activeDeadlineSeconds: 43200
      template:
        metadata:
          labels:
            {{- include "ringd.releaseLabels" . | nindent 12 }}
            app.kubernetes.io/component: verify
            {{- with .Values.podLabels }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with .Values.podAnnotations }}
          annotations: {{ toJson . }}
          {{- end }}
        spec:
          {{- include "ringd.pod" . | nindent 10 }}
          serviceAccountName: {{ include "ringd.name" . }}
          restartPolicy: Never
          {{- with .Values.nodeAffinity }}
          affinity: {nodeAffinity: {{ toJson . }}}
          {{- end }}
          containers:
            - name: verify
              {{- include "ringd.container" . | nindent 14 }}
              command:
                - ringd
                - backup
                - verify
                - {{ quote .Values.backup.url }}
                - --max-age={{ $verify.maxAge | default "10m" }}
                {{- if $verify.identitySecret }}
                - --identity=/etc/ringd/backup/backup.key
                {{- end }}
              {{- with $verify.extraArgs }}
              args: {{ toJson . }}
              {{- end }}
              {{- with .Values.backup.credentialsSecret }}
              envFrom:
                - secretRef: {name: {{ quote . }}}
              {{- end }}
              env:
                - {name: TMPDIR, value: /var/tmp/ringd}
                {{- with .Values.extraEnv }}
                {{- toYaml . | nindent 16 }}
                {{- end }}
              resources: {{ $verify.resources | default dict | toJson }}
              volumeMounts:
                - {name: verify, mountPath: /var/tmp/ringd}
                {{- if $verify.identitySecret }}
                - {name: backup, mountPath: /etc/ringd/backup, readOnly: true}
                {{- end }}
                {{- with .Values.extraVolumeMounts }}
                {{- toYaml . | nindent 16 }}
                {{- end }}
          volumes:
            - {name: verify, emptyDir: {}}
            {{- with $verify.identitySecret }}
            - name: backup
              secret: {secretName: {{ quote . }}}
            {{- end }}
            {{- with .Values.extraVolumes }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
{{- end }}
