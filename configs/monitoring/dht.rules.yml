# Prometheus alerts. `make generate` writes docs/reference/alerts.md from their `action` annotations.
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
          action: >-
            The node's `/readyz` gives the reason. Usually too few other members are up.
          runbook: &runbook docs/reference/alerts.md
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
          action: >-
            Most nodes are down, or Prometheus cannot reach them. Check their logs and exit codes
            (docs/reference/errors.md), and start them.
          runbook: *runbook
      - alert: DhtStoreDown
        expr: dht_store_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "storage on {{ $labels.instance }} is not responding"
          action: >-
            Check the node's disk or its Redis server. Its log shows what failed.
          runbook: *runbook
      - alert: DhtSafetyRuleViolated
        # It fires until the node restarts, because a background task stays off until then.
        expr: dht_invariant_violations_total > 0
        labels: {severity: critical}
        annotations:
          summary: "a safety check has failed on {{ $labels.instance }}"
          action: >-
            This is a bug. The node refused the step that would have broken the rule, and may have stopped a background
            task. `agi-dht status` names the rule. Save the node's log, which has `invariant_violated`, for a bug
            report, and restart the node.
          runbook: *runbook
      - alert: DhtWritesStalled
        # The gauge is a duration already, so the rule needs no `for`.
        expr: dht_write_stall_seconds > 15
        labels: {severity: critical}
        annotations:
          summary: "writes on {{ $labels.instance }} have made no progress for {{ $value | humanizeDuration }}"
          action: >-
            `agi-dht status` gives the cause. Check the disk if a sync has not returned, and the network if requests
            wait for a topology. Otherwise save the log for a bug report and restart the node; no acknowledged write is
            lost.
          runbook: *runbook
      - alert: DhtCallsFail
        expr: |
          sum by (job) (rate(dht_client_failures_total[5m])) / sum by (job) (rate(dht_client_operations_total[5m])) > 0.01
            and sum by (job) (rate(dht_client_operations_total[5m])) > 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of client requests are failing"
          action: >-
            `dht_client_errors_total` names the errors (docs/reference/errors.md). For `Unavailable`, start the missing
            nodes. For `Overloaded`, add nodes or reduce the load.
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
          action: >-
            Start or replace the missing node now. With fewer than three replicas this alert always fires, so delete the
            rule. See docs/operations.md#recover-from-several-failures.
          runbook: *runbook
      - alert: DhtTopologiesDiffer
        expr: max by (job) (dht_topology_epoch) != min by (job) (dht_topology_epoch)
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "nodes have disagreed on the topology for 10 minutes"
          action: >-
            The node with the lowest epoch in `agi-dht status` cannot reach the others. Check its network, then restart
            it.
          runbook: *runbook
      - alert: DhtDiskFull
        expr: dht_disk_free_bytes / dht_disk_bytes < 0.15
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the disk on {{ $labels.instance }} is free"
          action: >-
            Delete keys, free up disk space, or add a node. A full node refuses new data but accepts deletes.
          runbook: *runbook
      - alert: DhtDataDamaged
        expr: dht_damaged_ranges > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has damaged data that it cannot restore"
          action: >-
            Start any node that is down, and check the disk. See docs/operations.md#repair-damaged-data.
          runbook: *runbook
      - alert: DhtNodeDown
        expr: up{job="dht"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
          action: >-
            Start the node, or replace or remove it and delete it from `prometheus.yml`. See
            docs/operations.md#recover-from-several-failures.
          runbook: *runbook
      - alert: DhtReplicationLag
        expr: max by (job) (dht_replication_lag_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a replica is missing writes that are {{ $value | humanizeDuration }} old"
          action: >-
            Start the node that `agi-dht status` reports. If it is up, its disk or network is too slow for the write
            load.
          runbook: *runbook
      - alert: DhtHintsDropped
        # The other reasons are normal during membership changes.
        expr: sum by (job, instance, reason) (increase(dht_hints_dropped_total{reason=~"full|old|damaged"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} dropped hints ({{ $labels.reason }}), so anti-entropy repair must recover those writes"
          action: >-
            `agi-dht repair` delivers the missed writes now. For `full`, raise `hints.bytes_max_mb`. For `damaged`,
            check the disk.
          runbook: *runbook
      - alert: DhtRepairStale
        expr: dht_repair_round_age_seconds > 6 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} last completed anti-entropy repair {{ $value | humanizeDuration }} ago"
          action: >-
            Start the nodes that `agi-dht status` lists, then run `agi-dht repair`.
          runbook: *runbook
      - alert: DhtCollectionStopped
        expr: max by (job) (dht_reclaim_blocking_peers) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "garbage collection has stopped, because a replica is down"
          action: >-
            Garbage collection needs every replica. Start, replace or remove the missing node before the disks fill. See
            docs/operations.md#free-space.
          runbook: *runbook
      - alert: DhtGarbageGrows
        # The backlog follows the load, so it is compared with the peak of a whole day.
        expr: min_over_time(dht_tombstones[3h]) - max_over_time(dht_tombstones[1d] offset 6h) > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "deleted and expired keys are piling up on {{ $labels.instance }}"
          action: >-
            Unless deletes and expiries have risen, `agi-dht status` shows what holds up collection. Also check
            `reclaim.interval_ms` and `reclaim.lag_ms`.
          runbook: *runbook
      - alert: DhtWorkOverdue
        # DhtCollectionStopped covers a replica that is down.
        expr: dht_chore_overdue_seconds > 3600 unless on (job, instance) dht_reclaim_blocking_peers > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "background task {{ $labels.chore }} on {{ $labels.instance }} is {{ $value | humanizeDuration }} overdue"
          action: >-
            Look for `chore_failed` in the node's debug log. If nothing fails, the node is too busy, so add nodes.
          runbook: *runbook
      - alert: DhtChangeStuck
        expr: |
          min by (job) (min_over_time(dht_change_under_way[30m])) == 1
            and sum by (job) (increase(dht_migration_keys_total[30m])) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a membership change has moved no data for 30 minutes"
          action: >-
            `agi-dht topology` shows which node makes no progress. Free up space on its disk, or run `agi-dht cancel`.
          runbook: *runbook
      - alert: DhtCallsSlow
        # A fifth of the default timeout. Adjust it to your latency target.
        expr: |
          histogram_quantile(0.99, sum by (job, le) (rate(dht_client_operation_duration_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 client latency is {{ $value | humanizeDuration }}"
          action: >-
            The dashboard shows whether the disks, CPUs or network are the bottleneck.
          runbook: *runbook
      - alert: DhtTransactionStuck
        expr: dht_transaction_wait_seconds > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "requests on {{ $labels.instance }} are blocked by a transaction whose anchor key has no quorum"
          action: >-
            A transaction has too few live replicas. Start the missing nodes.
          runbook: *runbook
      - alert: DhtJobsWait
        # Adjust it to the longest acceptable wait for your jobs.
        expr: max by (job, queue) (dht_queue_oldest_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the next job in queue {{ $labels.queue }} has waited for {{ $value | humanizeDuration }}"
          action: >-
            `agi-dht queue NAME` shows what each worker is running. Start more workers.
          runbook: *runbook
      - alert: DhtDiskSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(dht_sync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 disk sync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          action: >-
            Move other workloads off the disk, or use a faster one. `storage.wal_sync: interval` avoids waiting for
            fsync, but can lose the latest writes on power loss.
          runbook: *runbook
      - alert: DhtClockWrong
        expr: abs(dht_clock_offset_seconds) > 0.01  # Reported as 0 within `versions.max_clock_skew_ms` / 2.
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the clock on {{ $labels.instance }} is skewed"
          action: >-
            Fix time synchronization (NTP) on that machine.
          runbook: *runbook
      - alert: DhtCertificateEnds
        expr: dht_certificate_end_seconds - time() < 14 * 86400  # Automatic renewal happens with 60 days left.
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a certificate on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: >-
            Renew the node's certificate, or rotate the CA. Nodes refuse a peer whose certificate has expired. See
            docs/security.md#renewal.
          runbook: *runbook
      - alert: DhtCertificateRefused
        expr: dht_certificate_refused > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use its newest certificate"
          action: >-
            `certificate_not_loaded` in the node's log gives the reason. Fix the file before the previous certificate
            expires.
          runbook: *runbook
      - alert: DhtSnapshotOld
        expr: min by (job) (dht_snapshot_age_seconds) > 26 * 3600  # For a daily backup.
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the last snapshot was taken {{ $value | humanizeDuration }} ago"
          action: >-
            Read the log of the scheduled backup. Adjust the rule's 26 hours to your schedule. See
            docs/backup.md#scheduled-backups.
          runbook: *runbook
      - alert: DhtSnapshotMissing
        # The hour keeps a restart from resetting the wait.
        expr: max by (job) (max_over_time(dht_snapshots_expected[1h])) == 1 unless on (job) dht_snapshot_age_seconds
        for: 26h
        labels: {severity: warning}
        annotations:
          summary: backups are scheduled, but no snapshot has succeeded yet
          action: >-
            No scheduled backup has ever succeeded. Check that it runs, and read its log.
          runbook: *runbook
      - alert: DhtFilesLow
        expr: dht_links_used_ratio{job="dht"} > 0.8 or process_open_fds{job="dht"} / process_max_fds{job="dht"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is using {{ $value | humanizePercentage }} of its file descriptors"
          action: >-
            Raise the open file limit (`LimitNOFILE`), and look for clients that are never closed.
          runbook: *runbook
      - alert: DhtRestarts
        expr: changes(process_start_time_seconds{job="dht"}[30m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 30 minutes"
          action: >-
            Check the end of the node's log and its exit code (docs/reference/errors.md).
          runbook: *runbook
      - alert: DhtVersionsDiffer
        expr: count by (job) (count by (job, version) (dht_build_info)) > 1
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "nodes are running {{ $value }} different versions"
          action: >-
            Finish the rolling upgrade. See docs/operations.md#restart-or-upgrade-nodes.
          runbook: *runbook
