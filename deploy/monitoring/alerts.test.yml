# promtool test rules deploy/monitoring/alerts.test.yml
rule_files: [alerts.yml]

tests:
  - name: a healthy upgrade and a change of the leader raise nothing
    interval: 1m
    input_series:
      - {series: 'up{job="kctl", instance="a"}', values: 1x10 0x2 1x20}
      - {series: 'up{job="kctl", instance="b"}', values: 1x34}
      - {series: 'kctl_raft_leader{job="kctl", instance="a"}', values: 1x10 stale _x2 0x20}
      - {series: 'kctl_raft_leader{job="kctl", instance="b"}', values: 0x11 1x22}
      - {series: 'kctl_raft_term{job="kctl", instance="b"}', values: 1x11 2x22}
      - {series: 'kctl_members{job="kctl", instance="b", state="unreachable"}', values: _x12 1 1 stale}
      - {series: 'kctl_plugin_nodes{job="kctl", instance="b", group="eu", plugin="p", version="1"}', values: 3x34}
      - {series: 'kctl_plugin_nodes_enabled{job="kctl", instance="b", group="eu", plugin="p", version="1"}', values: 2x11 0 2x21}
      - {series: 'kctl_plugin_nodes_enabled{job="kctl", instance="b", group="eu", plugin="p", version="2"}', values: 1x11 0 1x21}
      # A restart resets counters. An abort is no failure, and a warning no problem.
      - {series: 'kctl_rollbacks_total{job="kctl", instance="a", kind="upgrade", cause="failure"}', values: 4x10 stale _x2 0x20}
      - {series: 'kctl_rollbacks_total{job="kctl", instance="b", kind="upgrade", cause="abort"}', values: 0x20 1x13}
      - {series: 'kctl_plugin_errors_total{job="kctl", instance="a", group="eu", plugin="p"}', values: 9x10 stale _x2 0x20}
      - {series: 'kctl_problems{job="kctl", instance="b", severity="warning", code="NODE_LOST"}', values: 5x34}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 34m, exp_samples: []}

  - name: without a leader only that is reported
    interval: 1m
    input_series:
      - {series: 'up{job="kctl", instance="a"}', values: 1x30}
      - {series: 'up{job="kctl", instance="b"}', values: 0x30}
      - {series: 'up{job="kctl", instance="c"}', values: 0x30}
      - {series: 'kctl_raft_leader{job="kctl", instance="a"}', values: 0x30}
      - {series: 'kctl_problems{job="kctl", instance="a", severity="error", code="NO_LEADER"}', values: 1x30}
      - {series: 'kctl_plugin_nodes{job="kctl", instance="a", group="eu", plugin="p", version="1"}', values: 3x30}
      - {series: 'kctl_plugin_nodes_enabled{job="kctl", instance="a", group="eu", plugin="p", version="1"}', values: 0x30}
      # The leader of another cluster does not hide it.
      - {series: 'kctl_raft_leader{job="kctl-staging", instance="x"}', values: 1x30}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="KctlNoLeader", job="kctl"}', value: 1}]

  - name: three members that report the same raise each alert once
    interval: 1m
    input_series:
      - {series: 'kctl_raft_leader{job="kctl", instance="a"}', values: 1x30}
      - {series: 'kctl_raft_leader{job="kctl", instance="b"}', values: 0x30}
      - {series: 'kctl_raft_leader{job="kctl", instance="c"}', values: 0x30}
      - {series: 'kctl_problems{job="kctl", instance="a", severity="error", code="NODE_LOST"}', values: 2x30}
      - {series: 'kctl_problems{job="kctl", instance="b", severity="error", code="NODE_LOST"}', values: 2x30}
      - {series: 'kctl_problems{job="kctl", instance="c", severity="error", code="NODE_LOST"}', values: 2x30}
      - {series: 'kctl_plugin_nodes{job="kctl", instance="a", group="eu", plugin="p", version="1"}', values: 3x30}
      - {series: 'kctl_plugin_nodes{job="kctl", instance="b", group="eu", plugin="p", version="1"}', values: 3x30}
      - {series: 'kctl_plugin_nodes_enabled{job="kctl", instance="a", group="eu", plugin="p", version="1"}', values: 2x30}
      - {series: 'kctl_plugin_nodes_enabled{job="kctl", instance="b", group="eu", plugin="p", version="1"}', values: 2x30}
      - {series: 'kctl_rollbacks_total{job="kctl", instance="a", kind="upgrade", cause="failure"}', values: 0x20 1x9}
      - {series: 'kctl_rollbacks_total{job="kctl", instance="b", kind="upgrade", cause="failure"}', values: 7x20 8x9}
      - {series: 'kctl_plugin_errors_total{job="kctl", instance="a", group="eu", plugin="p"}', values: 0+10x30}
      - {series: 'kctl_plugin_errors_total{job="kctl", instance="b", group="eu", plugin="p"}', values: 0+10x30}
    alert_rule_test:
      - alertname: KctlProblem
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: kctl, code: NODE_LOST, severity: warning}
            exp_annotations: {summary: kctl reports NODE_LOST 2 time(s)., action: kctl status; kctl explain NODE_LOST}
      - alertname: KctlPluginMissing
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: kctl, group: eu, plugin: p, severity: critical}
            exp_annotations: {summary: "Nodes of group eu that have not proven that they run p: 1.", action: kctl status}
      - alertname: KctlPluginErrors
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: kctl, group: eu, plugin: p, severity: warning}
            exp_annotations: {summary: p throws errors in group eu., action: kctl status}
      - alertname: KctlOperationFailed
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: kctl, kind: upgrade, severity: warning}
            exp_annotations: {summary: "An operation (upgrade) failed, and kctl began to roll it back.", action: kctl operation list}

  - name: harm to clients has alerts of its own
    interval: 1m
    input_series:
      - {series: 'up{job="kctl", instance="a"}', values: 1x10}
      - {series: 'kctl_raft_leader{job="kctl", instance="a"}', values: 1x10}
      - {series: 'kctl_problems{job="kctl", instance="a", severity="error", code="WORKERS_CRASH"}', values: 1x10}
      - {series: 'kctl_problems{job="kctl", instance="a", severity="error", code="REQUESTS_SLOW"}', values: 3x10}
      - {series: 'kctl_problems{job="kctl", instance="a", severity="warning", code="MEMORY_GROWS"}', values: 2x10}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="KctlClientsHarmed"}', value: 2}
          - {labels: '{alertname="KctlMemoryGrows"}', value: 1}

  - name: an install that bakes raises nothing until it stalls
    interval: 1m
    input_series:
      - {series: 'up{job="kctl", instance="a"}', values: 1x60}
      - {series: 'kctl_raft_leader{job="kctl", instance="a"}', values: 1x60}
      - {series: 'kctl_plugin_nodes{job="kctl", instance="a", group="eu", plugin="p", version="1"}', values: 3x60}
      - {series: 'kctl_plugin_nodes_enabled{job="kctl", instance="a", group="eu", plugin="p", version="1"}', values: 1x60}
      - {series: 'kctl_operation_stalled_seconds{job="kctl", instance="a", operation="7", group="eu", plugin="p"}', values: 0x29 0+60x30}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 45m, exp_samples: []}
    alert_rule_test:
      - alertname: KctlOperationStalled
        eval_time: 50m
        exp_alerts:
          - exp_labels: {job: kctl, operation: "7", group: eu, plugin: p, severity: warning}
            exp_annotations: {summary: The operation on p has made no progress for 20m 0s., action: kctl operation status 7}

  - name: problems of the control plane
    interval: 1m
    input_series:
      - {series: 'up{job="kctl", instance="a"}', values: 1x20}
      - {series: 'up{job="kctl-staging", instance="x"}', values: 0x20}
      - {series: 'kctl_raft_leader{job="kctl", instance="a"}', values: 1x20}
      - {series: 'kctl_raft_term{job="kctl", instance="a"}', values: 1+1x20}
      - {series: 'kctl_members{job="kctl", instance="a", state="unreachable"}', values: 1x20}
      - {series: 'kctl_problems{job="kctl", instance="a", severity="warning", code="TOKEN_EXPIRING"}', values: 1x20}
      - {series: 'kctl_webhook_events_total{job="kctl", instance="a", outcome="dropped"}', values: 0x9 1x10}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="KctlMetricsMissing", job="kctl-staging"}', value: 1}
          - {labels: '{alertname="KctlMemberDown", job="kctl"}', value: 1}
          - {labels: '{alertname="KctlFrequentElections", job="kctl"}', value: 1}
          - {labels: '{alertname="KctlCredentialsExpiring", job="kctl"}', value: 1}
          - {labels: '{alertname="KctlWebhookFailing", job="kctl"}', value: 1}

  - name: a low disk is named with its machine and free space
    interval: 1m
    input_series:
      - {series: 'kctl_raft_leader{job="kctl", instance="a"}', values: 1x10}
      - {series: 'kctl_disk_free_bytes{job="kctl", instance="a", kind="member", machine="2", directory="/data"}', values: 104857600x10}
      - {series: 'kctl_disk_size_bytes{job="kctl", instance="a", kind="member", machine="2", directory="/data"}', values: 2147483648x10}
      - {series: 'kctl_disk_free_bytes{job="kctl", instance="a", kind="node", machine="n", directory="/big"}', values: 50000000000x10}
      - {series: 'kctl_disk_size_bytes{job="kctl", instance="a", kind="node", machine="n", directory="/big"}', values: 900000000000x10}
    alert_rule_test:
      - alertname: KctlDiskLow
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: kctl, kind: member, machine: "2", directory: /data}
            exp_annotations: {summary: /data on member 2 has 100MiB free., action: kctl status}

  - name: a missing scrape job is reported
    interval: 1m
    input_series:
      - {series: 'up{job="other", instance="a"}', values: 1x10}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="KctlMetricsMissing"}', value: 1}]
