# Prometheus alerting rules: `rule_files: [prometheus-rules.yml]`. Scrape /metrics on all JobManagers.
#
# Always load the first group: it covers failures that a cluster cannot report itself. Load the second group to
# route all alerts through Prometheus instead of `streamkeeper alerts`; docs/operations/alerts.md describes its rules.
groups:
  - name: streamkeeper-outside
    rules:
      - alert: StreamkeeperNoLeader
        expr: absent(streamkeeper_jobmanager_leads == 1)
        for: 1m
        labels: { severity: error }
        annotations:
          summary: No JobManager is the leader
          description: Jobs cannot be started, moved or stopped, and no alerts are sent. Start a JobManager, or check its log.
      - alert: StreamkeeperWithoutZooKeeper
        expr: max(streamkeeper_zookeeper_connected) == 0
        for: 1m
        labels: { severity: error }
        annotations:
          summary: No JobManager is connected to ZooKeeper
          description: Jobs keep running, but checkpoints cannot complete and failover is impossible. `streamkeeper doctor` lists the unreachable servers.

  - name: streamkeeper
    rules:
      # Forwards the cluster's built-in alerts, by rule.
      - alert: StreamkeeperAlert
        expr: max by (rule) (streamkeeper_alerts_firing) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.rule }}: see `streamkeeper alerts`"
      - alert: StreamkeeperJobRestarts
        expr: increase(flink_jobmanager_job_numRestarts[10m]) >= 3
        labels: { severity: error }
        annotations:
          summary: "{{ $labels.job_name }} is restarting repeatedly"
      - alert: StreamkeeperNoCheckpoint
        # A materialized table that has read all its input takes no more checkpoints.
        expr: >
          time() * 1000 - (flink_jobmanager_job_lastCheckpointCompletedTimestamp > 0) > 600000
          unless on (job_id) streamkeeper_table_state{state=~"COMPLETE|STALE"}
        labels: { severity: error }
        annotations:
          summary: "{{ $labels.job_name }} has completed no checkpoint for 10 minutes"
      - alert: StreamkeeperStaleTable
        expr: max by (database, table) (streamkeeper_table_stale) > 0
        for: 1m
        labels: { severity: error }
        annotations:
          summary: "{{ $labels.database }}.{{ $labels.table }} is stale: `streamkeeper list` shows why"
      - alert: StreamkeeperBackPressure
        expr: max by (job_id, job_name, task_name) (flink_taskmanager_job_task_backPressuredTimeMsPerSecond) > 500
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job_name }}: {{ $labels.task_name }} is backpressured"
      - alert: StreamkeeperLateRows
        expr: >
          sum by (job_id, job_name) (rate(flink_taskmanager_job_task_numLateRecordsDropped[5m]))
          / sum by (job_id, job_name) (rate(flink_taskmanager_job_task_numRecordsIn{task_name=~".*Source.*"}[5m])) > 0.01
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job_name }}: {{ $value | humanizePercentage }} of the rows are late"
      - alert: StreamkeeperMalformedRows
        expr: >
          sum by (job_id, job_name) (rate(flink_taskmanager_job_task_numRecordsInErrors[5m]))
          / sum by (job_id, job_name) (rate(flink_taskmanager_job_task_numRecordsIn{task_name=~".*Source.*"}[5m])) > 0.01
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job_name }}: {{ $value | humanizePercentage }} of the rows are malformed"
      - alert: StreamkeeperTaskManagerLost
        expr: sum(flink_jobmanager_numRegisteredTaskManagers) < max_over_time(sum(flink_jobmanager_numRegisteredTaskManagers)[1h:1m])
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: There are fewer TaskManagers than an hour ago
      - alert: StreamkeeperSlowZooKeeper
        expr: streamkeeper_zookeeper_request_latency_ms{quantile="0.95"} > 200
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: ZooKeeper's p95 request latency is {{ $value }} ms
