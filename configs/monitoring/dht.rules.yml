# Prometheus alerts. docs/operations.md#alerts has a runbook entry for each.
# Critical: requests are failing, or will after the next failure. Warning: investigate during working hours.
groups:
  - name: agi-dht
    rules:
      - alert: DhtNotReady
        # A join may take hours, and the other nodes serve meanwhile. DhtChangeStuck covers one that stalls.
        expr: dht_ready == 0 unless dht_joining == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          runbook: &runbook docs/operations.md#alerts
      - alert: DhtClusterDown
        # Dead nodes report nothing, so no other critical rule fires. Some platforms even remove them from the scrape
        # targets.
        expr: |
          avg by (job) (up{job="dht"}) < 0.5
            or count by (job) (last_over_time(up{job="dht"}[1d])) unless count by (job) (up{job="dht"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "most nodes are unreachable"
          runbook: *runbook
      - alert: DhtStoreDown
        expr: dht_store_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "storage on {{ $labels.instance }} is not responding"
          runbook: *runbook
      - alert: DhtWritesStalled
        # The gauge is a duration already, so the rule needs no `for`.
        expr: dht_write_stall_seconds > 15
        labels: {severity: critical}
        annotations:
          summary: "writes on {{ $labels.instance }} have made no progress for {{ $value | humanizeDuration }}"
          runbook: *runbook
      - alert: DhtCallsFail
        expr: |
          sum by (job) (rate(dht_client_failures_total[5m])) / sum by (job) (rate(dht_client_operations_total[5m])) > 0.01
            and sum by (job) (rate(dht_client_operations_total[5m])) > 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of client requests are failing"
          runbook: *runbook
      - alert: DhtNoFailureTolerated
        # Two members never tolerate a failure. A rolling restart briefly removes the spare node.
        expr: |
          min by (job) (dht_failures_tolerated) == 0
            and max by (job) (sum by (job, instance) (dht_members)) > 2
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "if one more node fails, some keys will be unavailable"
          runbook: *runbook
      - alert: DhtTopologiesDiffer
        expr: max by (job) (dht_topology_epoch) != min by (job) (dht_topology_epoch)
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "nodes have disagreed on the topology for 10 minutes"
          runbook: *runbook
      - alert: DhtDiskFull
        expr: dht_disk_free_bytes / dht_disk_bytes < 0.15
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the disk on {{ $labels.instance }} is free"
          runbook: *runbook
      - alert: DhtDataDamaged
        expr: dht_damaged_ranges > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has damaged data that it cannot restore"
          runbook: *runbook
      - alert: DhtNodeDown
        expr: up{job="dht"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
          runbook: *runbook
      - alert: DhtReplicationLag
        expr: max by (job) (dht_replication_lag_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a replica is missing writes that are {{ $value | humanizeDuration }} old"
          runbook: *runbook
      - alert: DhtHintsDropped
        # The other reasons are normal during membership changes.
        expr: sum by (job, instance, reason) (increase(dht_hints_dropped_total{reason=~"full|old|damaged"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} dropped hints ({{ $labels.reason }}), so anti-entropy repair must recover those writes"
          runbook: *runbook
      - alert: DhtRepairStale
        expr: dht_repair_round_age_seconds > 6 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} last completed anti-entropy repair {{ $value | humanizeDuration }} ago"
          runbook: *runbook
      - alert: DhtCollectionStopped
        expr: max by (job) (dht_reclaim_blocking_peers) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "garbage collection has stopped, because a replica is down"
          runbook: *runbook
      - alert: DhtGarbageGrows
        # The backlog follows the load, so it is compared with the peak of a whole day.
        expr: min_over_time(dht_tombstones[3h]) - max_over_time(dht_tombstones[1d] offset 6h) > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "deleted and expired keys are piling up on {{ $labels.instance }}"
          runbook: *runbook
      - alert: DhtWorkOverdue
        # DhtCollectionStopped covers a replica that is down.
        expr: dht_chore_overdue_seconds > 3600 unless on (job, instance) dht_reclaim_blocking_peers > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "background task {{ $labels.chore }} on {{ $labels.instance }} is {{ $value | humanizeDuration }} overdue"
          runbook: *runbook
      - alert: DhtChangeStuck
        expr: |
          min by (job) (min_over_time(dht_change_under_way[30m])) == 1
            and sum by (job) (increase(dht_migration_keys_total[30m])) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a membership change has moved no data for 30 minutes"
          runbook: *runbook
      - alert: DhtCallsSlow
        # A fifth of the default timeout. Adjust it to your latency target.
        expr: |
          histogram_quantile(0.99, sum by (job, le) (rate(dht_client_operation_duration_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 client latency is {{ $value | humanizeDuration }}"
          runbook: *runbook
      - alert: DhtTransactionStuck
        expr: dht_transaction_wait_seconds > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "requests on {{ $labels.instance }} are blocked by a transaction whose anchor key has no quorum"
          runbook: *runbook
      - alert: DhtJobsWait
        # Adjust it to the longest acceptable wait for your jobs.
        expr: max by (job, queue) (dht_queue_oldest_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the next job in queue {{ $labels.queue }} has waited for {{ $value | humanizeDuration }}"
          runbook: *runbook
      - alert: DhtDiskSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(dht_sync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 disk sync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          runbook: *runbook
      - alert: DhtClockWrong
        expr: abs(dht_clock_offset_seconds) > 0.01  # Reported as 0 within `versions.max_clock_skew_ms` / 2.
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the clock on {{ $labels.instance }} is skewed"
          runbook: *runbook
      - alert: DhtCertificateEnds
        expr: dht_certificate_end_seconds - time() < 14 * 86400  # Automatic renewal happens with 60 days left.
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a certificate on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          runbook: *runbook
      - alert: DhtCertificateRefused
        expr: dht_certificate_refused > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use its newest certificate"
          runbook: *runbook
      - alert: DhtSnapshotOld
        expr: min by (job) (dht_snapshot_age_seconds) > 26 * 3600  # For a daily backup.
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the last snapshot was taken {{ $value | humanizeDuration }} ago"
          runbook: *runbook
      - alert: DhtSnapshotMissing
        # The hour keeps a restart from resetting the wait.
        expr: max by (job) (max_over_time(dht_snapshots_expected[1h])) == 1 unless on (job) dht_snapshot_age_seconds
        for: 26h
        labels: {severity: warning}
        annotations:
          summary: backups are scheduled, but no snapshot has succeeded yet
          runbook: *runbook
      - alert: DhtFilesLow
        expr: dht_links_used_ratio{job="dht"} > 0.8 or process_open_fds{job="dht"} / process_max_fds{job="dht"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is using {{ $value | humanizePercentage }} of its file descriptors"
          runbook: *runbook
      - alert: DhtRestarts
        expr: changes(process_start_time_seconds{job="dht"}[30m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 30 minutes"
          runbook: *runbook
      - alert: DhtVersionsDiffer
        expr: count by (job) (count by (job, version) (dht_build_info)) > 1
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "nodes are running {{ $value }} different versions"
          runbook: *runbook
