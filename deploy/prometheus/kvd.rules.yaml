# Alerting rules for kvd. The runbook is docs/operations/alerts.md.
#
# The rules expect a scrape job named "kvd", as in prometheus.yaml. If one Prometheus server monitors
# several clusters, give their targets a "cluster" label. Critical alerts should page the on-call
# engineer. Warnings can wait until working hours.
groups:
  - name: kvd
    rules:
      # Fires only after 5 minutes without a spare replica, to allow for rolling restarts. Shards with a replication factor
      # of one or two do not report this metric. A shard without slots has nothing to lose.
      - alert: KvdNoSpare
        expr: |
          count by (cluster) (max by (cluster, shard) (max_over_time(kvd_shard_spare[5m])) == 0
            unless on (cluster, shard) kvd_shard_without_slots)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Shards are one failure away from losing quorum
          description: "{{ $value }} shards cannot tolerate another failure. Run `kvctl node list` to find the unreachable node."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdnospare

      # A shard has a leader if any replica reports one, so an unscraped leader does not count as missing.
      # A shard without slots needs no leader.
      - alert: KvdNoLeader
        expr: |
          max by (cluster) (kvd_map_shards)
            - sum by (cluster) (max by (cluster, shard) (kvd_shard_without_slots or kvd_shard_has_leader)) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Shards have no leader and are unavailable
          description: "{{ $value }} shards have no leader. Run `kvctl status -o table` to list them and their replicas."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdnoleader

      # With service discovery, a pod without a host is not a target, so "up" vanishes instead of becoming 0.
      - alert: KvdAllNodesDown
        expr: |
          sum by (cluster) (up{job="kvd"}) == 0
          or (group by (cluster) (max_over_time(up{job="kvd"}[1d])) unless on (cluster) up{job="kvd"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: All nodes are unreachable
          description: "Prometheus cannot scrape any node. Run `kvctl check health` from another host."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdallnodesdown

      # Batch carries most requests from kvd clients. Range scans are excluded because they can legitimately be slow. Per-shard
      # proposal latency reveals slow writes even if the workload is mostly reads or most shards are fast. Unavailable is no
      # failure for kvd clients, which follow redirects. Gateways count final outcomes, by API so that a busy one hides no other.
      - alert: KvdCallsFail
        expr: |
          sum by (cluster) (rate(kvd_request_duration_seconds_count{method=~"Batch|Get|Put|Delete|Txn|etcd.+", code=~"DeadlineExceeded|Unknown|Internal|DataLoss"}[2m]))
            / sum by (cluster) (rate(kvd_request_duration_seconds_count{method=~"Batch|Get|Put|Delete|Txn|etcd.+"}[2m])) > 0.05
          or histogram_quantile(0.95, sum by (cluster, le) (rate(kvd_request_duration_seconds_bucket{method=~"Batch|Get|Put|Delete|Txn"}[2m]))) > 1
          or max by (cluster) (histogram_quantile(0.5, sum by (cluster, shard, le) (rate(kvd_shard_proposal_seconds_bucket[2m])))) > 1
          or sum by (cluster, api) (rate(kvd_gateway_requests_total{outcome="failed"}[2m]))
            / sum by (cluster, api) (rate(kvd_gateway_requests_total[2m])) > 0.05
          or histogram_quantile(0.95, sum by (cluster, api, le) (rate(kvd_gateway_request_duration_seconds_bucket[2m]))) > 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: High request error rate or latency
          description: "More than 5% of {{ with $labels.api }}{{ . }} {{ end }}requests are failing or taking over 1s, or a shard's median write latency is above 1s. Run `kvctl top` to see where requests are waiting."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdcallsfail

      - alert: KvdDiskNearlyFull
        expr: kvd_disk_nearly_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Disk is nearly full and puts may be rejected
          description: "{{ $labels.instance }} is not accepting new data. Add disk space or delete keys. `kvctl shard list` shows the size of each shard."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvddisknearlyfull

      - alert: KvdTxnTorn
        expr: max by (cluster, shard) (kvd_fsm_commit_violations_total) > 0
        labels: {severity: critical}
        annotations:
          summary: A committed transaction was applied only in part
          description: "Shard {{ $labels.shard }} did not apply its part of a transaction. Its error log has the revision."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdtxntorn

      - alert: KvdReplicaCorrupt
        expr: kvd_replicas_corrupt > 0 or kvd_shards_differing > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A corrupt replica has not been repaired
          description: "{{ $labels.instance }} cannot repair a replica, or has found replicas that differ. `kvctl check health` shows why."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdreplicacorrupt

      # A short-lived certificate that is renewed in time raises no warning.
      - alert: KvdCertificateLastWeek
        expr: kvd_certificate_expires_seconds < 7 * 86400 and kvd_certificate_warning == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: Node certificate expires within a week
          description: "The certificate on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}. Run `kvctl check health` for details."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdcertificatelastweek

      - alert: KvdLogCorrupt
        expr: kvd_log_corrupt > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A node with a corrupt Raft log cannot repair or rebuild itself
          description: "Do not restart {{ $labels.instance }}. `kvctl check health` shows what it is waiting for."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdlogcorrupt

      - alert: KvdRepairsRepeat
        expr: kvd_replicas_repaired >= 3
        labels: {severity: critical}
        annotations:
          summary: A disk keeps corrupting data
          description: "{{ $labels.instance }} has needed {{ $value }} repairs in the last 24 hours. Replace its disk."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdrepairsrepeat

      - alert: KvdReplicaRepaired
        expr: kvd_replicas_repaired > 0
        labels: {severity: warning}
        annotations:
          summary: A corrupt replica was repaired
          description: "{{ $labels.instance }} has repaired {{ $value }} corrupt replicas in the last 24 hours. Check its disk."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdreplicarepaired

      - alert: KvdDiskFills
        expr: |
          sum by (cluster, instance) (kvd_store_file_bytes)
            > 0.7 * (sum by (cluster, instance) (kvd_store_file_bytes) + sum by (cluster, instance) (kvd_disk_free_bytes))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Data files use more than 70% of the available disk space
          description: "{{ $labels.instance }} stores {{ $value | humanize1024 }}B of data. Add disk space or another node. `kvctl node list` shows the data size per node."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvddiskfills

      - alert: KvdNodeDown
        expr: up{job="kvd"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node is unreachable
          description: "{{ $labels.instance }} is unreachable. Check its log and restart it. `kvctl node list` shows whether its peers can reach it."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdnodedown

      - alert: KvdNodeNotWatched
        expr: max by (cluster) (kvd_map_nodes) > count by (cluster) (up{job="kvd"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus is not scraping every node
          description: "The cluster has {{ $value }} nodes, but Prometheus has fewer targets. Compare them with `kvctl node list` and add the missing ones."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdnodenotwatched

      - alert: KvdNodeRestarts
        expr: changes(process_start_time_seconds{job="kvd"}[30m]) > 2
        labels: {severity: warning}
        annotations:
          summary: Node is restarting frequently
          description: "{{ $labels.instance }} has restarted {{ $value }} times in 30 minutes. Check its log for the cause."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdnoderestarts

      - alert: KvdPlanWaits
        expr: max by (cluster) (kvd_plan_oldest_seconds) > 1800
        labels: {severity: warning}
        annotations:
          summary: Rebalancing is stalled or slow
          description: "The current step has been running for {{ $value | humanizeDuration }}. Run `kvctl plan` to see what is blocking it."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdplanwaits

      - alert: KvdMovesWait
        expr: histogram_quantile(0.99, sum by (cluster, le) (rate(kvd_move_wait_seconds_bucket[10m]))) > 1
        labels: {severity: warning}
        annotations:
          summary: Slot moves are delaying writes
          description: "The p99 write delay is {{ $value | humanizeDuration }}. Run `kvctl plan pause` to pause rebalancing."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdmoveswait

      # A rolling upgrade causes at most six leader changes per shard.
      - alert: KvdLeadersChange
        expr: max by (cluster) (sum by (cluster, shard) (increase(kvd_shard_leaderships_total[30m]))) > 7
        labels: {severity: warning}
        annotations:
          summary: Frequent leader changes
          description: "A shard changed leaders {{ $value | humanize }} times in 30 minutes. Run `kvctl check disk`, then check the network."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdleaderschange

      - alert: KvdReplicaStale
        expr: |
          count by (cluster, instance) (
            kvd_shard_staleness_seconds > 10 and on (cluster, shard) max by (cluster, shard) (kvd_shard_has_leader) == 1
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replicas are lagging or partitioned
          description: "{{ $value }} replicas on {{ $labels.instance }} are more than 10s behind. Run `kvctl status -o table` to see whether they are catching up."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdreplicastale

      # kvd_disk_slow is 1 while a node has had several slow log writes in the last ten seconds.
      # A node with few writes may not set it, so the rule also checks the mean write latency, unless CPU starvation inflates it.
      # A percentile would hide a few slow writes among the many fast ones that preceded them.
      - alert: KvdDiskSlow
        expr: |
          sum by (cluster, instance) (rate(kvd_log_append_seconds_sum[2m])) / sum by (cluster, instance) (rate(kvd_log_append_seconds_count[2m])) > 0.1
            unless on (cluster, instance) rate(kvd_cpu_wait_seconds_total[2m]) > 0.25
            or max by (cluster, instance) (kvd_disk_slow) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: High disk write latency
          description: "Raft log writes on {{ $labels.instance }} are slow. Run `kvctl check disk` to measure the disk, and `kvctl status` to see the current leaders."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvddiskslow

      - alert: KvdCPUStarved
        expr: rate(kvd_cpu_wait_seconds_total[2m]) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node is starved of CPU
          description: "{{ $labels.instance }} waits for a CPU {{ $value | humanizePercentage }} of the time. Raise its CPU limit or reduce the load on its host."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdcpustarved

      # A shard rejects writes when its queue reaches 16 MiB.
      - alert: KvdWritesQueue
        expr: max by (cluster, instance) (kvd_shard_queue_bytes) > 12 * 1024 * 1024
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Writes are arriving faster than they can be committed
          description: "{{ $value | humanize1024 }}B of writes are queued on {{ $labels.instance }}. Run `kvctl status -o table` to find the lagging shard."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdwritesqueue

      # Writes are throttled at 0.75 and stall at 1.
      - alert: KvdCheckpointsSlow
        expr: sum by (cluster, instance) (kvd_store_memtable_share) > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Slow checkpoints are throttling writes
          description: "Memtables on {{ $labels.instance }} are using {{ $value | humanizePercentage }} of --uncheckpointed-bytes. Run `kvctl check disk` to measure the disk."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdcheckpointsslow

      # The same two conditions make the node compact its oldest segments.
      - alert: KvdLogGrows
        expr: kvd_nodelog_segments > 5 and kvd_nodelog_bytes > 3 * kvd_nodelog_live_bytes
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Raft log is not being truncated
          description: "{{ $labels.instance }} is retaining {{ $value }} mostly obsolete Raft log segments. Check the server log for the cause."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdloggrows

      - alert: KvdReadsFail
        expr: sum by (cluster, instance) (rate(kvd_shard_read_round_failures_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Leader cannot confirm its leadership
          description: "Linearizable reads are failing on {{ $labels.instance }}, which may be partitioned. Check `kvctl status -o table`."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdreadsfail

      - alert: KvdClockWrong
        expr: abs(kvd_clock_offset_seconds) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Clock offset is too high
          description: "The clock on {{ $labels.instance }} is offset from its peers by {{ $value | humanizeDuration }}. Check NTP with `timedatectl`."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdclockwrong

      # The certificate and key can briefly mismatch during a rotation.
      - alert: KvdCertificateEnds
        expr: kvd_certificate_expires_seconds and kvd_certificate_warning == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Node certificate is expiring or cannot be reloaded
          description: "The certificate on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}. Run `kvctl check health` for details."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdcertificateends

      # Every node reports the same tokens.
      - alert: KvdTokenExpires
        expr: max by (cluster) (kvd_tokens_expiring) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Tokens are about to expire
          description: "{{ $value }} tokens expire soon. Run `kvctl check health` as an administrator to see which."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdtokenexpires

      # A continuous backup normally lags by seconds. If it stops, the cluster retains the history it needs for one hour.
      # For periodic backups, only the most recent one counts.
      - alert: KvdBackupOld
        expr: |
          min by (cluster, archive) (kvd_backup_age_seconds{by="follow"}) > 1800
            or min by (cluster) (kvd_backup_age_seconds) > 26 * 3600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Backup is out of date
          description: "The latest restore point{{ with $labels.archive }} in {{ . }}{{ end }} is {{ $value | humanizeDuration }} old. Check the log of the backup job."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdbackupold

      # A standby normally lags by about a second, and reports its position every 10s.
      - alert: KvdMirrorBehind
        expr: min by (cluster, mirror) (kvd_mirror_behind_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Standby cluster is lagging
          description: "{{ $labels.mirror }} is {{ $value | humanizeDuration }} behind. A failover now would lose the writes from that period. Check the log of `kvctl mirror follow`."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdmirrorbehind

      - alert: KvdTxnInDoubt
        expr: max by (cluster) (kvd_txn_in_doubt_seconds) > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: In-doubt transaction is blocking requests
          description: "A transaction has been in the prepared state for {{ $value | humanizeDuration }}. Run `kvctl txn list` to find its coordinating shard."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdtxnindoubt

      - alert: KvdTxnsWait
        expr: histogram_quantile(0.99, sum by (cluster, le) (rate(kvd_txn_wait_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: High transaction contention
          description: "The p99 wait for conflicting transactions is {{ $value | humanizeDuration }}. Run `kvctl txn list` to see open transactions."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdtxnswait

      - alert: KvdQueueNotServed
        expr: max by (cluster, queue) (kvd_queue_oldest_age_seconds) > 900
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Queue is not being served
          description: "A message in the queue {{ $labels.queue }} has waited for {{ $value | humanizeDuration }}. Run `kvctl queue list`, and check the queue's workers."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdqueuenotserved

      # The minute bridges a failover or a slot move.
      - alert: KvdQueueNoWorker
        expr: max by (cluster, queue) (max_over_time(kvd_queue_no_worker_seconds[1m])) > 120
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Queue has no worker
          description: "The queue {{ $labels.queue }} has had jobs but no worker for {{ $value | humanizeDuration }}. Run `kvctl queue list`, and start the queue's workers."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdqueuenoworker

      - alert: KvdQueueFailing
        expr: max by (cluster, queue) (max_over_time(kvd_queue_failing_seconds[1m])) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Jobs keep failing
          description: "Every attempt in the queue {{ $labels.queue }} has failed for {{ $value | humanizeDuration }}. Run `kvctl queue list` to see its last error."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdqueuefailing

      - alert: KvdJobHung
        expr: max by (cluster, queue) (kvd_queue_oldest_taken_seconds) > 3600
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Job has been running for over an hour
          description: "A job in the queue {{ $labels.queue }} has been running for {{ $value | humanizeDuration }}. Run `kvctl queue list NAME --state taken` to find its worker."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdjobhung

      - alert: KvdQueuePaused
        expr: max by (cluster, queue) (kvd_queue_paused_seconds) > 3600
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Queue has been paused for over an hour
          description: "The queue {{ $labels.queue }} has been paused for {{ $value | humanizeDuration }}. Run `kvctl queue list`, and resume the queue."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdqueuepaused

      - alert: KvdDeadLetters
        expr: sum by (cluster, queue) (kvd_queue_messages{state="dead"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Queue has dead letters
          description: "Dead letters in the queue {{ $labels.queue }}: {{ $value }}. Run `kvctl queue dead list NAME` to see why they failed."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvddeadletters

      - alert: KvdMemoryPressure
        expr: |
          sum by (cluster, instance) (rate(kvd_memory_rejected_total[2m])) > 0
            or sum by (cluster, instance) (kvd_memory_used_bytes) > 0.7 * sum by (cluster, instance) (kvd_memory_budget_bytes)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Memory budget is nearly exhausted
          description: "{{ $labels.instance }} is using over 70% of its memory budget or rejecting requests to stay within it. Check kvd_memory_used_bytes for the largest consumer."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdmemorypressure

      - alert: KvdLeaseLimit
        expr: |
          max by (cluster, instance, limit) (kvd_lease_limit_usage_ratio) > 0.8
            or sum by (cluster, instance, limit) (increase(kvd_lease_limit_rejected_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Lease limit is near or reached
          description: "{{ $labels.instance }} is using over 80% of the lease limit {{ $labels.limit }}, or has rejected writes because of it. Run `kvctl check health` for the shard or user."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdleaselimit

      - alert: KvdConnectionsRefused
        expr: sum by (cluster, instance) (increase(kvd_connections_refused_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Node has reached its connection limit
          description: "{{ $labels.instance }} rejected {{ $value | humanize }} connections in 10 minutes. Raise LimitNOFILE or look for a client that leaks connections."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdconnectionsrefused

      - alert: KvdLogLinesLost
        expr: increase(kvd_stderr_dropped_lines_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Node is dropping log lines
          description: "{{ $labels.instance }} dropped {{ $value | humanize }} log lines in 10 minutes. Check the collector that reads its stderr."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdloglineslost

      - alert: KvdAuditLogFails
        expr: kvd_audit_failing == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Audit log writes are failing
          description: "{{ $labels.instance }} is buffering audit records in memory and may lose them. Run `kvctl status` to see why --audit-log is not writable."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdauditlogfails

      - alert: KvdAuditLinesLost
        expr: increase(kvd_audit_dropped_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Node is dropping audit records
          description: "{{ $labels.instance }} dropped {{ $value | humanize }} audit records in 10 minutes. Free up space on the disk that holds --audit-log."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdauditlineslost
