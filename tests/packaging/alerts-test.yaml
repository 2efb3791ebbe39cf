# For `promtool test rules`, by chart.rs: three members of the release `ringd`, one after the other in trouble.
rule_files: [rules.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{namespace="shop", job="ringd-headless", pod="ringd-0"}', values: 1x40 stale}
      - {series: 'etcd_server_has_leader{namespace="shop", job="ringd-headless", pod="ringd-1"}', values: 1x40 stale}
      - {series: 'etcd_server_has_leader{namespace="shop", job="ringd-headless", pod="ringd-2"}', values: 1x20 stale}
      - {series: 'etcd_server_has_leader{namespace="other", job="ringd-headless", pod="ringd-0"}', values: 1x60}
      - {series: 'ringd_waiting_to_join{namespace="shop", job="ringd-headless", pod="ringd-2"}', values: 0x20 1x19 stale}
      - {series: 'ringd_cluster_voters{namespace="shop", job="ringd-headless", pod="ringd-0"}', values: 3x20 2x19 stale}
      - {series: 'ringd_cluster_wanted_size{namespace="shop", job="ringd-headless", pod="ringd-0"}', values: 3x40 stale}
      - {series: 'ringd_recent_repairs{namespace="shop", job="ringd-headless", pod="ringd-0"}', values: 0x20 1x9 3x9 stale}
      - {series: 'etcd_server_quota_backend_bytes{namespace="shop", job="ringd-headless", pod="ringd-0"}', values: 100x40 stale}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{namespace="shop", job="ringd-headless", pod="ringd-0"}', values: 50x15 90x14 99x9 stale}
      - {series: 'kubelet_volume_stats_capacity_bytes{namespace="shop", persistentvolumeclaim="store-ringd-0"}', values: 100x60}
      - {series: 'kubelet_volume_stats_available_bytes{namespace="shop", persistentvolumeclaim="store-ringd-0"}', values: 50x30 5x30}
    promql_expr_test:
      - {eval_time: 20m, expr: &firing 'count by (alertname) (ALERTS{alertstate="firing", namespace="shop"})', exp_samples: []}
      - eval_time: 28m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="RingdMembersDown"}', value: 1}
          - {labels: '{alertname="RingdMemberRepaired"}', value: 1}
          - {labels: '{alertname="RingdQuotaFilling"}', value: 1}
      - eval_time: 39m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="RingdMembersDown"}', value: 1}
          - {labels: '{alertname="RingdMemberWaiting"}', value: 1}
          - {labels: '{alertname="RingdWrongSize"}', value: 1}
          - {labels: '{alertname="RingdRepeatedRepairs"}', value: 1}
          - {labels: '{alertname="RingdQuotaFull"}', value: 1}
          - {labels: '{alertname="RingdVolumeFull"}', value: 1}
      - eval_time: 45m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="RingdNoLeader"}', value: 1}
          - {labels: '{alertname="RingdVolumeFull"}', value: 1}
