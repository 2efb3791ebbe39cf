# The manual is docs/HELM.md.

# 1, 3, 5 or 7. Change it with `helm upgrade`, never with `kubectl scale`.
replicas: 3

image:
  # The name that packaging/image gives. No image is published.
  repository: docker.io/library/ringd
  # If empty, the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Such as [{name: registry}].
  pullSecrets: []

# Name of the StatefulSet and the client service. If empty, the release's name, with "-ringd" unless it contains that.
fullnameOverride: ""
clusterDomain: cluster.local
# "[::]" if pods have IPv6 addresses.
listenAddress: 0.0.0.0

# More flags of the server, such as --auto-compaction-retention=8h.
extraArgs: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# Neither can change after the installation.
storage:
  # A member that is repaired or joins anew keeps a copy of its old data, so this must hold the data twice, and the log.
  size: 8Gi
  # If empty, the default class.
  className: ""

resources:
  requests: {cpu: 100m, memory: 256Mi}

# The members derive mutual TLS for the peer port from this secret, unless tls.peer is set.
joinSecret:
  # A secret with at least 16 bytes. If empty, the chart creates a random one and keeps it across upgrades, which
  # `helm template` cannot do.
  secret: ""
  key: join-secret

# A member that starts and finds authentication off enables it, with this password for the user root.
rootPassword:
  secret: ""
  key: password

# For each side, give either a secret with tls.crt, tls.key and ca.crt, or an issuer of cert-manager, such as
# {kind: ClusterIssuer, name: internal}.
tls:
  client:
    secret: ""
    issuerRef: {}
    # More names for the certificate that the issuer signs.
    extraDnsNames: []
    # Clients need a certificate of the authority in ca.crt.
    requireCertificates: false
  # Decide this at the installation: members with and without certificates cannot connect.
  peer:
    secret: ""
    issuerRef: {}

backup:
  # Such as s3://BUCKET/PATH?region=eu-west-1.
  url: ""
  # Public keys of age.
  recipients: []
  retention: 7d
  # Time between two uploads of new writes; 1s if empty.
  interval: ""
  # A secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID.
  credentialsSecret: ""
  # What to do if all members are empty: latest, which waits for a backup; if-present; the ID of a timeline; or none
  # for an empty cluster. Without a value, the members stop if the URL has data.
  # With recipients, the secret NAME-backup-key must have the secret key as
  # backup.key. A change restarts no pod.
  restore: ""
  # With restore: a time with its zone or a revision, instead of the latest state; and a range's ID, if several have it.
  restoreToTime: ""
  restoreToRevision: ""
  restoreRange: ""
  # Runs `ringd backup verify` as a CronJob.
  verify:
    # Such as "17 3 * * *". If empty, there is no job.
    schedule: ""
    maxAge: 10m
    # With recipients, a secret that has the secret key as backup.key.
    identitySecret: ""
    # Such as --latest.
    extraArgs: []
    resources:
      requests: {cpu: 100m, memory: 512Mi}

# Only for `helm template --show-only templates/import.yaml`: copies another cluster into the first member's volume.
import:
  endpoint: ""
  # More options of etcdctl, such as --cacert with a file of extraVolumeMounts. The password is that of rootPassword.
  extraArgs: []

service:
  type: ClusterIP
  annotations: {}

networkPolicy:
  # Opens the peer port only to the pods of this release.
  enabled: true
  # Who may use the client port and the metrics port, as in `from` of a NetworkPolicy. If empty, everybody.
  clientsFrom: []
  metricsFrom: []

# `required` leaves a pod pending instead of putting it on the node of another member, or into a fuller zone.
spread:
  nodes: preferred
  zones: preferred

disruptionBudget:
  enabled: true

# How long an upgrade waits after each pod. Until DNS caches have its new address, the next pod may not reach it.
minReadySeconds: 30

# Time limit of the job that changes the members before the StatefulSet changes. Keep it below helm's --timeout.
resizeTimeout: 4m

# Both need the Prometheus operator, which selects them by their labels. The rules need the ServiceMonitor.
serviceMonitor:
  enabled: false
  labels: {}
  interval: 30s
prometheusRule:
  enabled: false
  labels: {}

serviceAccount:
  # Such as the cloud role that may write the backup.
  annotations: {}

podLabels: {}
podAnnotations: {}
priorityClassName: ""
nodeSelector: {}
nodeAffinity: {}
tolerations: []

# On OpenShift, set the three IDs to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
