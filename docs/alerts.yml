# Alerts for Prometheus: name this file under rule_files in prometheus.yml. Thresholds are for the
# default settings. monitoring.md tells the cause or remedy of each.
groups:
  - name: clusterconsensus
    rules:
      - alert: ClusterHasNoMaster
        expr: max by (cluster) (clusterconsensus_server_is_leader) == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "Nobody leads cluster {{ $labels.cluster }}: nothing can be changed."
      - alert: MemberAway
        expr: clusterconsensus_server_follower_silent_seconds > 10
        labels: {severity: warning}
        annotations:
          summary: "Member {{ $labels.follower }} of cluster {{ $labels.cluster }} has not answered for {{ $value | humanizeDuration }}."
      - alert: MemberLags
        expr: clusterconsensus_server_follower_lag_entries > 10000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Member {{ $labels.follower }} of cluster {{ $labels.cluster }} lacks {{ $value }} entries."
      - alert: MastersChange
        expr: increase(clusterconsensus_server_leader_changes_seen_total[15m]) > 6
        labels: {severity: warning}
        annotations:
          summary: "Member {{ $labels.member }} of cluster {{ $labels.cluster }} has seen {{ $value | humanize }} masters come in 15 minutes."
      - alert: SlowDisk
        expr: histogram_quantile(0.99, rate(clusterconsensus_disk_journal_sync_duration_seconds_bucket[5m])) > 0.1
        labels: {severity: warning}
        annotations:
          summary: "One write in a hundred of member {{ $labels.member }} takes {{ $value | humanizeDuration }} or longer; every change waits for it."
      - alert: BlockedEventLoop
        expr: histogram_quantile(0.99, rate(clusterconsensus_server_event_loop_lag_seconds_bucket[5m])) > 0.1
        labels: {severity: warning}
        annotations:
          summary: "Something in the process of member {{ $labels.member }} keeps the event loop for {{ $value | humanizeDuration }}."
      - alert: ChangesFail
        expr: rate(clusterconsensus_server_proposals_failed_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Changes that member {{ $labels.member }} was given end without an outcome."
      - alert: DiskFull
        expr: clusterconsensus_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of member {{ $labels.member }} of cluster {{ $labels.cluster }} is full."
      - alert: DiskDamaged
        expr: clusterconsensus_disk_damage > 0
        labels: {severity: warning}
        annotations:
          summary: "Damage was found on the disk of member {{ $labels.member }} of cluster {{ $labels.cluster }} since its start."
      - alert: OutOfFiles
        expr: clusterconsensus_disk_out_of_files == 1
        labels: {severity: critical}
        annotations:
          summary: "The process of member {{ $labels.member }} of cluster {{ $labels.cluster }} has too many open files: raise its limit."
      - alert: DataLostOrDiverged
        expr: clusterconsensus_server_recovering == 1 or clusterconsensus_server_diverged == 1
        labels: {severity: critical}
        annotations:
          summary: "Member {{ $labels.member }} of cluster {{ $labels.cluster }} has lost acknowledged data and has no vote, or its state differs from the others'."
      - alert: SnapshotsFail
        expr: clusterconsensus_disk_snapshot_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Member {{ $labels.member }} of cluster {{ $labels.cluster }} cannot take snapshots, and its log grows."
      - alert: StoreNearQuota
        expr: clusterconsensus_store_quota_used_percent > 80
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The store on member {{ $labels.member }} of cluster {{ $labels.cluster }} uses {{ $value }} % of its quota."
      - alert: CertificateEnds
        expr: clusterconsensus_network_certificate_seconds < 604800
        labels: {severity: warning}
        annotations:
          summary: "The certificate of member {{ $labels.member }} of cluster {{ $labels.cluster }} is good for {{ $value | humanizeDuration }}."
      - alert: TwoMasters
        expr: sum by (cluster) (clusterconsensus_server_is_leader) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} masters lead clusters of the name {{ $labels.cluster }}: these are several clusters."
      - alert: MemberStopped
        expr: clusterconsensus_server_running == 0 or clusterconsensus_server_follower_silent_seconds > 10
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Member {{ or $labels.follower $labels.member }} of cluster {{ $labels.cluster }} has stopped, or is cut off; its last log record says why."
