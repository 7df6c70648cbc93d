# promtool test rules: each alert fires in one case, and none fires in a healthy cluster or during a rolling restart.
rule_files: [../../configs/monitoring/dht.rules.yml]
evaluation_interval: 1m
tests:
  - name: a healthy cluster fires no alert
    interval: 1m
    input_series:
      - {series: 'up{job="dht",instance="a"}', values: '1x420'}
      - {series: 'dht_ready{job="dht",instance="a"}', values: '1x420'}
      - {series: 'dht_ready{job="dht",instance="new"}', values: '0x320 1x99'}
      - {series: 'dht_joining{job="dht",instance="new"}', values: '1x320 0x99'}
      - {series: 'dht_store_up{job="dht",instance="a"}', values: '1x420'}
      - {series: 'dht_write_stall_seconds{job="dht",instance="a"}', values: '0 6 0x418'}
      - {series: 'dht_invariant_violations_total{job="dht",instance="a"}', values: '0x420'}
      - {series: 'dht_members{job="dht",instance="a",status="alive"}', values: '3x420'}
      - {series: 'dht_failures_tolerated{job="dht",instance="a"}', values: '1x420'}
      - {series: 'dht_replication_lag_seconds{job="dht",instance="a"}', values: '0 2 0 1x417'}
      - {series: 'dht_hints_dropped_total{job="dht",instance="a",reason="old"}', values: '7x420'}
      - {series: 'dht_hints_dropped_total{job="dht",instance="a",reason="topology"}', values: '0+5x420'}
      - {series: 'dht_repair_round_age_seconds{job="dht",instance="a"}', values: '20x420'}
      - {series: 'dht_snapshot_age_seconds{job="dht",instance="a"}', values: '60000+60x420'}
      - {series: 'dht_snapshot_age_seconds{job="dht",instance="b"}', values: '200000x420'}
      - {series: 'dht_client_operations_total{job="dht",instance="a",operation="put"}', values: '0+6000x420'}
      - {series: 'dht_client_failures_total{job="dht",instance="a",operation="put"}', values: '0+10x420'}
      - {series: 'dht_client_operation_duration_seconds_bucket{job="dht",instance="a",operation="put",le="0.005"}', values: '0+6000x420'}
      - {series: 'dht_client_operation_duration_seconds_bucket{job="dht",instance="a",operation="put",le="+Inf"}', values: '0+6000x420'}
      - {series: 'dht_sync_duration_seconds_bucket{job="dht",instance="a",le="0.01"}', values: '0+100x420'}
      - {series: 'dht_sync_duration_seconds_bucket{job="dht",instance="a",le="+Inf"}', values: '0+100x420'}
      - {series: 'dht_topology_epoch{job="dht",instance="a"}', values: '4x420'}
      - {series: 'dht_topology_epoch{job="dht",instance="b"}', values: '4x420'}
      - {series: 'dht_change_under_way{job="dht",instance="a"}', values: '0x420'}
      - {series: 'dht_migration_keys_total{job="dht",instance="a"}', values: '900x420'}
      - {series: 'dht_tombstones{job="dht",instance="a"}', values: '5000000x420'}
      - {series: 'dht_reclaim_blocking_peers{job="dht",instance="a"}', values: '0x250 1x20 0x150'}
      - {series: 'dht_chore_overdue_seconds{job="dht",instance="a",chore="collect"}', values: '0x270 0+60x40 0x110'}
      - {series: 'dht_disk_free_bytes{job="dht",instance="a"}', values: '50x420'}
      - {series: 'dht_disk_bytes{job="dht",instance="a"}', values: '100x420'}
      - {series: 'dht_certificate_end_seconds{job="dht",instance="a",of="node"}', values: '5184000x420'}
      - {series: 'dht_clock_offset_seconds{job="dht",instance="a"}', values: '0.001x420'}
      - {series: 'dht_build_info{job="dht",instance="a",version="1"}', values: '1x420'}
      - {series: 'dht_build_info{job="dht",instance="b",version="1"}', values: '1x420'}
      - {series: 'process_open_fds{job="dht",instance="a"}', values: '100x420'}
      - {series: 'process_max_fds{job="dht",instance="a"}', values: '1024x420'}
      - {series: 'process_start_time_seconds{job="dht",instance="a"}', values: '9x420'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 5h}
      - {expr: 'ALERTS', eval_time: 7h}

  - name: a rolling upgrade of three nodes fires no alert
    interval: 1m
    input_series:
      - {series: 'up{job="dht",instance="a"}', values: '1x5 0 1x60'}
      - {series: 'dht_ready{job="dht",instance="a"}', values: '1x5 _ 0 1x60'}
      - {series: 'dht_members{job="dht",instance="a",status="alive"}', values: '3x66'}
      - {series: 'dht_failures_tolerated{job="dht",instance="b"}', values: '1x5 0x5 1x56'}
      - {series: 'dht_replication_lag_seconds{job="dht",instance="b"}', values: '0x5 60 120 0x59'}
      - {series: 'dht_build_info{job="dht",instance="a",version="2"}', values: '_x5 1x60'}
      - {series: 'dht_build_info{job="dht",instance="b",version="1"}', values: '1x30 _x36'}
      - {series: 'process_start_time_seconds{job="dht",instance="a"}', values: '9x5 500x60'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 8m}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 12m}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 60m}

  - name: a two-member cluster does not alert on tolerating no failure
    interval: 1m
    input_series:
      - {series: 'dht_members{job="dht",instance="a",status="alive"}', values: '2x60'}
      - {series: 'dht_failures_tolerated{job="dht",instance="a"}', values: '0x60'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 30m}

  - name: all nodes crash and stop reporting
    interval: 1m
    input_series:
      - {series: 'up{job="dht",instance="a"}', values: '1x5 0x60'}
      - {series: 'up{job="dht",instance="b"}', values: '1x5 0x60'}
      - {series: 'dht_ready{job="dht",instance="a"}', values: '1x5 stale'}
    alert_rule_test:
      - eval_time: 10m
        alertname: DhtClusterDown
        exp_alerts:
          - exp_labels: {severity: critical, job: dht}
            exp_annotations: {summary: most nodes are unreachable, runbook: docs/reference/alerts.md}

  - name: the platform removes all dead nodes from the scrape targets
    interval: 1m
    input_series:
      - {series: 'up{job="dht",instance="a"}', values: '1x5 stale'}
    alert_rule_test:
      - eval_time: 60m
        alertname: DhtClusterDown
        exp_alerts:
          - exp_labels: {severity: critical, job: dht}
            exp_annotations: {summary: most nodes are unreachable, runbook: docs/reference/alerts.md}

  - name: a node crashes and stays down
    interval: 1m
    input_series:
      - {series: 'up{job="dht",instance="c"}', values: '1x5 0x60'}
      - {series: 'dht_members{job="dht",instance="a",status="alive"}', values: '3x5 2x60'}
      - {series: 'dht_members{job="dht",instance="a",status="dead"}', values: '0x5 1x60'}
      - {series: 'dht_failures_tolerated{job="dht",instance="a"}', values: '1x5 0x60'}
      - {series: 'dht_replication_lag_seconds{job="dht",instance="a"}', values: '0x5 0+60x60'}
      - {series: 'dht_hints_dropped_total{job="dht",instance="a",reason="old"}', values: '0x30 5x60'}
    alert_rule_test:
      - eval_time: 10m
        alertname: DhtNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, job: dht, instance: c}
            exp_annotations: {summary: c is unreachable, runbook: &runbook docs/reference/alerts.md}
      - eval_time: 20m
        alertname: DhtNoFailureTolerated
        exp_alerts:
          - exp_labels: {severity: critical, job: dht}
            exp_annotations: {summary: 'if one more node fails, some keys will be unavailable', runbook: *runbook}
      - eval_time: 30m
        alertname: DhtReplicationLag
        exp_alerts:
          - exp_labels: {severity: warning, job: dht}
            exp_annotations: {summary: a replica is missing writes that are 24m 0s old, runbook: *runbook}
      - eval_time: 35m
        alertname: DhtHintsDropped
        exp_alerts:
          - exp_labels: {severity: warning, job: dht, instance: a, reason: old}
            exp_annotations: {summary: 'a dropped hints (old), so anti-entropy repair must recover those writes', runbook: *runbook}

  - name: requests fail and are slow
    interval: 1m
    input_series:
      - {series: 'dht_client_operations_total{job="dht",instance="a",operation="put"}', values: '0+6000x60'}
      - {series: 'dht_client_failures_total{job="dht",instance="a",operation="put"}', values: '0+300x60'}
      - {series: 'dht_client_operation_duration_seconds_bucket{job="dht",instance="a",operation="put",le="1"}', values: '0+5400x60'}
      - {series: 'dht_client_operation_duration_seconds_bucket{job="dht",instance="a",operation="put",le="2.5"}', values: '0+6000x60'}
      - {series: 'dht_client_operation_duration_seconds_bucket{job="dht",instance="a",operation="put",le="+Inf"}', values: '0+6000x60'}
      - {series: 'dht_sync_duration_seconds_bucket{job="dht",instance="a",le="0.1"}', values: '0+90x60'}
      - {series: 'dht_sync_duration_seconds_bucket{job="dht",instance="a",le="0.25"}', values: '0+100x60'}
      - {series: 'dht_sync_duration_seconds_bucket{job="dht",instance="a",le="+Inf"}', values: '0+100x60'}
      - {series: 'dht_transaction_wait_seconds{job="dht",instance="a"}', values: '0x20 0+60x40'}
      - {series: 'dht_queue_oldest_seconds{job="dht",instance="a",queue="jobs"}', values: '0+60x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: DhtCallsFail
        exp_alerts:
          - exp_labels: {severity: critical, job: dht}
            exp_annotations: {summary: "5% of client requests are failing", runbook: *runbook}
      - eval_time: 30m
        alertname: DhtCallsSlow
        exp_alerts:
          - exp_labels: {severity: warning, job: dht}
            exp_annotations: {summary: p99 client latency is 2.35s, runbook: *runbook}
      - eval_time: 30m
        alertname: DhtDiskSlow
        exp_alerts:
          - exp_labels: {severity: warning, job: dht, instance: a}
            exp_annotations: {summary: p99 disk sync latency on a is 235ms, runbook: *runbook}
      - eval_time: 30m
        alertname: DhtTransactionStuck
        exp_alerts:
          - exp_labels: {severity: warning, job: dht, instance: a}
            exp_annotations: {summary: requests on a are blocked by a transaction whose anchor key has no quorum, runbook: *runbook}
      - eval_time: 30m
        alertname: DhtJobsWait
        exp_alerts:
          - exp_labels: {severity: warning, job: dht, queue: jobs}
            exp_annotations: {summary: the next job in queue jobs has waited for 30m 0s, runbook: *runbook}

  - name: each remaining alert fires after its delay
    interval: 1m
    input_series:
      - {series: 'dht_ready{job="dht",instance="a"}', values: '1x5 0x190'}
      - {series: 'dht_store_up{job="dht",instance="a"}', values: '1x5 0x190'}
      - {series: 'dht_write_stall_seconds{job="dht",instance="a"}', values: '0x5 20+60x190'}
      - {series: 'dht_repair_round_age_seconds{job="dht",instance="a"}', values: '21000+60x195'}
      - {series: 'dht_change_under_way{job="dht",instance="a"}', values: '1x195'}
      - {series: 'dht_migration_keys_total{job="dht",instance="a"}', values: '0+100x20 2000x175'}
      - {series: 'dht_topology_epoch{job="dht",instance="a"}', values: '4x195'}
      - {series: 'dht_topology_epoch{job="dht",instance="b"}', values: '4x5 5x190'}
      - {series: 'dht_disk_free_bytes{job="dht",instance="a"}', values: '10x195'}
      - {series: 'dht_damaged_ranges{job="dht",instance="a"}', values: '1x195'}
      - {series: 'dht_disk_bytes{job="dht",instance="a"}', values: '100x195'}
      - {series: 'dht_certificate_end_seconds{job="dht",instance="a",of="node"}', values: '87000x140'}
      - {series: 'dht_certificate_refused{job="dht",instance="a"}', values: '0x2 1x190'}
      - {series: 'dht_clock_offset_seconds{job="dht",instance="a"}', values: '-3x195'}
      - {series: 'dht_build_info{job="dht",instance="a",version="1"}', values: '1x195'}
      - {series: 'dht_build_info{job="dht",instance="b",version="2"}', values: '1x195'}
      - {series: 'process_open_fds{job="dht",instance="a"}', values: '900x195'}
      - {series: 'process_max_fds{job="dht",instance="a"}', values: '1024x195'}
      - {series: 'process_start_time_seconds{job="dht",instance="a"}', values: '0x70 1 2 3 4x120'}
    alert_rule_test:
      - eval_time: 8m
        alertname: DhtNotReady
        exp_alerts: [{exp_labels: {severity: critical, job: dht, instance: a}, exp_annotations: {summary: a is not ready, runbook: *runbook}}]
      - eval_time: 6m
        alertname: DhtWritesStalled
        exp_alerts: [{exp_labels: {severity: critical, job: dht, instance: a}, exp_annotations: {summary: writes on a have made no progress for 20s, runbook: *runbook}}]
      - eval_time: 8m
        alertname: DhtStoreDown
        exp_alerts: [{exp_labels: {severity: critical, job: dht, instance: a}, exp_annotations: {summary: storage on a is not responding, runbook: *runbook}}]
      - eval_time: 20m
        alertname: DhtTopologiesDiffer
        exp_alerts: [{exp_labels: {severity: critical, job: dht}, exp_annotations: {summary: nodes have disagreed on the topology for 10 minutes, runbook: *runbook}}]
      - eval_time: 10m
        alertname: DhtDiskFull
        exp_alerts: [{exp_labels: {severity: warning, job: dht, instance: a}, exp_annotations: {summary: 10% of the disk on a is free, runbook: *runbook}}]
      - eval_time: 10m
        alertname: DhtDataDamaged
        exp_alerts: [{exp_labels: {severity: warning, job: dht, instance: a}, exp_annotations: {summary: a has damaged data that it cannot restore, runbook: *runbook}}]
      - eval_time: 40m
        alertname: DhtRepairStale
        exp_alerts: [{exp_labels: {severity: warning, job: dht, instance: a}, exp_annotations: {summary: a last completed anti-entropy repair 6h 30m 0s ago, runbook: *runbook}}]
      - eval_time: 18m
        alertname: DhtChangeStuck
      - eval_time: 60m
        alertname: DhtChangeStuck
        exp_alerts: [{exp_labels: {severity: warning, job: dht}, exp_annotations: {summary: a membership change has moved no data for 30 minutes, runbook: *runbook}}]
      - eval_time: 10m
        alertname: DhtClockWrong
        exp_alerts: [{exp_labels: {severity: warning, job: dht, instance: a}, exp_annotations: {summary: the clock on a is skewed, runbook: *runbook}}]
      - eval_time: 10m
        alertname: DhtCertificateEnds
        exp_alerts: [{exp_labels: {severity: warning, job: dht, instance: a, of: node}, exp_annotations: {summary: a certificate on a expires in 1d 0h 0m 0s, runbook: *runbook}}]
      - eval_time: 10m
        alertname: DhtCertificateRefused
        exp_alerts: [{exp_labels: {severity: warning, job: dht, instance: a}, exp_annotations: {summary: a cannot use its newest certificate, runbook: *runbook}}]
      - eval_time: 10m
        alertname: DhtFilesLow
        exp_alerts: [{exp_labels: {severity: warning, job: dht, instance: a}, exp_annotations: {summary: a is using 87.89% of its file descriptors, runbook: *runbook}}]
      - eval_time: 75m
        alertname: DhtRestarts
        exp_alerts: [{exp_labels: {severity: warning, job: dht, instance: a}, exp_annotations: {summary: a has restarted 4 times in 30 minutes, runbook: *runbook}}]
      - eval_time: 130m
        alertname: DhtVersionsDiffer
        exp_alerts: [{exp_labels: {severity: warning, job: dht}, exp_annotations: {summary: nodes are running 2 different versions, runbook: *runbook}}]
  - name: the daily backup has never succeeded
    interval: 5m
    input_series:
      - {series: 'dht_snapshots_expected{job="dht",instance="a"}', values: '1x100 stale _x2 1x230'}
      - {series: 'dht_snapshots_expected{job="unscheduled",instance="a"}', values: '0x333'}
      - {series: 'dht_snapshot_age_seconds{job="dht",instance="b"}', values: '_x324 0+300x9'}
    alert_rule_test:
      - eval_time: 25h
        alertname: DhtSnapshotMissing
      - eval_time: 26h30m
        alertname: DhtSnapshotMissing
        exp_alerts: [{exp_labels: {severity: warning, job: dht}, exp_annotations: {summary: 'backups are scheduled, but no snapshot has succeeded yet', runbook: *runbook}}]
      - eval_time: 27h10m
        alertname: DhtSnapshotMissing
  - name: the daily backup has stopped
    interval: 1m
    input_series:
      - {series: 'dht_snapshot_age_seconds{job="dht",instance="a"}', values: '93000+60x30'}
      - {series: 'dht_snapshot_age_seconds{job="dht",instance="b"}', values: '200000x30'}
    alert_rule_test:
      - eval_time: 9m
        alertname: DhtSnapshotOld
      - eval_time: 20m
        alertname: DhtSnapshotOld
        exp_alerts: [{exp_labels: {severity: warning, job: dht}, exp_annotations: {summary: the last snapshot was taken 1d 2h 10m 0s ago, runbook: *runbook}}]
  - name: garbage grows on one node, and returns to its daily peak on another
    interval: 1h
    input_series:
      - {series: 'dht_tombstones{job="dht",instance="a"}', values: '0+5000x10'}
      - {series: 'dht_tombstones{job="dht",instance="b"}', values: '900000 0+100000x9'}
    alert_rule_test:
      - eval_time: 10h
        alertname: DhtGarbageGrows
        exp_alerts: [{exp_labels: {severity: warning, job: dht, instance: a}, exp_annotations: {summary: deleted and expired keys are piling up on a, runbook: *runbook}}]
  - name: a replica is down, and another node's work fails
    interval: 1m
    input_series:
      - {series: 'dht_reclaim_blocking_peers{job="dht",instance="a"}', values: '1x90'}
      - {series: 'dht_reclaim_blocking_peers{job="dht",instance="b"}', values: '0x90'}
      - {series: 'dht_chore_overdue_seconds{job="dht",instance="a",chore="rounds"}', values: '0+60x90'}
      - {series: 'dht_chore_overdue_seconds{job="dht",instance="b",chore="parts"}', values: '0+60x90'}
    alert_rule_test:
      - eval_time: 25m
        alertname: DhtCollectionStopped
      - eval_time: 35m
        alertname: DhtCollectionStopped
        exp_alerts: [{exp_labels: {severity: warning, job: dht}, exp_annotations: {summary: 'garbage collection has stopped, because a replica is down', runbook: *runbook}}]
      - eval_time: 70m
        alertname: DhtWorkOverdue
      - eval_time: 80m
        alertname: DhtWorkOverdue
        exp_alerts: [{exp_labels: {severity: warning, job: dht, instance: b, chore: parts}, exp_annotations: {summary: background task parts on b is 1h 20m 0s overdue, runbook: *runbook}}]

  - name: clients use up the files for links long before the process's
    interval: 1m
    input_series:
      - {series: 'dht_links_used_ratio{job="dht",instance="a"}', values: '0.9x10'}
    alert_rule_test:
      - eval_time: 6m
        alertname: DhtFilesLow
        exp_alerts: [{exp_labels: {severity: warning, job: dht, instance: a}, exp_annotations: {summary: a is using 90% of its file descriptors, runbook: *runbook}}]

  - name: one failed safety check alerts until the node restarts
    interval: 1m
    input_series:
      - {series: 'dht_invariant_violations_total{job="dht",instance="a"}', values: '0 1x120 0x5'}
    alert_rule_test:
      - eval_time: 1m
        alertname: DhtSafetyRuleViolated
        exp_alerts: &violated [{exp_labels: {severity: critical, job: dht, instance: a}, exp_annotations: {summary: a safety check has failed on a, runbook: *runbook}}]
      - eval_time: 2h
        alertname: DhtSafetyRuleViolated
        exp_alerts: *violated
      - eval_time: 125m
        alertname: DhtSafetyRuleViolated
