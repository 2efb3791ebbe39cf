{{- $name := include "ringd.name" . }}
{{- $domain := include "ringd.domain" . }}
{{- $scheme := include "ringd.clientScheme" . }}
{{- $clientTls := include "ringd.tlsSecret" (list . "client") }}
{{- if and .Values.tls.client.requireCertificates (not $clientTls) }}
{{- fail "tls.client.requireCertificates needs tls.client.secret or tls.client.issuerRef" }}
{{- end }}
{{- /* Members that start during an import would found an empty cluster. */}}
{{- if not .Values.import.endpoint }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "ringd.metadata" (list . "") | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-headless
  # No member is ready before the others run.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "ringd.memberLabels" . | nindent 6 }}
  # Nothing in the template may depend on the number of replicas, or a resize would restart all pods.
  template:
    metadata:
      labels:
        {{- include "ringd.memberLabels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "ringd.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      affinity:
        {{- with .Values.nodeAffinity }}
        nodeAffinity: {{ toJson . }}
        {{- end }}
        {{- $members := dict "matchLabels" (include "ringd.memberLabels" . | fromYaml) }}
        {{- $sameNode := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $members }}
        podAntiAffinity:
          {{- if eq .Values.spread.nodes "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toJson $sameNode }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{ toJson $sameNode }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ eq .Values.spread.zones "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector: {{ toJson $members }}
      containers:
        - name: ringd
          {{- include "ringd.container" . | nindent 10 }}
          command: [ringd]
          {{- with .Values.extraArgs }}
          args: {{ toJson . }}
          {{- end }}
          envFrom:
            - configMapRef: {name: {{ $name }}-cluster}
            {{- with .Values.backup.credentialsSecret }}
            - secretRef: {name: {{ quote . }}}
            {{- end }}
          # Variables instead of flags, so that `kubectl exec POD -- ringd resize` has them too.
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: ETCD_NAME, value: $(POD_NAME)}
            - {name: ETCD_DATA_DIR, value: /var/lib/ringd/data}
            - {name: ETCD_LISTEN_CLIENT_URLS, value: "{{ $scheme }}://{{ .Values.listenAddress }}:2379"}
            - {name: ETCD_LISTEN_PEER_URLS, value: "https://{{ .Values.listenAddress }}:2380"}
            - {name: ETCD_LISTEN_METRICS_URLS, value: "http://{{ .Values.listenAddress }}:2381"}
            - {name: ETCD_ADVERTISE_CLIENT_URLS, value: "{{ $scheme }}://$(POD_NAME).{{ $domain }}:2379"}
            - {name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "https://$(POD_NAME).{{ $domain }}:2380"}
            {{- include "ringd.peerEnv" . | nindent 12 }}
            {{- if include "ringd.tlsSecret" (list . "peer") }}
            # Addresses of pods change, and the resize job has no name. The authority may also sign for others.
            - {name: ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION, value: "true"}
            - {name: ETCD_PEER_CERT_ALLOWED_HOSTNAME, value: {{ quote $domain }}}
            {{- end }}
            {{- if $clientTls }}
            - {name: ETCD_CERT_FILE, value: /etc/ringd/client/tls.crt}
            - {name: ETCD_KEY_FILE, value: /etc/ringd/client/tls.key}
            - {name: ETCDCTL_ENDPOINTS, value: "https://$(POD_NAME).{{ $domain }}:2379"}
            - {name: ETCDCTL_CACERT, value: /etc/ringd/client/ca.crt}
            {{- end }}
            {{- if .Values.tls.client.requireCertificates }}
            - {name: ETCD_CLIENT_CERT_AUTH, value: "true"}
            - {name: ETCD_TRUSTED_CA_FILE, value: /etc/ringd/client/ca.crt}
            - {name: ETCDCTL_CERT, value: /etc/ringd/client/tls.crt}
            - {name: ETCDCTL_KEY, value: /etc/ringd/client/tls.key}
            {{- end }}
            {{- if .Values.rootPassword.secret }}
            - {name: ETCD_RINGD_ROOT_PASSWORD_FILE, value: /etc/ringd/root/password}
            {{- end }}
            {{- if .Values.backup.url }}
            - {name: ETCD_RINGD_BACKUP_URL, value: {{ quote .Values.backup.url }}}
            - {name: ETCD_RINGD_BACKUP_RETENTION, value: {{ quote .Values.backup.retention }}}
            {{- with .Values.backup.interval }}
            - {name: ETCD_RINGD_BACKUP_INTERVAL, value: {{ quote . }}}
            {{- end }}
            {{- with .Values.backup.recipients }}
            - {name: ETCD_RINGD_BACKUP_RECIPIENTS, value: {{ join "," . | quote }}}
            {{- end }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # Opening a large store can take a while.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          # An election must not take all members out of the service.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 3
          {{- if semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version }}
          # The service sends new connections here until each node has heard of the deletion.
          lifecycle:
            preStop: {sleep: {seconds: 3}}
          {{- end }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: store, mountPath: /var/lib/ringd}
            - {name: peer, mountPath: /etc/ringd/peer, readOnly: true}
            {{- if $clientTls }}
            - {name: client, mountPath: /etc/ringd/client, readOnly: true}
            {{- end }}
            {{- if .Values.rootPassword.secret }}
            - {name: root, mountPath: /etc/ringd/root, readOnly: true}
            {{- end }}
            {{- if .Values.backup.url }}
            - {name: backup, mountPath: /etc/ringd/backup, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- include "ringd.peerVolume" . | nindent 8 }}
        {{- with $clientTls }}
        - name: client
          secret: {secretName: {{ quote . }}}
        {{- end }}
        {{- with .Values.rootPassword.secret }}
        - name: root
          secret:
            secretName: {{ quote . }}
            items: [{key: {{ quote $.Values.rootPassword.key }}, path: password}]
        {{- end }}
        {{- if .Values.backup.url }}
        # It exists only during a restore.
        - name: backup
          secret: {secretName: {{ $name }}-backup-key, optional: true}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    # Not "data", so that a release can take the name of another chart's without taking its volumes.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: store}
      spec:
        {{- include "ringd.claimSpec" . | nindent 8 }}
{{- end }}
