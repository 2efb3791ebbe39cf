{{- $domain := include "ringd.domain" . }}
{{- $names := dict "peer" (list $domain (print "*." $domain)) }}
{{- $service := print (include "ringd.name" .) "." .Release.Namespace }}
{{- $ofService := list (include "ringd.name" .) $service (print $service ".svc") (print $service ".svc." .Values.clusterDomain) }}
{{- $_ := set $names "client" (concat $ofService $names.peer (list "localhost") .Values.tls.client.extraDnsNames) }}
{{- range $side, $tls := .Values.tls }}
{{- if $tls.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "ringd.metadata" (list $ (print "-" $side)) | nindent 2 }}
spec:
  secretName: {{ include "ringd.tlsSecret" (list $ $side) }}
  issuerRef: {{ toJson $tls.issuerRef }}
  commonName: {{ include "ringd.name" $ }}-{{ $side }}
  dnsNames: {{ get $names $side | toJson }}
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
{{- end }}
{{- end }}
