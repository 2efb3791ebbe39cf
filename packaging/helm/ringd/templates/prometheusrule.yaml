{{- if .Values.prometheusRule.enabled }}
{{- if not .Values.serviceMonitor.enabled }}
{{- fail "prometheusRule.enabled needs serviceMonitor.enabled" }}
{{- end }}
{{- $name := include "ringd.name" . }}
{{- $rules := .Files.Get "alerts.yaml" | replace "REPLICAS" (toString .Values.replicas) }}
{{- $rules = $rules | replace "MEMBERS" `namespace="NAMESPACE", job="NAME-headless"` }}
{{- $rules = $rules | replace "NAMESPACE" .Release.Namespace | replace "NAME" $name }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "ringd.metadata" (list . "") | nindent 2 }}
    {{- with .Values.prometheusRule.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- fromYaml $rules | toYaml | nindent 2 }}
{{- end }}
