{{/* The pods of a StatefulSet with a longer name cannot be created. */}}
{{- define "ringd.name" -}}
{{- $suffix := ternary "" "-ringd" (contains "ringd" .Release.Name) -}}
{{- .Values.fullnameOverride | default (print .Release.Name $suffix) | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{/* The name that resolves to all members, and below which each has its own. */}}
{{- define "ringd.domain" -}}
{{ include "ringd.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* Selects the members and the jobs. */}}
{{- define "ringd.releaseLabels" -}}
app.kubernetes.io/name: ringd
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "ringd.memberLabels" -}}
{{ include "ringd.releaseLabels" . }}
app.kubernetes.io/component: member
{{- end -}}

{{- define "ringd.labels" -}}
{{ include "ringd.releaseLabels" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ print .Chart.Name "-" .Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* Takes the root context and the suffix of the name. Further labels may follow. */}}
{{- define "ringd.metadata" -}}
{{- $ := first . -}}
name: {{ include "ringd.name" $ }}{{ last . }}
namespace: {{ $.Release.Namespace | quote }}
labels:
  {{- include "ringd.labels" $ | nindent 2 }}
{{- end -}}

{{/* Takes the root context and "client" or "peer". Empty if that side has no certificate. */}}
{{- define "ringd.tlsSecret" -}}
{{- $ := first . -}}
{{- $side := last . -}}
{{- $tls := get $.Values.tls $side -}}
{{- if and $tls.secret $tls.issuerRef -}}
{{- fail (printf "tls.%s: give either secret or issuerRef" $side) -}}
{{- else if $tls.issuerRef -}}
{{ include "ringd.name" $ }}-{{ $side }}-tls
{{- else -}}
{{ $tls.secret }}
{{- end -}}
{{- end -}}

{{- define "ringd.clientScheme" -}}
{{ include "ringd.tlsSecret" (list . "client") | empty | ternary "http" "https" }}
{{- end -}}

{{/* How members and the resize job find the members and authenticate, with the volume "peer". */}}
{{- define "ringd.peerEnv" -}}
- {name: ETCD_RINGD_PEERS, value: {{ include "ringd.domain" . | quote }}}
{{- if include "ringd.tlsSecret" (list . "peer") }}
- {name: ETCD_PEER_CERT_FILE, value: /etc/ringd/peer/tls.crt}
- {name: ETCD_PEER_KEY_FILE, value: /etc/ringd/peer/tls.key}
- {name: ETCD_PEER_TRUSTED_CA_FILE, value: /etc/ringd/peer/ca.crt}
{{- else }}
- {name: ETCD_RINGD_JOIN_SECRET_FILE, value: /etc/ringd/peer/join-secret}
{{- end }}
{{- end -}}

{{- define "ringd.peerVolume" -}}
- name: peer
  secret:
    {{- with include "ringd.tlsSecret" (list . "peer") }}
    secretName: {{ quote . }}
    {{- else }}
    secretName: {{ .Values.joinSecret.secret | default (print (include "ringd.name" .) "-join") | quote }}
    items: [{key: {{ quote .Values.joinSecret.key }}, path: join-secret}]
    {{- end }}
{{- end -}}

{{- define "ringd.claimSpec" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.storage.className }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests: {storage: {{ quote .Values.storage.size }}}
{{- end -}}

{{/* What all containers have in common. */}}
{{- define "ringd.container" -}}
image: {{ print .Values.image.repository ":" (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{ toJson .Values.securityContext }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end -}}

{{/* What all pods have in common. Service links would set variables ETCD_* if a service is named etcd. */}}
{{- define "ringd.pod" -}}
enableServiceLinks: false
automountServiceAccountToken: false
securityContext: {{ toJson .Values.podSecurityContext }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end -}}
