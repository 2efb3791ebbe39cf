# Turns on every part of the chart, for chart.rs.
replicas: 1
image: {pullSecrets: [{name: registry}]}
extraArgs: [--auto-compaction-retention=8h]
extraEnv: [{name: ETCD_LOG_LEVEL, value: info}]
extraVolumes: [{name: extra, secret: {secretName: extra}}]
extraVolumeMounts: [{name: extra, mountPath: /etc/ringd/extra}]
storage: {className: fast}
rootPassword: {secret: root}
tls:
  client: {issuerRef: {name: internal}, extraDnsNames: [etcd.example], requireCertificates: true}
  peer: {issuerRef: {name: internal}}
backup:
  url: file:///var/lib/ringd/archive
  recipients: [age1j5nahw2cck2twswfpp90xp8csqq77szkjgj5a86q2c9zawewyfxq7lyd9t]
  credentialsSecret: s3
  restore: if-present
service: {annotations: {a: b}}
networkPolicy: {clientsFrom: [{podSelector: {}}], metricsFrom: [{namespaceSelector: {}}]}
spread: {nodes: required, zones: required}
serviceMonitor: {enabled: true, labels: {release: prometheus}}
prometheusRule: {enabled: true, labels: {release: prometheus}}
serviceAccount: {annotations: {a: b}}
podLabels: {a: b}
podAnnotations: {a: b}
priorityClassName: high
nodeSelector: {disk: ssd}
nodeAffinity:
  preferredDuringSchedulingIgnoredDuringExecution:
    - {weight: 1, preference: {matchExpressions: [{key: disk, operator: Exists}]}}
tolerations: [{key: storage, operator: Exists}]
