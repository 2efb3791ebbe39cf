# Prometheus alert rules for the continuous backup; see docs/BACKUP.md.
groups:
  - name: ringd-backup
    rules:
      - alert: RingdBackupBehind
        expr: max without (instance, pod) (ringd_backup_age_seconds) > 300
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The newest restorable moment of {{ $labels.job }} is {{ $value | humanizeDuration }} old.
          description: The log of the leader names the cause.
      - alert: RingdBackupGap
        # A member may count a gap before its first scrape.
        expr: >-
          sum without (instance, pod) (
            (ringd_backup_gaps_total > 0 and time() - process_start_time_seconds < 3600) or increase(ringd_backup_gaps_total[1h])
          ) > 0
        labels:
          severity: warning
        annotations:
          summary: Some moments of {{ $labels.job }} cannot be restored.
          description: The command `ringd backup list` shows them.
      - alert: RingdBackupSnapshotOld
        expr: max without (instance, pod) (ringd_backup_snapshot_age_seconds) > 30 * 3600
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The last snapshot of {{ $labels.job }} is {{ $value | humanizeDuration }} old.
          description: Restores get slower, and the archive grows. The log of the leader names the cause.
      - alert: RingdBackupClockWrong
        expr: max without (instance, pod) (abs(ringd_backup_clock_error_seconds)) > 2
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The clocks of the leader of {{ $labels.job }} and of its backup's store may differ by {{ $value | humanizeDuration }}.
          description: Restores to these times are refused. Synchronise both clocks, or find out why uploads take seconds.
