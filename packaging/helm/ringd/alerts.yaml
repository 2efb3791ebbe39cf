# templates/prometheusrule.yaml fills in the words in capitals. This is no template, since Prometheus uses the same braces.
groups:
  - name: ringd
    rules:
      # Members that are down or wait to join have no such metric.
      - alert: RingdNoLeader
        expr: absent(etcd_server_has_leader{MEMBERS} == 1)
        for: 1m
        labels: {severity: critical, namespace: "NAMESPACE", job: NAME-headless}
        annotations:
          summary: No member of NAMESPACE/NAME has a leader, so writes fail.
          description: The logs of the members say for whom they wait.
      - alert: RingdMembersDown
        expr: sum by (namespace, job) (etcd_server_has_leader{MEMBERS}) < REPLICAS
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Only {{ $value }} of REPLICAS members of NAMESPACE/NAME follow a leader.
      - alert: RingdMemberWaiting
        expr: ringd_waiting_to_join{MEMBERS} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.pod }} belongs to no cluster."
          description: Its log says for whom it waits.
      - alert: RingdWrongSize
        expr: >-
          max by (namespace, job) (ringd_cluster_voters{MEMBERS}) != REPLICAS
          or max by (namespace, job) (ringd_cluster_wanted_size{MEMBERS}) != REPLICAS
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: NAMESPACE/NAME has or wants {{ $value }} voters instead of REPLICAS.
      - alert: RingdLeaderChanges
        expr: max by (namespace, job) (increase(etcd_server_leader_changes_seen_total{MEMBERS}[15m])) > 8
        labels: {severity: warning}
        annotations:
          summary: The leader of NAMESPACE/NAME keeps changing.
          description: The network or a disk is too slow for the election timeout.
      - alert: RingdMemberRepaired
        expr: max by (namespace, job) (ringd_recent_repairs{MEMBERS}) > 0 < 3
        labels: {severity: warning}
        annotations:
          summary: A member of NAMESPACE/NAME had damaged data within the last day.
      - alert: RingdRepeatedRepairs
        expr: max by (namespace, job) (ringd_recent_repairs{MEMBERS}) >= 3
        labels: {severity: critical}
        annotations:
          summary: A member of NAMESPACE/NAME was repaired {{ $value }} times within the last day.
          description: Replace its volume or its node.
      - alert: RingdQuotaFilling
        expr: >-
          max by (namespace, job) (etcd_mvcc_db_total_size_in_use_in_bytes{MEMBERS}
          / (etcd_server_quota_backend_bytes{MEMBERS} > 0)) > 0.8 < 0.95
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: NAMESPACE/NAME uses {{ $value | humanizePercentage }} of its quota.
          description: Compact, delete keys, or raise --quota-backend-bytes.
      - alert: RingdQuotaFull
        expr: >-
          max by (namespace, job) (etcd_mvcc_db_total_size_in_use_in_bytes{MEMBERS}
          / (etcd_server_quota_backend_bytes{MEMBERS} > 0)) >= 0.95
        labels: {severity: critical}
        annotations:
          summary: NAMESPACE/NAME uses {{ $value | humanizePercentage }} of its quota, at which writes fail.
          description: Make room, and then run `etcdctl alarm disarm`.
      # These metrics are the kubelet's.
      - alert: RingdVolumeFull
        expr: >-
          kubelet_volume_stats_available_bytes{namespace="NAMESPACE", persistentvolumeclaim=~"store-NAME-[0-9]"}
          / kubelet_volume_stats_capacity_bytes < 0.1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Only {{ $value | humanizePercentage }} of {{ $labels.persistentvolumeclaim }} are free.
          description: One full volume stops the writes of all members.
      - alert: RingdCertificateExpires
        expr: min by (namespace, job, file) (ringd_tls_certificate_expiry_seconds{MEMBERS}) < 7 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.file }} of NAMESPACE/NAME expires in {{ $value | humanizeDuration }}.
      - alert: RingdBackupBehind
        expr: max by (namespace, job) (ringd_backup_age_seconds{MEMBERS}) > 300
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The newest restorable moment of NAMESPACE/NAME is {{ $value | humanizeDuration }} old.
          description: The log of the leader names the cause.
      - alert: RingdBackupSnapshotOld
        expr: max by (namespace, job) (ringd_backup_snapshot_age_seconds{MEMBERS}) > 30 * 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The last snapshot of NAMESPACE/NAME is {{ $value | humanizeDuration }} old.
          description: Restores get slower, and the archive grows. The log of the leader names the cause.
      - alert: RingdBackupGap
        expr: >-
          sum by (namespace, job) (
            (ringd_backup_gaps_total{MEMBERS} > 0 and time() - process_start_time_seconds{MEMBERS} < 3600)
            or increase(ringd_backup_gaps_total{MEMBERS}[1h])
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: Some moments of NAMESPACE/NAME cannot be restored.
          description: The command `ringd backup list` shows them.
      - alert: RingdBackupClockWrong
        expr: max by (namespace, job) (abs(ringd_backup_clock_error_seconds{MEMBERS})) > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The clocks of the leader of NAMESPACE/NAME and of its backup's store may differ by {{ $value | humanizeDuration }}.
          description: Restores to these times are refused. Synchronise both clocks, or find out why uploads take seconds.
