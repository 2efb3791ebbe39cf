# Prometheus alert rules for ringd's own metrics; see docs/INSPECTION.md. Use them beside etcd's rules and backup-alerts.yaml.
groups:
  - name: ringd
    rules:
      - alert: RingdDamagedPages
        expr: increase(ringd_scrub_damaged_pages_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found damaged pages in its store."
          description: Check its disk. Its log says whether it is repaired.
      - alert: RingdRepeatedRepairs
        expr: max without (instance, pod) (ringd_recent_repairs) >= 3
        labels: {severity: critical}
        annotations:
          summary: A member of {{ $labels.job }} was repaired {{ $value }} times within a day.
          description: Replace its disk or its machine.
      - alert: RingdMemberWaiting
        expr: ringd_waiting_to_join == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} belongs to no cluster."
          description: Its log says for whom it waits.
      - alert: RingdWrongSize
        expr: (ringd_cluster_wanted_size > 0) != ringd_cluster_voters
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} does not reach its size of {{ $value }}."
          description: The log of the leader names the obstacle.
      - alert: RingdEventLoopSlow
        expr: histogram_quantile(0.99, rate(ringd_turn_duration_seconds_bucket[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The event loop of {{ $labels.instance }} delays requests by {{ $value | humanizeDuration }}.
          description: The member lacks CPU or memory. `ringd ctl top` shows its load.
      - alert: RingdStoreNotInMemory
        expr: rate(ringd_major_faults_total[5m]) > 50
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The event loop of {{ $labels.instance }} often waits for the disk.
          description: Give it more memory. `ringd ctl usage` shows what fills the store.
      - alert: RingdDefragmentationBlocked
        expr: ringd_defrag_pinned_seconds > 600
        labels: {severity: warning}
        annotations:
          summary: A reader keeps {{ $labels.instance }} from freeing space.
          description: Look for a slow backup or a client that does not read.
      - alert: RingdAuditLinesDropped
        expr: increase(ringd_audit_lines_dropped_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: The audit log of {{ $labels.instance }} lacks lines.
          description: Its disk is full or too slow.
      - alert: RingdLogLinesDropped
        expr: increase(ringd_log_lines_dropped_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The log of {{ $labels.instance }} lacks lines.
          description: Its output is not read in time.
      - alert: RingdCertificateExpires
        expr: ringd_tls_certificate_expiry_seconds < 7 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.file }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          description: Renew it. No restart is needed.
