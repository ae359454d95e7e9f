# Alerts for Prometheus. docs/operations/monitor.md says what to do for each.
# Each job of the scrape configuration must be one cluster. The label `shard` exists only if it has several.
groups:
  - name: pontoon
    rules:
      - alert: PontoonNoLeader
        expr: (max by (job, shard) (pontoon_has_leader) or on (job) 0 * max by (job) (up{job=~".*pontoon.*"})) == 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} has no leader: requests fail"
      - alert: PontoonNoQuorum
        expr: max by (job, shard) (pontoon_has_quorum) == 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "the writes of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} reach no majority"
      - alert: PontoonCommitStalled
        expr: >-
          max by (job, shard) (changes(pontoon_raft_commit_index[1m])) == 0
          and max by (job, shard) (pontoon_raft_leader * (pontoon_raft_last_index - pontoon_raft_commit_index)) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "the leader of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} has writes, but commits none"
      - alert: PontoonHealthUnknown
        # Only the leader has the verdict. Without its metrics, the alerts about servers and links are blind.
        expr: max by (job, shard) (pontoon_has_leader) == 1 unless max by (job, shard) (pontoon_healthy)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "no leader of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} reports its health"
      - alert: PontoonMetricsMissing
        expr: up{job=~".*pontoon.*"} == 0 or absent(pontoon_has_leader)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "there are no metrics of {{ with $labels.instance }}{{ . }}{{ else }}any Pontoon server{{ end }}"
      - alert: PontoonShardDown
        # A shard whose servers are all down has no metrics, so its slots are missing from the sum.
        expr: 16384 - sum by (job) (max by (job, shard) (pontoon_shard_slots)) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "no server of {{ $labels.job }} answers for {{ $value }} slots: their requests fail"
      - alert: PontoonSplitHangs
        expr: max by (job, shard) (pontoon_split{phase="cut"}) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "a split holds the writes of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }}"
      - alert: PontoonNoFailureSurvived
        expr: max by (job, shard) (pontoon_failures_survived) < 1 and max by (job, shard) (pontoon_members{role="voter"}) > 2
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} stops if one more server fails"
      - alert: PontoonNotHealthy
        expr: max by (job, shard) (pontoon_healthy) == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} isn't healthy: run pontoon doctor"
      - alert: PontoonMemberFaulty
        expr: max by (job, shard, member) (pontoon_member_up) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "server {{ $labels.member }} of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} doesn't work"
      - alert: PontoonLinkBroken
        expr: max by (job, shard, from, to) (pontoon_link_broken) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "server {{ $labels.from }} of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} can't reach server {{ $labels.to }}"
      - alert: PontoonMemberSlow
        expr: max by (job, shard, member, part) (pontoon_member_slow) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "the {{ $labels.part }} of server {{ $labels.member }} of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} is several times slower than that of the others"
      - alert: PontoonWritesSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, shard, le) (rate(pontoon_request_seconds_bucket{kind="write"}[5m]))) > 0.25
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "1% of the writes of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} take over {{ $value | humanizeDuration }}"
      - alert: PontoonErrors
        expr: >-
          sum by (job, shard) (rate(pontoon_errors_total{kind=~"UNKNOWN|NOREPLICAS|TRYAGAIN|READONLY|DISKFULL|DISKFULLSCRIPT"}[5m]))
          / sum by (job, shard) (rate(pontoon_requests_total[5m])) > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} fail because of the servers"
      - alert: PontoonDiskFilling
        # A prediction needs an hour of samples: a new server fills its disk quickly at first.
        expr: >-
          pontoon_disk_free_bytes / pontoon_disk_size_bytes < 0.2
          or predict_linear(pontoon_disk_free_bytes[6h], 3 * 24 * 3600) < 0 and pontoon_disk_free_bytes offset 1h
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the disk of {{ $labels.instance }} is 80% full, or will be full within 3 days"
      - alert: PontoonKeyCorrupt
        expr: max by (job, shard) (pontoon_corrupt_keys) > 0
        labels: { severity: critical }
        annotations:
          summary: "commands on {{ $value }} corrupt keys of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} fail"
      - alert: PontoonOverLimit
        # Job queues retry a refused request forever, and often log nothing.
        expr: sum by (job, shard, setting) (increase(pontoon_limit_refusals_total[15m])) >= 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.setting }} keeps refusing requests of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }}"
          description: "Raise it with `pontoon config {{ $labels.setting }} VALUE`. `pontoon doctor` suggests a value."
      - alert: PontoonBackupOld
        # Without any backup, the time is 0.
        expr: time() - max by (job, shard) (pontoon_backup_success_timestamp_seconds) > 26 * 3600
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the last backup of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} is older than 26 hours"
      - alert: PontoonArchiveLate
        # A server that is cut off doesn't hear of the archiver's progress.
        expr: min by (job, shard) (pontoon_archive_lag_seconds) > 60
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "the archive of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} lacks the writes of the last {{ $value | humanizeDuration }}"
      - alert: PontoonArchiveGap
        expr: time() - max by (job, shard) (pontoon_archive_gap_timestamp_seconds) < 24 * 3600
        labels: { severity: warning }
        annotations:
          summary: "the archive of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} has a gap or a corrupt object: some moments may be lost"
      - alert: PontoonCertificateExpires
        expr: pontoon_certificate_expiry_timestamp_seconds - time() < 14 * 24 * 3600
        labels: { severity: warning }
        annotations:
          summary: "clients refuse the TLS certificate of {{ $labels.instance }} in {{ $value | humanizeDuration }}"
      - alert: PontoonClockWrong
        expr: abs(pontoon_cluster_clock_ahead_seconds) > 10
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the clock of {{ $labels.instance }} differs from that of its cluster by {{ $value | humanizeDuration }}"
      - alert: PontoonServerRestarts
        expr: changes(process_start_time_seconds{job=~".*pontoon.*"}[1h]) > 2
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has started {{ $value }} times in an hour"
