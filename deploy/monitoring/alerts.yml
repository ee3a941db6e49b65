# Alert rules for Prometheus; see docs/tasks/monitor.md. Scrape every member, in one job for each cluster, with a name that
# starts with "kctl".
#
# Every member reports the whole cluster. Gauges are read from the leader, because a member without one knows nothing
# about nodes. Counters are read from the member that counted most, because one that restarted missed some events.
groups:
  - name: kctl-control-plane
    rules:
      - alert: KctlMetricsMissing
        expr: max by (job) (up{job=~"kctl.*"}) == 0 or absent(up{job=~"kctl.*"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot scrape any member of kctl.
          action: Check the members, and whether the token of the scrape has expired.

      - alert: KctlNoLeader
        expr: max by (job) (kctl_raft_leader) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: kctl has no leader and cannot change plugins. Kong keeps serving.
          action: kctl cluster status

      - alert: KctlMemberDown
        expr: max by (job) (kctl_members{state="unreachable"} and on (job, instance) kctl_raft_leader == 1) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The leader cannot reach {{ $value }} member(s)."
          action: kctl cluster status

      - alert: KctlFrequentElections
        expr: max by (job) (changes(kctl_raft_term[30m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "kctl had {{ $value }} elections in 30 minutes."
          action: Check the members' disks and the network between them.

      - alert: KctlCredentialsExpiring
        expr: >-
          max by (job, code) (
            kctl_problems{code=~".*_EXPIRING|RENEWAL_FAILED"} and on (job, instance) kctl_raft_leader == 1
          ) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A certificate or token will expire: {{ $labels.code }}."
          action: kctl status

      # Each member counts only the events that it posted itself.
      - alert: KctlWebhookFailing
        expr: sum by (job) (increase(kctl_webhook_events_total{outcome="dropped"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: The webhook missed events in the last hour.
          action: Search the members' logs for "webhook".

  - name: kctl-plugins
    rules:
      - alert: KctlProblem
        expr: >-
          max by (job, code) (
            kctl_problems{severity="error", code!~"PLUGIN_THROWS|WORKERS_CRASH|ERRORS_ROSE|REJECTIONS_ROSE|DENIALS_VANISHED|REQUESTS_SLOW"}
            and on (job, instance) kctl_raft_leader == 1
          ) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "kctl reports {{ $labels.code }} {{ $value }} time(s)."
          action: "kctl status; kctl explain {{ $labels.code }}"

      - alert: KctlClientsHarmed
        expr: >-
          max by (job, code) (
            kctl_problems{code=~"WORKERS_CRASH|ERRORS_ROSE|REJECTIONS_ROSE|DENIALS_VANISHED|REQUESTS_SLOW"} and on (job, instance) kctl_raft_leader == 1
          ) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Nodes whose clients are served worse ({{ $labels.code }}): {{ $value }}."
          action: kctl status

      - alert: KctlMemoryGrows
        expr: max by (job) (kctl_problems{code="MEMORY_GROWS"} and on (job, instance) kctl_raft_leader == 1) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Nodes on which the memory of Kong's workers keeps growing: {{ $value }}."
          action: kctl status

      - alert: KctlDiskLow
        expr: >-
          min by (job, kind, machine, directory) (
            kctl_disk_free_bytes < 0.15 * kctl_disk_size_bytes and on (job, instance) kctl_raft_leader == 1
          ) < 2 * 2^30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.directory }} on {{ $labels.kind }} {{ $labels.machine }} has {{ $value | humanize1024 }}B free."
          action: kctl status

      - alert: KctlPluginErrors
        expr: max by (job, group, plugin) (increase(kctl_plugin_errors_total[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.plugin }} throws errors in group {{ $labels.group }}."
          action: kctl status

      # An install or a removal is incomplete on purpose while it runs.
      - alert: KctlPluginMissing
        expr: >-
          max by (job, group, plugin) (
            sum by (job, instance, group, plugin) (kctl_plugin_nodes)
              - sum by (job, instance, group, plugin) (kctl_plugin_nodes_enabled)
            and on (job, instance) kctl_raft_leader == 1
          ) > 0
          unless on (job, group, plugin) kctl_operation_stalled_seconds
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Nodes of group {{ $labels.group }} that have not proven that they run {{ $labels.plugin }}: {{ $value }}."
          action: kctl status

      - alert: KctlOperationFailed
        expr: max by (job, kind) (increase(kctl_rollbacks_total{cause="failure"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "An operation ({{ $labels.kind }}) failed, and kctl began to roll it back."
          action: kctl operation list

      - alert: KctlOperationStalled
        expr: >-
          max by (job, operation, group, plugin) (
            kctl_operation_stalled_seconds and on (job, instance) kctl_raft_leader == 1
          ) > 15 * 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The operation on {{ $labels.plugin }} has made no progress for {{ $value | humanizeDuration }}."
          action: "kctl operation status {{ $labels.operation }}"
