apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "ringd.metadata" (list . "") | nindent 2 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
automountServiceAccountToken: false
