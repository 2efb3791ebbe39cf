{{- if and .Values.backup.restore (not .Values.backup.url) }}
{{- fail "backup.restore needs backup.url" }}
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
