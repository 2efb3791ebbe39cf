{{- if not (or .Values.joinSecret.secret (include "ringd.tlsSecret" (list . "peer"))) }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace (print (include "ringd.name" .) "-join") }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "ringd.metadata" (list . "-join") | nindent 2 }}
data:
  {{ quote .Values.joinSecret.key }}: {{ dig "data" .Values.joinSecret.key (randAlphaNum 43 | b64enc) $existing | quote }}
{{- end }}
