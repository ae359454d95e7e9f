# Tests for the health and limit alerts: promtool test rules testing/system/alerts.yaml
rule_files: [../../packaging/alerts.yaml]
evaluation_interval: 10s
tests:
  - name: an idle cluster
    interval: 10s
    input_series:
      - { series: 'up{job="pontoon"}', values: 1x120 }
      - { series: 'pontoon_has_leader{job="pontoon"}', values: 1x120 }
      - { series: 'pontoon_raft_leader{job="pontoon"}', values: 1x120 }
      - { series: 'pontoon_healthy{job="pontoon"}', values: 1x120 }
      - { series: 'pontoon_has_quorum{job="pontoon"}', values: 1x120 }
      - { series: 'pontoon_raft_last_index{job="pontoon"}', values: 9x120 }
      - { series: 'pontoon_raft_commit_index{job="pontoon"}', values: 9x120 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  - name: a busy cluster
    interval: 10s
    input_series:
      - { series: 'up{job="pontoon"}', values: 1x120 }
      - { series: 'pontoon_has_leader{job="pontoon"}', values: 1x120 }
      - { series: 'pontoon_raft_leader{job="pontoon"}', values: 1x120 }
      - { series: 'pontoon_healthy{job="pontoon"}', values: 1x120 }
      - { series: 'pontoon_has_quorum{job="pontoon"}', values: 1x120 }
      - { series: 'pontoon_raft_last_index{job="pontoon"}', values: 9+5x120 }
      - { series: 'pontoon_raft_commit_index{job="pontoon"}', values: 7+5x120 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  - name: a leader that can't replicate
    interval: 10s
    input_series:
      - { series: 'up{job="pontoon"}', values: 1x120 }
      - { series: 'pontoon_has_leader{job="pontoon"}', values: 1x120 }
      - { series: 'pontoon_raft_leader{job="pontoon"}', values: 1x120 }
      - { series: 'pontoon_healthy{job="pontoon"}', values: 0x120 }
      - { series: 'pontoon_has_quorum{job="pontoon"}', values: 0x120 }
      - { series: 'pontoon_raft_last_index{job="pontoon"}', values: 9x120 }
      - { series: 'pontoon_raft_commit_index{job="pontoon"}', values: 7x120 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="PontoonNoQuorum"}', value: 1 }
          - { labels: '{alertname="PontoonCommitStalled"}', value: 1 }
          - { labels: '{alertname="PontoonNotHealthy"}', value: 1 }
  - name: a degraded follower
    interval: 10s
    input_series:
      - { series: 'up{job="pontoon"}', values: 1x120 }
      - { series: 'pontoon_has_leader{job="pontoon"}', values: 1x120 }
      - { series: 'pontoon_raft_leader{job="pontoon"}', values: 1x120 }
      - { series: 'pontoon_healthy{job="pontoon"}', values: 0x120 }
      - { series: 'pontoon_member_up{job="pontoon",member="3"}', values: 0x120 }
      - { series: 'pontoon_member_slow{job="pontoon",member="3",part="log"}', values: 1x120 }
      - { series: 'pontoon_link_broken{job="pontoon",from="2",to="3"}', values: 1x120 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="PontoonNotHealthy"}', value: 1 }
          - { labels: '{alertname="PontoonMemberFaulty"}', value: 1 }
          - { labels: '{alertname="PontoonMemberSlow"}', value: 1 }
          - { labels: '{alertname="PontoonLinkBroken"}', value: 1 }
  - name: only a follower is scraped
    interval: 10s
    input_series:
      - { series: 'up{job="pontoon"}', values: 1x120 }
      - { series: 'pontoon_has_leader{job="pontoon"}', values: 1x120 }
      - { series: 'up{job="pontoon",instance="leader"}', values: 0x120 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="PontoonHealthUnknown"}', value: 1 }
          - { labels: '{alertname="PontoonMetricsMissing"}', value: 1 }
  - name: nothing is scraped
    interval: 10s
    input_series: []
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="PontoonMetricsMissing"}', value: 1 }
  - name: standbys that are current, late, down and new
    interval: 1m
    input_series:
      - { series: 'pontoon_standby_up{job="pontoon",member="4"}', values: 1x10 }
      - { series: 'pontoon_standby_lag_seconds{job="pontoon",member="4"}', values: 0x10 }
      - { series: 'pontoon_standby_up{job="pontoon",member="5"}', values: 1x10 }
      - { series: 'pontoon_standby_lag_seconds{job="pontoon",member="5"}', values: 9x10 }
      - { series: 'pontoon_standby_up{job="pontoon",member="6"}', values: 0x10 }
      - { series: 'pontoon_standby_lag_seconds{job="pontoon",member="6"}', values: 0x10 }
      - { series: 'pontoon_standby_up{job="pontoon",member="7"}', values: 1x10 }
    promql_expr_test:
      - expr: count by (member) (ALERTS{alertname="PontoonStandbyLate",alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{member="5"}', value: 1 }
          - { labels: '{member="6"}', value: 1 }
          - { labels: '{member="7"}', value: 1 }
  - name: one limit refuses a request every minute, and another only once
    interval: 1m
    input_series:
      - { series: 'pontoon_limit_refusals_total{job="pontoon",setting="write-steps-max"}', values: 0+1x20 20x20 }
      - { series: 'pontoon_limit_refusals_total{job="pontoon",setting="key-bytes-max"}', values: 0x10 1x30 }
    alert_rule_test:
      - alertname: PontoonOverLimit
        eval_time: 20m
        exp_alerts:
          - exp_labels: { job: pontoon, setting: write-steps-max, severity: warning }
            exp_annotations:
              summary: requests to pontoon keep exceeding write-steps-max
              description: Raise it with `pontoon config write-steps-max VALUE`. `pontoon doctor` suggests a value.
      - alertname: PontoonOverLimit
        eval_time: 40m
  - name: a filling queue, a cache at its limit, and a volatile database without TTLs
    interval: 10s
    input_series:
      - { series: 'pontoon_database_bytes{job="pontoon",database="0"}', values: 90x120 }
      - { series: 'pontoon_database_limit_bytes{job="pontoon",database="0",eviction="noeviction"}', values: 100x120 }
      - { series: 'pontoon_database_full{job="pontoon",database="0"}', values: 0x120 }
      - { series: 'pontoon_database_bytes{job="pontoon",database="1"}', values: 101x120 }
      - { series: 'pontoon_database_limit_bytes{job="pontoon",database="1",eviction="allkeys"}', values: 100x120 }
      - { series: 'pontoon_database_full{job="pontoon",database="1"}', values: 0x120 }
      - { series: 'pontoon_database_bytes{job="pontoon",database="2"}', values: 125x120 }
      - { series: 'pontoon_database_limit_bytes{job="pontoon",database="2",eviction="volatile"}', values: 100x120 }
      - { series: 'pontoon_database_full{job="pontoon",database="2"}', values: 1x120 }
      - { series: 'pontoon_database_bytes{job="pontoon",database="3"}', values: 101x120 }
      - { series: 'pontoon_database_limit_bytes{job="pontoon",database="3",eviction="volatile"}', values: 100x120 }
      - { series: 'pontoon_database_full{job="pontoon",database="3"}', values: 0x120 }
    promql_expr_test:
      - expr: count by (alertname, database) (ALERTS{alertstate="firing",database!=""})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="PontoonDatabaseFilling",database="0"}', value: 1 }
          - { labels: '{alertname="PontoonDatabaseFilling",database="2"}', value: 1 }
          - { labels: '{alertname="PontoonDatabaseFull",database="2"}', value: 1 }
  - name: a mismatch that only one server has applied yet
    interval: 10s
    input_series:
      - { series: 'pontoon_diverged_members{job="pontoon",instance="1"}', values: 1x6 }
      - { series: 'pontoon_diverged_members{job="pontoon",instance="2"}', values: 0x6 }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing",alertname="PontoonDiverged"})
        eval_time: 1m
        exp_samples:
          - { labels: "{}", value: 1 }
  - name: a consistency check that stays off
    interval: 1m
    input_series:
      - { series: 'pontoon_consistency_on_schedule{job="pontoon",instance="1"}', values: 1x20 0x20 }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing",alertname="PontoonUnchecked"})
        eval_time: 30m
        exp_samples: []
      - expr: count(ALERTS{alertstate="firing",alertname="PontoonUnchecked"})
        eval_time: 40m
        exp_samples:
          - { labels: "{}", value: 1 }
  - name: retention that fails once, and then for good
    interval: 1m
    input_series:
      - { series: 'pontoon_archive_retention_failing{job="pontoon",instance="1"}', values: 0x10 1x10 0x10 1x40 }
      - { series: 'pontoon_archive_retention_failing{job="pontoon",instance="2"}', values: 0x75 }
    alert_rule_test:
      - { alertname: PontoonRetentionFailing, eval_time: 21m }
      - alertname: PontoonRetentionFailing
        eval_time: 70m
        exp_alerts:
          - exp_labels: { job: pontoon, severity: warning }
            exp_annotations: { summary: "the archiver of pontoon can't delete expired objects" }
  - name: a healthy cluster, and others with its job name that have no leader, are down, or have lost their pods
    interval: 10s
    input_series:
      - { series: 'pontoon_has_leader{job="pontoon",namespace="healthy"}', values: 1x120 }
      - { series: 'pontoon_healthy{job="pontoon",namespace="healthy"}', values: 1x120 }
      - { series: 'up{job="pontoon",namespace="healthy"}', values: 1x120 }
      - { series: 'pontoon_has_leader{job="pontoon",namespace="leaderless"}', values: 0x120 }
      - { series: 'up{job="pontoon",namespace="leaderless"}', values: 1x120 }
      - { series: 'pontoon_has_leader{job="pontoon",namespace="down"}', values: 1 stale }
      - { series: 'up{job="pontoon",namespace="down"}', values: 1 0x120 }
      - { series: 'pontoon_has_leader{job="pontoon",namespace="gone"}', values: 1 stale }
      - { series: 'pontoon_has_leader{job="pontoon",namespace="renamed"}', values: 1 stale }
      - { series: 'up{job="orders",namespace="renamed"}', values: 1x120 }
    promql_expr_test:
      - expr: count by (alertname, namespace) (ALERTS{alertstate="firing",severity="critical"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="PontoonNoLeader",namespace="leaderless"}', value: 1 }
          - { labels: '{alertname="PontoonNoLeader",namespace="down"}', value: 1 }
          - { labels: '{alertname="PontoonClusterGone",namespace="gone"}', value: 1 }
  - name: a busy cluster that is scraped once a minute
    interval: 1m
    input_series:
      - { series: 'pontoon_raft_leader{job="pontoon"}', values: 1x20 }
      - { series: 'pontoon_raft_last_index{job="pontoon"}', values: 9+5x20 }
      - { series: 'pontoon_raft_commit_index{job="pontoon"}', values: 7+5x20 }
    promql_expr_test:
      - expr: count(max_over_time(ALERTS{alertname="PontoonCommitStalled",alertstate="firing"}[20m]))
        eval_time: 20m
        exp_samples: []
