# Prometheus alerting rules. docs/operations/monitor.md explains how to respond to each alert.
# Use one scrape job per cluster, or one per cluster and `namespace`. The `shard` label exists only in sharded clusters.
groups:
  - name: pontoon
    rules:
      - alert: PontoonNoLeader
        expr: >-
          (max by (namespace, job, shard) (pontoon_has_leader)
          or on (namespace, job) 0 * max by (namespace, job) (up{job=~".*pontoon.*"})) == 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} has no leader: requests are failing"
      - alert: PontoonNoQuorum
        expr: max by (namespace, job, shard) (pontoon_has_quorum) == 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} has no quorum: writes are failing"
      - alert: PontoonCommitStalled
        # Unlike `changes`, an offset also works with one sample per minute.
        expr: >-
          max by (namespace, job, shard) (pontoon_raft_commit_index)
          == max by (namespace, job, shard) (pontoon_raft_commit_index offset 1m)
          and max by (namespace, job, shard) (pontoon_raft_leader * (pontoon_raft_last_index - pontoon_raft_commit_index)) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "the leader of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} has pending writes but isn't committing them"
      - alert: PontoonHealthUnknown
        # Only the leader reports health. Without its metrics, the server and link alerts can't fire.
        expr: max by (namespace, job, shard) (pontoon_has_leader) == 1 unless max by (namespace, job, shard) (pontoon_healthy)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "health metrics from the leader of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} are missing"
      - alert: PontoonMetricsMissing
        expr: up{job=~".*pontoon.*"} == 0 or absent(pontoon_has_leader)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "no metrics from {{ with $labels.instance }}{{ . }}{{ else }}any Pontoon server{{ end }}"
      - alert: PontoonClusterGone
        # Without pods, a cluster has no targets, and another cluster's metrics would satisfy the rules above.
        # Servers that are still scraped under another job name don't count.
        expr: >-
          max by (namespace, job) (max_over_time(pontoon_has_leader[1h]))
          unless max by (namespace, job) (max_over_time(pontoon_has_leader[1h]) and on (namespace, instance) up)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} has no servers left to scrape"
      - alert: PontoonShardDown
        # A shard whose servers are all down has no metrics, so its slots are missing from the sum.
        expr: 16384 - sum by (namespace, job) (max by (namespace, job, shard) (pontoon_shard_slots)) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "a shard of {{ $labels.job }} is down: requests for {{ $value }} slots are failing"
      - alert: PontoonSplitHangs
        expr: max by (namespace, job, shard) (pontoon_split{phase="cut"}) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "a stuck split is blocking writes to {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }}"
      - alert: PontoonNoFailureSurvived
        expr: max by (namespace, job, shard) (pontoon_failures_survived) < 1 and max by (namespace, job, shard) (pontoon_members{role="voter"}) > 2
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} will lose quorum if one more server fails"
      - alert: PontoonNotHealthy
        expr: max by (namespace, job, shard) (pontoon_healthy) == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} isn't healthy: run pontoon doctor"
      - alert: PontoonMemberFaulty
        expr: max by (namespace, job, shard, member) (pontoon_member_up) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "server {{ $labels.member }} of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} is down or faulty"
      - alert: PontoonLinkBroken
        expr: max by (namespace, job, shard, from, to) (pontoon_link_broken) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "server {{ $labels.from }} of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} can't reach server {{ $labels.to }}"
      - alert: PontoonMemberSlow
        expr: max by (namespace, job, shard, member, part) (pontoon_member_slow) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "the {{ $labels.part }} of server {{ $labels.member }} of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} is several times slower than on the other servers"
      - alert: PontoonWritesSlow
        expr: >-
          histogram_quantile(0.99, sum by (namespace, job, shard, le) (rate(pontoon_request_seconds_bucket{kind="write"}[5m]))) > 0.25
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "p99 write latency of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} is {{ $value | humanizeDuration }}"
      - alert: PontoonErrors
        expr: >-
          sum by (namespace, job, shard) (rate(pontoon_errors_total{kind=~"UNKNOWN|NOREPLICAS|NOTREADY|TRYAGAIN|READONLY|DISKFULL|DISKFULLSCRIPT"}[5m]))
          / sum by (namespace, job, shard) (rate(pontoon_requests_total[5m])) > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} are failing with server errors"
      - alert: PontoonDiskFilling
        # A prediction needs an hour of samples: a new server fills its disk quickly at first.
        expr: >-
          pontoon_disk_free_bytes / pontoon_disk_size_bytes < 0.2
          or predict_linear(pontoon_disk_free_bytes[6h], 3 * 24 * 3600) < 0 and pontoon_disk_free_bytes offset 1h
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the disk on {{ $labels.instance }} is 80% full, or will be full within 3 days"
      - alert: PontoonDatabaseFilling
        # A database that evicts normally stays at its limit.
        expr: >-
          max by (namespace, job, shard, database)
          (pontoon_database_bytes / ignoring (eviction) pontoon_database_limit_bytes{eviction="noeviction"}) > 0.8
          or max by (namespace, job, shard, database) (pontoon_database_bytes / ignoring (eviction) pontoon_database_limit_bytes{eviction="volatile"}) > 1.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "database {{ $labels.database }} of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} is at {{ $value | humanizePercentage }} of its size limit"
      - alert: PontoonDatabaseFull
        # A busy queue keeps dipping below its limit.
        expr: max by (namespace, job, shard, database) (max_over_time(pontoon_database_full[1m])) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "database {{ $labels.database }} of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} is full: writes are failing"
      - alert: PontoonKeyCorrupt
        expr: max by (namespace, job, shard) (pontoon_corrupt_keys) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} has {{ $value }} corrupt keys"
      - alert: PontoonDiverged
        expr: max by (namespace, job, shard) (pontoon_diverged_members) > 0
        labels: { severity: critical }
        annotations:
          summary: "the servers of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} hold different data"
      - alert: PontoonUnchecked
        expr: min by (namespace, job, shard) (pontoon_consistency_on_schedule) == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "the consistency check of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} is overdue or turned off"
      - alert: PontoonOverLimit
        # Job queues retry a refused request forever, and often log nothing.
        expr: sum by (namespace, job, shard, setting) (increase(pontoon_limit_refusals_total[15m])) >= 3
        labels: { severity: warning }
        annotations:
          summary: "requests to {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} keep exceeding {{ $labels.setting }}"
          description: "Raise it with `pontoon config {{ $labels.setting }} VALUE`. `pontoon doctor` suggests a value."
      - alert: PontoonBackupOld
        # The timestamp is 0 if there has never been a backup.
        expr: time() - max by (namespace, job, shard) (pontoon_backup_success_timestamp_seconds) > 26 * 3600
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the last backup of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} is older than 26 hours"
      - alert: PontoonArchiveLate
        # Use the minimum, because a partitioned server doesn't see the archiver's progress.
        expr: min by (namespace, job, shard) (pontoon_archive_lag_seconds) > 60
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "the archive of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} is {{ $value | humanizeDuration }} behind"
      - alert: PontoonArchiveGap
        expr: time() - max by (namespace, job, shard) (pontoon_archive_gap_timestamp_seconds) < 24 * 3600
        labels: { severity: warning }
        annotations:
          summary: "the archive of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} has a gap or a corrupt object: some points in time may not be restorable"
      - alert: PontoonRetentionFailing
        # The archiver tries again at least every ten minutes.
        expr: max by (namespace, job, shard) (pontoon_archive_retention_failing) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "the archiver of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} can't delete expired objects"
      - alert: PontoonStandbyLate
        # The lag is absent while it's unknown.
        expr: >-
          max by (namespace, job, shard, member) (pontoon_standby_up)
          unless max by (namespace, job, shard, member) (pontoon_standby_up == 1 and pontoon_standby_lag_seconds <= 5)
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "standby {{ $labels.member }} of {{ $labels.job }}{{ with $labels.shard }} shard {{ . }}{{ end }} is down or lagging"
      - alert: PontoonCertificateExpires
        expr: pontoon_certificate_expiry_timestamp_seconds - time() < 14 * 24 * 3600
        labels: { severity: warning }
        annotations:
          summary: "the TLS certificate on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
      - alert: PontoonClientCertificateExpires
        expr: min by (namespace, job, client) (pontoon_client_certificate_expiry_timestamp_seconds) - time() < 14 * 24 * 3600
        labels: { severity: warning }
        annotations:
          summary: "the TLS certificate of the client at {{ $labels.client }} expires in {{ $value | humanizeDuration }}"
      - alert: PontoonClockWrong
        expr: abs(pontoon_cluster_clock_ahead_seconds) > 10
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the clock on {{ $labels.instance }} differs from the cluster clock by {{ $value | humanizeDuration }}"
      - alert: PontoonServerRestarts
        expr: changes(process_start_time_seconds{job=~".*pontoon.*"}[1h]) > 2
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in the last hour"
