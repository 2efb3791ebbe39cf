# Every rule fires for the sick cluster, and none for the sound one.
rule_files: [../../../docs/deploy/alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'ringd_scrub_damaged_pages_total{job="sound"}', values: 0x99}
      - {series: 'ringd_scrub_damaged_pages_total{job="sick"}', values: 0+1x99}
      - {series: 'ringd_recent_repairs{job="sound"}', values: 2x99}
      - {series: 'ringd_recent_repairs{job="sick"}', values: 3x99}
      - {series: 'ringd_waiting_to_join{job="sound"}', values: 0x99}
      - {series: 'ringd_waiting_to_join{job="sick"}', values: 1x99}
      - {series: 'ringd_cluster_wanted_size{job="sound"}', values: 0x99}
      - {series: 'ringd_cluster_wanted_size{job="sick"}', values: 5x99}
      - {series: 'ringd_cluster_voters{job="sound"}', values: 3x99}
      - {series: 'ringd_cluster_voters{job="sick"}', values: 3x99}
      - {series: 'ringd_turn_duration_seconds_bucket{le="0.01",job="sound"}', values: 0+99x99}
      - {series: 'ringd_turn_duration_seconds_bucket{le="0.01",job="sick"}', values: 0x99}
      - {series: 'ringd_turn_duration_seconds_bucket{le="1",job="sound"}', values: 0+99x99}
      - {series: 'ringd_turn_duration_seconds_bucket{le="1",job="sick"}', values: 0+99x99}
      - {series: 'ringd_turn_duration_seconds_bucket{le="+Inf",job="sound"}', values: 0+99x99}
      - {series: 'ringd_turn_duration_seconds_bucket{le="+Inf",job="sick"}', values: 0+99x99}
      - {series: 'ringd_major_faults_total{job="sound"}', values: 0+60x99}
      - {series: 'ringd_major_faults_total{job="sick"}', values: 0+6000x99}
      - {series: 'ringd_defrag_pinned_seconds{job="sound"}', values: 5x99}
      - {series: 'ringd_defrag_pinned_seconds{job="sick"}', values: 700x99}
      - {series: 'ringd_audit_lines_dropped_total{job="sound"}', values: 7x99}
      - {series: 'ringd_audit_lines_dropped_total{job="sick"}', values: 0+1x99}
      - {series: 'ringd_log_lines_dropped_total{job="sound"}', values: 7x99}
      - {series: 'ringd_log_lines_dropped_total{job="sick"}', values: 0+1x99}
      - {series: 'ringd_tls_certificate_expiry_seconds{job="sound"}', values: 999999x99}
      - {series: 'ringd_tls_certificate_expiry_seconds{job="sick"}', values: 99x99}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples: [{labels: '{job="sick"}', value: 10}]
