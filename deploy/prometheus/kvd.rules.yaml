# Alerts of kvd. docs/operations/alerts.md says what each means and what to do.
#
# The nodes' HTTP ports are scraped by the job "kvd", as in prometheus.yaml. If one Prometheus
# watches several clusters, their targets need a label "cluster". Severity critical is meant to
# wake somebody; a warning can wait for the morning.
groups:
  - name: kvd
    rules:
      # A shard counts after 5 minutes without a spare replica, so a rolling restart raises no alert. Shards that are
      # configured with one or two replicas do not report this metric.
      - alert: KvdNoSpare
        expr: count by (cluster) (max by (cluster, shard) (max_over_time(kvd_shard_spare[5m])) == 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: One more failure stops shards
          description: "{{ $value }} shards have just enough replicas left. `kvctl node list` names the node to bring back."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdnospare

      # A shard has a leader if any of its replicas knows one. So a leader that is not scraped does not count as
      # missing. Nodes of the first release only say whether they lead.
      - alert: KvdNoLeader
        expr: |
          max by (cluster) (kvd_map_shards)
            - sum by (cluster) (max by (cluster, shard) (kvd_shard_has_leader or kvd_shard_leader)) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Shards have no leader, and serve neither writes nor reads
          description: "{{ $value }} shards have no leader. `kvctl status -o table` names them and their nodes."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdnoleader

      - alert: KvdAllNodesDown
        expr: sum by (cluster) (up{job="kvd"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No node answers
          description: "Prometheus reaches no node. Try `kvctl check health` from another machine."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdallnodesdown

      # Batch has most calls of kvd's clients. Reads of ranges are left out, because they may be long. The log entries of each
      # shard show slow writes even if nearly all calls are reads, or if most shards are fast.
      - alert: KvdCallsFail
        expr: |
          sum by (cluster) (rate(kvd_request_duration_seconds_count{method=~"Batch|Get|Put|Delete|Txn|etcd.+", code=~"DeadlineExceeded|Unknown|Internal|DataLoss"}[2m]))
            / sum by (cluster) (rate(kvd_request_duration_seconds_count{method=~"Batch|Get|Put|Delete|Txn|etcd.+"}[2m])) > 0.05
          or histogram_quantile(0.95, sum by (cluster, le) (rate(kvd_request_duration_seconds_bucket{method=~"Batch|Get|Put|Delete|Txn"}[2m]))) > 1
          or max by (cluster) (histogram_quantile(0.5, sum by (cluster, shard, le) (rate(kvd_shard_proposal_seconds_bucket[2m])))) > 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Calls of clients fail, or take over a second
          description: "More than 5 % of the calls fail or take over a second, or most writes to a shard take that long. `kvctl top` shows which shards they are for, and what they wait for."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdcallsfail

      - alert: KvdDiskNearlyFull
        expr: kvd_disk_nearly_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A disk is nearly full, and puts are refused or soon will be
          description: "{{ $labels.instance }} takes no new data. Add disk space, or delete keys: `kvctl shard list` shows which shard has how much."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvddisknearlyfull

      - alert: KvdDiskFills
        expr: |
          sum by (cluster, instance) (kvd_store_file_bytes)
            > 0.7 * (sum by (cluster, instance) (kvd_store_file_bytes) + sum by (cluster, instance) (kvd_disk_free_bytes))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Data files take more than 70 % of the disk space that kvd can use
          description: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of data. Add disk space, or a node: `kvctl node list`."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvddiskfills

      - alert: KvdNodeDown
        expr: up{job="kvd"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node is unreachable
          description: "{{ $labels.instance }} is down or cut off. Read its log, then start it. `kvctl node list` shows what the others know."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdnodedown

      - alert: KvdNodeNotWatched
        expr: max by (cluster) (kvd_map_nodes) > count by (cluster) (up{job="kvd"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus does not know all nodes
          description: "The cluster has {{ $value }} nodes, and Prometheus has fewer targets. Add the missing ones; `kvctl node list` shows all nodes."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdnodenotwatched

      - alert: KvdNodeRestarts
        expr: changes(process_start_time_seconds{job="kvd"}[30m]) > 2
        labels: {severity: warning}
        annotations:
          summary: A node restarts again and again
          description: "{{ $labels.instance }} has started {{ $value }} times in 30 minutes. The last lines of its log say why it ends."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdnoderestarts

      - alert: KvdPlanWaits
        expr: max by (cluster) (kvd_plan_oldest_seconds) > 1800
        labels: {severity: warning}
        annotations:
          summary: A change of replicas or shards is stuck, or takes long
          description: "Its current step has taken {{ $value | humanizeDuration }}. `kvctl plan` says what it waits for, and what helps."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdplanwaits

      - alert: KvdMovesWait
        expr: histogram_quantile(0.99, sum by (cluster, le) (rate(kvd_move_wait_seconds_bucket[10m]))) > 1
        labels: {severity: warning}
        annotations:
          summary: Writers wait while slots change their shard
          description: "The slowest 1 % wait {{ $value | humanizeDuration }}. `kvctl plan pause` stops all moves for now."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdmoveswait

      # An upgrade changes the leader of a shard six times at most.
      - alert: KvdLeadersChange
        expr: max by (cluster) (sum by (cluster, shard) (increase(kvd_shard_leaderships_total[30m]))) > 7
        labels: {severity: warning}
        annotations:
          summary: Leaders change again and again
          description: "A shard had {{ $value | humanize }} new leaders in 30 minutes. `kvctl check disk` times the disks; then look at the network."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdleaderschange

      - alert: KvdReplicaStale
        expr: |
          count by (cluster, instance) (
            kvd_shard_staleness_seconds > 10 and on (cluster, shard) max by (cluster, shard) (kvd_shard_has_leader) == 1
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replicas are behind or cut off
          description: "{{ $value }} replicas on {{ $labels.instance }} are more than 10 s behind. `kvctl status -o table` shows whether they catch up."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdreplicastale

      # kvd_disk_slow is 1 while a node leads no shards because of its slow disk, or finds no faster node to lead them. Nodes of
      # earlier releases do not set it, so the mean time of a write counts, too. A percentile would hide the few slow writes
      # among the many fast ones before.
      - alert: KvdDiskSlow
        expr: |
          sum by (cluster, instance) (rate(kvd_log_append_seconds_sum[2m])) / sum by (cluster, instance) (rate(kvd_log_append_seconds_count[2m])) > 0.1
            or max by (cluster, instance) (kvd_disk_slow) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A disk is slow, and writes with it
          description: "Writes to the log of {{ $labels.instance }} are slow. `kvctl check disk` times the disk, and `kvctl status` says who leads."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvddiskslow

      # The queue of a shard refuses writes at 16 MiB.
      - alert: KvdWritesQueue
        expr: max by (cluster, instance) (kvd_shard_queue_bytes) > 12 * 1024 * 1024
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Writes come faster than they commit
          description: "{{ $value | humanize1024 }}B of writes wait on {{ $labels.instance }}. `kvctl status -o table` shows which shard lags."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdwritesqueue

      # Writers slow down from 0.75 on, and wait at 1.
      - alert: KvdCheckpointsSlow
        expr: sum by (cluster, instance) (kvd_store_memtable_share) > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Checkpoints are too slow, and hold writers back
          description: "Writes that are not in the data files yet use {{ $value | humanizePercentage }} of --uncheckpointed-bytes on {{ $labels.instance }}. `kvctl check disk` times the disk."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdcheckpointsslow

      # The node moves entries out of its oldest files under the same two conditions.
      - alert: KvdLogGrows
        expr: kvd_nodelog_segments > 5 and kvd_nodelog_bytes > 3 * kvd_nodelog_live_bytes
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The node's log is not cleaned
          description: "{{ $labels.instance }} keeps {{ $value }} files of log that it does not need. Its own log says why."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdloggrows

      - alert: KvdReadsFail
        expr: sum by (cluster, instance) (rate(kvd_shard_read_round_failures_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A leader cannot prove that it leads
          description: "Reads fail on {{ $labels.instance }}. It may be cut off from the others: `kvctl status -o table`."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdreadsfail

      - alert: KvdClockWrong
        expr: abs(kvd_clock_offset_seconds) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A clock is wrong
          description: "The clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} off the others'. Look at its NTP: `timedatectl`."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdclockwrong

      # While somebody replaces the files one after the other, certificate and key may not belong together.
      - alert: KvdCertificateEnds
        expr: kvd_certificate_expires_seconds and kvd_certificate_warning == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A node needs another certificate
          description: "The certificate of {{ $labels.instance }} is valid for {{ $value | humanizeDuration }}. `kvctl check health` says what is wrong, and what helps."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdcertificateends

      # A continuous backup is seconds old. If it stops, the cluster keeps the history that it needs for an hour. Of
      # backups that are made from time to time, the newest one counts.
      - alert: KvdBackupOld
        expr: |
          min by (cluster, archive) (kvd_backup_age_seconds{by="follow"}) > 1800
            or min by (cluster) (kvd_backup_age_seconds) > 26 * 3600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The backup is not kept up to date
          description: "The newest state in the backup{{ with $labels.archive }} {{ . }}{{ end }} is {{ $value | humanizeDuration }} old. Read the log of the program that writes the backup."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdbackupold

      # A mirror is usually a second behind, and reports that every 10 s.
      - alert: KvdMirrorBehind
        expr: min by (cluster, mirror) (kvd_mirror_behind_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A cluster that follows this one is behind
          description: "{{ $labels.mirror }} lacks the changes of the last {{ $value | humanizeDuration }}. If this cluster is lost now, these changes are lost, too. Read the log of `kvctl mirror follow`."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdmirrorbehind

      - alert: KvdTxnInDoubt
        expr: max by (cluster) (kvd_txn_in_doubt_seconds) > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A transaction waits for a shard, and others wait for it
          description: "It has been prepared for {{ $value | humanizeDuration }}. `kvctl txn list` names the shard that decides it."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdtxnindoubt

      - alert: KvdTxnsWait
        expr: histogram_quantile(0.99, sum by (cluster, le) (rate(kvd_txn_wait_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Many transactions want the same keys
          description: "The slowest 1 % wait {{ $value | humanizeDuration }} for each other. `kvctl txn list` shows the open ones."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdtxnswait

      - alert: KvdConnectionsRefused
        expr: sum by (cluster, instance) (increase(kvd_connections_refused_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: A node has no room for more connections
          description: "{{ $labels.instance }} has closed {{ $value | humanize }} new connections in 10 minutes. Raise its LimitNOFILE, or find who opens so many."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdconnectionsrefused

      - alert: KvdLogLinesLost
        expr: increase(kvd_stderr_dropped_lines_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Nobody reads the log of a node
          description: "{{ $labels.instance }} has dropped {{ $value | humanize }} lines in 10 minutes. Look at what collects its standard error."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdloglineslost

      - alert: KvdAuditLogFails
        expr: kvd_audit_failing == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The audit log of a node cannot be written
          description: "{{ $labels.instance }} keeps its last lines in memory until they are lost. 'kvctl status' says why its --audit-log cannot be written."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdauditlogfails

      - alert: KvdAuditLinesLost
        expr: increase(kvd_audit_dropped_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The audit log of a node has gaps
          description: "{{ $labels.instance }} has dropped {{ $value | humanize }} lines in 10 minutes. Make room on the disk of its --audit-log."
          runbook_url: https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdauditlineslost
