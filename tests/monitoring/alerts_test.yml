# For `promtool test rules`: the rules whose expressions join or aggregate.
rule_files: [../../contrib/prometheus/alerts.yml]
evaluation_interval: 1m
tests:
  - name: a change of leader does not restart an alert, and maintenance silences it
    interval: 1m
    input_series:
      - {series: 'zabfs_cluster_data_server_up{job="zabfs",server="1",data_server="3"}', values: 0 0 stale}
      - {series: 'zabfs_cluster_data_server_maintenance{job="zabfs",server="1",data_server="3"}', values: 0 0 stale}
      - {series: 'zabfs_cluster_data_server_up{job="zabfs",server="2",data_server="3"}', values: _ _ 0 0}
      - {series: 'zabfs_cluster_data_server_maintenance{job="zabfs",server="2",data_server="3"}', values: _ _ 0 1}
    promql_expr_test:
      - expr: count by (data_server) (ALERTS{alertname="ZabfsDataServerDown",alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: '{data_server="3"}', value: 1}]
      - expr: ALERTS{alertname="ZabfsDataServerDown"}
        eval_time: 3m
        exp_samples: []

  - name: no leader, whether the metadata servers answer or not
    interval: 1m
    input_series:
      - {series: 'up{job="zabfs-led",instance="a"}', values: 1x5}
      - {series: 'zabfs_zab_is_leader{job="zabfs-led",instance="a"}', values: 1x5}
      - {series: 'up{job="zabfs-looking",instance="b"}', values: 1x5}
      - {series: 'zabfs_zab_is_leader{job="zabfs-looking",instance="b"}', values: 0x5}
      - {series: 'up{job="zabfs-gone",instance="c"}', values: 0x5}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="ZabfsNoLeader",alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: '{job="zabfs-looking"}', value: 1}, {labels: '{job="zabfs-gone"}', value: 1}]

  - name: nearly full by the cluster's own ratio
    interval: 1m
    input_series:
      - {series: 'zabfs_cluster_full_ratio{job="zabfs",level="nearfull"}', values: 0.5x9}
      - {series: 'zabfs_cluster_data_server_capacity_bytes{job="zabfs",data_server="1"}', values: 100x9}
      - {series: 'zabfs_cluster_data_server_used_bytes{job="zabfs",data_server="1"}', values: 60x9}
      - {series: 'zabfs_cluster_data_server_capacity_bytes{job="zabfs",data_server="2"}', values: 100x9}
      - {series: 'zabfs_cluster_data_server_used_bytes{job="zabfs",data_server="2"}', values: 40x9}
    promql_expr_test:
      - expr: count by (data_server) (ALERTS{alertname="ZabfsDataServerNearlyFull",alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{data_server="1"}', value: 1}]

  - name: late backups and expiring certificates
    interval: 1m
    input_series:
      - {series: 'zabfs_cluster_mirrors_late{job="zabfs"}', values: 0 1 1}
      - {series: 'zabfs_cluster_backup_late{job="zabfs"}', values: 0 1 1}
      - {series: 'zabfs_cluster_expiring_certificates{job="zabfs"}', values: 0 0 2}
    promql_expr_test:
      - expr: count(ALERTS{alertname=~"ZabfsBackupLate|ZabfsMirrorLate|ZabfsCertificateExpiring",alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: '{}', value: 3}]
