{{- if and .Values.backup.restore (not .Values.backup.url) }}
{{- fail "backup.restore needs backup.url" }}
{{- end }}
{{- with .Values.backup }}
{{- if and (or .restoreToTime .restoreToRevision .restoreRange) (has .restore (list "" "none" "if-present")) }}
{{- fail "a moment to restore needs backup.restore with latest or the ID of a timeline" }}
{{- end }}
{{- if and .restoreToTime .restoreToRevision }}
{{- fail "give either backup.restoreToTime or backup.restoreToRevision" }}
{{- end }}
{{- end }}
# Settings whose change must not restart the pods. A container reads them whenever it starts.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "ringd.metadata" (list . "-cluster") | nindent 2 }}
data:
  ETCD_RINGD_CLUSTER_SIZE: {{ quote .Values.replicas }}
  {{- with .Values.backup.restore }}
  ETCD_RINGD_RESTORE_BACKUP: {{ quote . }}
  {{- if and $.Values.backup.recipients (ne . "none") }}
  ETCD_RINGD_BACKUP_IDENTITY_FILE: /etc/ringd/backup/backup.key
  {{- end }}
  {{- end }}
  {{- with .Values.backup.restoreToTime }}
  ETCD_RINGD_RESTORE_TO_TIME: {{ quote . }}
  {{- end }}
  {{- with .Values.backup.restoreToRevision }}
  ETCD_RINGD_RESTORE_TO_REVISION: {{ int64 . | quote }}
  {{- end }}
  {{- with .Values.backup.restoreRange }}
  ETCD_RINGD_RESTORE_RANGE: {{ quote . }}
  {{- end }}
