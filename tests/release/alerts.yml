# What each alert of deploy/prometheus/alerts.yml fires on, and what it does not: `promtool test rules` runs it.
rule_files: [../../deploy/prometheus/alerts.yml]
evaluation_interval: 30s

tests:
  - name: One node of three is down
    interval: 30s
    input_series:
      - {series: 'up{job="raftq", instance="n1"}', values: "1x10"}
      - {series: 'up{job="raftq", instance="n2"}', values: "0x10"}
      - {series: 'raftq_ready{job="raftq", instance="n1"}', values: "1x10"}
    alert_rule_test:
      - {eval_time: 4m, alertname: RaftqNoLeader, exp_alerts: []}
      - eval_time: 4m
        alertname: RaftqNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq, instance: n2}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqnodedown
              summary: n2 is down, or Prometheus cannot scrape it.
              description: A cluster of three tolerates no further failure. The last line of the node's log says why it ended.

  - name: A node has halted
    interval: 30s
    input_series:
      - {series: 'raftq_halted{job="raftq", instance="n1", entry="7", error="KeyError", missing="n3", command="raftq cluster void --without n3"}', values: "1x10"}
      - {series: 'raftq_halted{job="raftq", instance="n2"}', values: "0x10"}
      - {series: 'raftq_machine_errors_total{job="raftq", instance="n1", method="apply"}', values: "0 1x9"}
      - {series: 'raftq_machine_errors_total{job="raftq", instance="n1", method="due"}', values: "0x10"}
    alert_rule_test:
      - eval_time: 2m
        alertname: RaftqHalted
        exp_alerts:
          - exp_labels: {severity: critical, job: raftq, instance: n1, entry: "7", error: KeyError, missing: n3, command: raftq cluster void --without n3}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqhalted
              summary: "n1 has halted: log entry 7 raised KeyError."
              description: >-
                No promise from n3. Run `raftq why`: it says what to do. The last resort is
                `raftq cluster void --without n3`, which can lose acknowledged messages.
      - eval_time: 2m
        alertname: RaftqDefect
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq, instance: n1, method: apply}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqdefect
              summary: The state machine of n1 raised an exception in `apply`.
              description: This is a defect of raftq. Run `raftq why`, and report it with the errors in the node's log.

  - name: No node hears a leader
    interval: 30s
    input_series:
      - {series: 'raftq_ready{job="raftq", instance="n1"}', values: "0x10"}
      - {series: 'raftq_ready{job="raftq", instance="n2"}', values: "0x10"}
    promql_expr_test:
      - expr: ALERTS{alertname="RaftqNoLeader", alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftqNoLeader", alertstate="firing", job="raftq", severity="critical"}', value: 1}

  - name: No node can be scraped
    interval: 30s
    input_series:
      - {series: 'up{job="raftq", instance="n1"}', values: "0x10"}
    promql_expr_test:
      - expr: ALERTS{alertname="RaftqNoLeader", alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftqNoLeader", alertstate="firing", job="raftq", severity="critical"}', value: 1}

  - name: Of three clusters in one job, one has no leader and one cannot be scraped
    interval: 30s
    input_series:
      - {series: 'up{job="raftq", cluster="orders", instance="a1"}', values: "1x10"}
      - {series: 'up{job="raftq", cluster="mail", instance="b1"}', values: "1x10"}
      - {series: 'up{job="raftq", cluster="mail", instance="b2"}', values: "0x10"}
      - {series: 'up{job="raftq", cluster="reports", instance="c1"}', values: "0x10"}
      - {series: 'raftq_ready{job="raftq", cluster="orders", instance="a1"}', values: "1x10"}
      - {series: 'raftq_ready{job="raftq", cluster="mail", instance="b1"}', values: "0x10"}
    promql_expr_test:
      - expr: ALERTS{alertname="RaftqNoLeader", alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftqNoLeader", alertstate="firing", cluster="mail", job="raftq", severity="critical"}', value: 1}
          - {labels: 'ALERTS{alertname="RaftqNoLeader", alertstate="firing", cluster="reports", job="raftq", severity="critical"}', value: 1}

  - name: What is wrong on n1 fires, and n2 is well
    interval: 1m
    input_series:
      - {series: 'raftq_clock_offset_seconds{job="raftq", instance="n1"}', values: "-2x20"}
      - {series: 'raftq_clock_offset_seconds{job="raftq", instance="n2"}', values: "0.1x20"}
      - {series: 'raftq_cluster_time_ahead_seconds{job="raftq", instance="n1"}', values: "3600x20"}
      - {series: 'raftq_cluster_time_ahead_seconds{job="raftq", instance="n2"}', values: "3600x20"}
      # The clock of this test begins at 0.
      - {series: 'raftq_certificate_expires_timestamp_seconds{job="raftq", instance="n1"}', values: "864000x20"}
      - {series: 'raftq_certificate_expires_timestamp_seconds{job="raftq", instance="n2"}', values: "Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf"}
      - {series: 'raftq_connections{job="raftq", instance="n1"}', values: "95x20"}
      - {series: 'raftq_connections{job="raftq", instance="n2"}', values: "5x20"}
      - {series: 'raftq_connections_limit{job="raftq", instance="n1"}', values: "100x20"}
      - {series: 'raftq_connections_limit{job="raftq", instance="n2"}', values: "100x20"}
      - {series: 'raftq_disk_free_bytes{job="raftq", instance="n1"}', values: "300x20"}
      - {series: 'raftq_disk_free_bytes{job="raftq", instance="n2"}', values: "9000x20"}
      - {series: 'raftq_disk_reserve_bytes{job="raftq", instance="n1"}', values: "100x20"}
      - {series: 'raftq_disk_reserve_bytes{job="raftq", instance="n2"}', values: "100x20"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing", alertname!="RaftqNoLeader"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="RaftqClockOff", instance="n1"}', value: 1}
          - {labels: '{alertname="RaftqTimeAhead"}', value: 1}
          - {labels: '{alertname="RaftqCertificateExpires", instance="n1"}', value: 1}
          - {labels: '{alertname="RaftqConnectionsAlmostFull", instance="n1"}', value: 1}
          - {labels: '{alertname="RaftqDiskAlmostFull", instance="n1"}', value: 1}

  - name: A small disk is well while it is empty, and almost full when half of the room above the reserve is used
    interval: 1m
    input_series:
      - {series: 'raftq_disk_free_bytes{job="raftq", instance="empty"}', values: "950x20"}
      - {series: 'raftq_disk_free_bytes{job="raftq", instance="used"}', values: "600x20"}
      - {series: 'raftq_disk_size_bytes{job="raftq", instance="empty"}', values: "1024x20"}
      - {series: 'raftq_disk_size_bytes{job="raftq", instance="used"}', values: "1024x20"}
      - {series: 'raftq_disk_reserve_bytes{job="raftq", instance="empty"}', values: "256x20"}
      - {series: 'raftq_disk_reserve_bytes{job="raftq", instance="used"}', values: "256x20"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing", alertname!="RaftqNoLeader"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="RaftqDiskAlmostFull", instance="used"}', value: 1}

  - name: One node was re-seeded a minute after the start, and another never
    interval: 1m
    input_series:
      - {series: 'raftq_reseeded_timestamp_seconds{job="raftq", instance="n1"}', values: "0x1500"}
      - {series: 'raftq_reseeded_timestamp_seconds{job="raftq", instance="n3"}', values: "60x1500"}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertstate="firing", alertname="RaftqNodeReseeded"})
        eval_time: 10m
        exp_samples:
          - {labels: '{instance="n3"}', value: 1}
      - expr: count by (instance) (ALERTS{alertstate="firing", alertname="RaftqNodeReseeded"})
        eval_time: 1450m
        exp_samples: []

  - name: One cluster fails a verification, one has a damaged node, one is not verified, and one is well
    interval: 1m
    input_series:
      - {series: 'raftq_verification_failed{job="raftq", cluster="a", instance="n1"}', values: "1x20"}
      - {series: 'raftq_verification_failed{job="raftq", cluster="b", instance="n1"}', values: "0x20"}
      - {series: 'raftq_causes{job="raftq", cluster="b", instance="n1", type="damaged-node", level="stuck"}', values: "1x20"}
      - {series: 'raftq_causes{job="raftq", cluster="c", instance="n1", type="unverified", level="look"}', values: "1x20"}
      - {series: 'raftq_verification_failed{job="raftq", cluster="d", instance="n1"}', values: "0x20"}
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing", alertname!="RaftqNoLeader"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="RaftqDataDamaged", cluster="a"}', value: 1}
          - {labels: '{alertname="RaftqDataDamaged", cluster="b"}', value: 1}
          - {labels: '{alertname="RaftqDataNotVerified", cluster="c"}', value: 1}

  - name: Work is stuck in two queues, and a third deserves a look; a node has an alert of its own
    interval: 1m
    input_series:
      - {series: 'raftq_causes{job="raftq", instance="n1", type="no-consumer", level="stuck"}', values: "2x20"}
      - {series: 'raftq_causes{job="raftq", instance="n2", type="no-consumer", level="stuck"}', values: "2x20"}
      - {series: 'raftq_causes{job="raftq", instance="n1", type="blocked-group", level="stuck"}', values: "0x20"}
      - {series: 'raftq_causes{job="raftq", instance="n1", type="paused", level="look"}', values: "1x20"}
      - {series: 'raftq_causes{job="raftq", instance="n1", type="silent-node", level="stuck"}', values: "1x20"}
    alert_rule_test:
      - eval_time: 5m
        alertname: RaftqStuck
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq, type: no-consumer}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqstuck
              summary: Work is stuck (no-consumer, 2 times).
              description: >-
                `raftq why` says where and since when, and what helps. If a queue is meant to be like that:
                `raftq why QUEUE --mute no-consumer`.

  - name: All jobs of a queue fail for five minutes, a worker fails alone, and a job runs long
    interval: 1m
    input_series:
      - {series: 'raftq_causes{job="raftq", instance="n1", type="failing-queue", level="stuck"}', values: "1x5 0x15"}
      - {series: 'raftq_causes{job="raftq", instance="n2", type="failing-queue", level="stuck"}', values: "1x5 0x15"}
      - {series: 'raftq_causes{job="raftq", instance="n1", type="failing-queue", level="look"}', values: "3x20"}
      - {series: 'raftq_causes{job="raftq", instance="n1", type="failing-worker", level="look"}', values: "2x20"}
      - {series: 'raftq_worker_standing_back{instance="web-1:9100", queue="mail", handler="welcome", error="KeyError"}', values: "1x20"}
      - {series: 'raftq_worker_standing_back{cluster="other", instance="web-2:9100", queue="mail", handler="welcome", error="OSError"}', values: "1x20"}
      - {series: 'raftq_causes{job="raftq", instance="n1", type="long-lease", level="look"}', values: "1x20"}
    alert_rule_test:
      - {eval_time: 4m, alertname: RaftqStuck, exp_alerts: []}
      - eval_time: 4m
        alertname: RaftqAllJobsFail
        exp_alerts:
          - exp_labels: {severity: critical, job: raftq}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqalljobsfail
              summary: All jobs fail in 1 of the queues.
              description: >-
                `raftq why` names the queue and the error. `raftq queues pause QUEUE --for 30m` saves the retries of its
                messages while you repair what the jobs depend on.
      - {eval_time: 7m, alertname: RaftqAllJobsFail, exp_alerts: []}
      - {eval_time: 1m, alertname: RaftqWorkerFails, exp_alerts: []}
      - eval_time: 4m
        alertname: RaftqWorkerFails
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqworkerfails
              summary: Jobs fail on 2 of the workers, while the others succeed.
              description: >-
                `welcome` of `mail` fails in web-1:9100 with KeyError. `raftq why` names the worker, the task and the error.
                Stop that worker: it can use up the retries of good messages.
      - {eval_time: 9m, alertname: RaftqJobRunsLong, exp_alerts: []}
      - eval_time: 11m
        alertname: RaftqJobRunsLong
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqjobrunslong
              summary: A job runs far longer than the others of its queue, on 1 of the workers.
              description: "`raftq why` names the message and the worker. If that is normal for a queue: `raftq why QUEUE --mute long-lease`."

  - name: A group has stopped for five minutes
    interval: 1m
    input_series:
      - {series: 'raftq_causes{job="raftq", instance="n1", type="stopped-group", level="stuck"}', values: "2x5 0x5"}
      - {series: 'raftq_causes{job="raftq", instance="n2", type="stopped-group", level="stuck"}', values: "2x5 0x5"}
    alert_rule_test:
      - {eval_time: 4m, alertname: RaftqStuck, exp_alerts: []}
      - eval_time: 4m
        alertname: RaftqGroupStopped
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqgroupstopped
              summary: A group has stopped at a failed job in 2 of the queues.
              description: >-
                `raftq why` names the group and the job. Redrive its dead letter, or continue without it:
                `raftq queues resume QUEUE --group GROUP --skip-failed`.
      - {eval_time: 7m, alertname: RaftqGroupStopped, exp_alerts: []}

  - name: A worker waits for a setting
    interval: 1m
    input_series:
      - series: 'raftq_worker_waiting_seconds{job="raftq", instance="n1", owner_namespace="shop", name="ledger", missing="strict_order", obstacle="leased"}'
        values: "0+60x3 stale"
      - series: 'raftq_worker_waiting_seconds{job="raftq", instance="n2", owner_namespace="shop", name="ledger", missing="strict_order", obstacle="leased"}'
        values: "0+60x6 stale"
      - {series: 'raftq_causes{job="raftq", instance="n2", type="waiting-worker", level="stuck"}', values: "1x6 0x3"}
    alert_rule_test:
      - {eval_time: 4m, alertname: RaftqWorkerWaits, exp_alerts: []}
      - {eval_time: 5m, alertname: RaftqStuck, exp_alerts: []}
      - eval_time: 5m
        alertname: RaftqWorkerWaits
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq, owner_namespace: shop, name: ledger, missing: strict_order, obstacle: leased}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqworkerwaits
              summary: A worker takes no jobs of the queue ledger, which lacks strict_order.
              description: Other workers still hold jobs of the queue. `raftq why ledger --namespace shop` prints the command that helps.
      - {eval_time: 8m, alertname: RaftqWorkerWaits, exp_alerts: []}

  - name: A queue is quarantined for five minutes
    interval: 1m
    input_series:
      - series: 'raftq_quarantined{job="raftq", instance="n1", kind="queue", owner_namespace="default", name="jobs", entry="48", error="KeyError"}'
        values: "1x5 stale"
      - series: 'raftq_quarantined{job="raftq", instance="n2", kind="queue", owner_namespace="default", name="jobs", entry="48", error="KeyError"}'
        values: "1x5 stale"
      - {series: 'raftq_causes{job="raftq", instance="n1", type="quarantined", level="stuck"}', values: "1x5 0x5"}
    alert_rule_test:
      - {eval_time: 4m, alertname: RaftqStuck, exp_alerts: []}
      - eval_time: 1m
        alertname: RaftqQuarantine
        exp_alerts:
          - exp_labels: {severity: critical, job: raftq, kind: queue, owner_namespace: default, name: jobs, entry: "48", error: KeyError}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqquarantine
              summary: The queue jobs is quarantined, after KeyError in log entry 48.
              description: >-
                A defect of raftq has stopped it, and its data is kept. `raftq move jobs --to NEW` moves its messages to a new
                queue. After an upgrade that fixes the defect: `raftq quarantine lift --kind queue jobs`.
      - {eval_time: 7m, alertname: RaftqQuarantine, exp_alerts: []}

  - name: Messages wait in a queue with workers, and in one of dead letters
    interval: 1m
    input_series:
      - {series: 'raftq_queue_oldest_ready_age_seconds{job="raftq-queues", instance="n1", queue="jobs"}', values: "900x20"}
      - {series: 'raftq_queue_oldest_ready_age_seconds{job="raftq-queues", instance="n2", queue="jobs"}', values: "901x20"}
      - {series: 'raftq_queue_oldest_ready_age_seconds{job="raftq-queues", instance="n1", queue="dead"}', values: "9999x20"}
      - {series: 'raftq_queue_oldest_ready_age_seconds{job="raftq-queues", instance="n1", queue="jobs.dead"}', values: "9999x20"}
      - {series: 'raftq_queue_oldest_ready_age_seconds{job="raftq-queues", instance="n1", queue="quick"}', values: "3x20"}
      - {series: 'raftq_queue_oldest_ready_age_seconds{job="raftq-queues", instance="b1", cluster="mail", queue="jobs"}', values: "902x20"}
    promql_expr_test:
      - expr: count by (alertname, cluster, queue) (ALERTS{alertstate="firing", alertname!="RaftqNoLeader"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="RaftqMessagesWait", queue="jobs"}', value: 1}
          - {labels: '{alertname="RaftqMessagesWait", cluster="mail", queue="jobs"}', value: 1}

  - name: A standby lags, and a follower that is cut off overestimates the lag of another
    interval: 30s
    input_series:
      - {series: 'raftq_standby_lag_seconds{job="raftq", instance="n1", standby="dr1"}', values: "120x20"}
      - {series: 'raftq_standby_lag_seconds{job="raftq", instance="n2", standby="dr1"}', values: "120x20"}
      - {series: 'raftq_standby_lag_seconds{job="raftq", instance="n1", standby="dr2"}', values: "0.2x20"}
      - {series: 'raftq_standby_lag_seconds{job="raftq", instance="n2", standby="dr2"}', values: "120x20"}
    alert_rule_test:
      - {eval_time: 4m, alertname: RaftqStandbyLags, exp_alerts: []}
      - eval_time: 6m
        alertname: RaftqStandbyLags
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq, standby: dr1}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqstandbylags
              summary: The standby dr1 is 2m 0s behind.
              description: If the main site were lost now, the changes of that period would be lost. `raftq why` says what to check.

  - name: Only dead-letter queues may have waiting messages, and not other queues whose name begins with "dead"
    interval: 1m
    input_series:
      - {series: 'raftq_queue_oldest_ready_age_seconds{job="raftq-queues", queue="deadlines"}', values: "900x20"}
      - {series: 'raftq_queue_oldest_ready_age_seconds{job="raftq-queues", queue="dead-links"}', values: "900x20"}
      - {series: 'raftq_queue_oldest_ready_age_seconds{job="raftq-queues", queue="dead-letters"}', values: "900x20"}
      - {series: 'raftq_queue_oldest_ready_age_seconds{job="raftq-queues", queue="dead.0"}', values: "900x20"}
    promql_expr_test:
      - expr: count by (queue) (ALERTS{alertstate="firing", alertname="RaftqMessagesWait"})
        eval_time: 10m
        exp_samples:
          - {labels: '{queue="deadlines"}', value: 1}
          - {labels: '{queue="dead-links"}', value: 1}

  - name: After a recovery, the old site runs, voters are missing, a node is cut off, and a standby's certificate expires
    interval: 5m
    input_series:
      - {series: 'raftq_causes{job="raftq", cluster="a", type="other-cluster", level="stuck"}', values: "1x20"}
      - {series: 'raftq_causes{job="raftq", cluster="b", type="other-cluster", level="look"}', values: "1x20"}
      - {series: 'raftq_causes{job="raftq", cluster="b", type="few-voters", level="look"}', values: "1x20"}
      - {series: 'raftq_causes{job="raftq", cluster="c", type="silent-node", level="stuck"}', values: "1x20"}
      - {series: 'raftq_causes{job="raftq", cluster="d", type="certificate", level="look"}', values: "1x20"}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="RaftqFewVoters"})
        eval_time: 55m
        exp_samples: []
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing", alertname!="RaftqNoLeader"})
        eval_time: 65m
        exp_samples:
          - {labels: '{alertname="RaftqTwoClusters", cluster="a"}', value: 1}
          - {labels: '{alertname="RaftqFewVoters", cluster="b"}', value: 1}
          - {labels: '{alertname="RaftqNodeCutOff", cluster="c"}', value: 1}
          - {labels: '{alertname="RaftqRenewCertificates", cluster="d"}', value: 1}

  - name: One cluster has missed a nightly backup
    interval: 1m
    input_series:
      - {series: 'raftq_causes{job="raftq", cluster="a", type="missed-backup", level="look"}', values: "1x20"}
      - {series: 'raftq_causes{job="raftq", cluster="b", type="missed-backup", level="look"}', values: "0x20"}
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing", alertname="RaftqBackupMissed"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="RaftqBackupMissed", cluster="a"}', value: 1}

  - name: One node has a full disk, a slow disk, or no reader for its log
    interval: 30s
    input_series:
      - {series: 'raftq_causes{job="raftq", cluster="a", type="disk", level="stuck"}', values: "1x20"}
      - {series: 'raftq_causes{job="raftq", cluster="b", type="disk", level="look"}', values: "1x20"}
      - {series: 'raftq_causes{job="raftq", cluster="a", type="slow-disk", level="look"}', values: "1x20"}
      - {series: 'raftq_slow_disk_transfers_total{job="raftq", cluster="b"}', values: "0 1x19"}
      - {series: 'raftq_slow_disk_transfers_total{job="raftq", cluster="c"}', values: "1x20"}
      - {series: 'raftq_dropped_log_lines_total{job="raftq", instance="n1"}', values: "0 9x19"}
      - {series: 'raftq_dropped_log_lines_total{job="raftq", instance="n2"}', values: "9x20"}
    alert_rule_test:
      - eval_time: 8m
        alertname: RaftqEnqueuesRefused
        exp_alerts:
          - exp_labels: {severity: critical, job: raftq, cluster: a}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqenqueuesrefused
              summary: "a refuses enqueues, because a node is below its disk reserve."
              description: "`raftq why` names the node and the ways out. Leases and acks keep working."
      - eval_time: 8m
        alertname: RaftqSlowDisk
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq, cluster: a}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqslowdisk
              summary: "The disk of a voter of a is, or recently was, much slower than the others."
              description: "`raftq why` names the node while its disk is slow. Check the disk for errors and for a limit on IOPS."
          - exp_labels: {severity: warning, job: raftq, cluster: b}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqslowdisk
              summary: "The disk of a voter of b is, or recently was, much slower than the others."
              description: "`raftq why` names the node while its disk is slow. Check the disk for errors and for a limit on IOPS."
      - eval_time: 8m
        alertname: RaftqLogLinesDropped
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq, instance: n1}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqloglinesdropped
              summary: "n1 has dropped log lines, because its stderr was not read."
              description: "Repair the log collector. raftq_dropped_audit_lines_total says whether audit lines are missing too."

  - name: RaftqDeadLetters fires for the very first message, and for later ones
    interval: 1m
    input_series:
      - {series: 'raftq_queue_messages_dead_lettered_total{job="raftq", instance="n1"}', values: "0 0 1x20 4x5"}
      - {series: 'raftq_queue_messages_dead_lettered_total{job="raftq", instance="n2"}', values: "0 0 1x20 4x5"}
    alert_rule_test:
      - {eval_time: 1m, alertname: RaftqDeadLetters, exp_alerts: []}
      - eval_time: 2m
        alertname: RaftqDeadLetters
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqdeadletters
              summary: Messages have become dead letters (1 in 15 minutes).
              description: "`raftq jobs dead` lists them, with their queues and errors."
      - {eval_time: 20m, alertname: RaftqDeadLetters, exp_alerts: []}
      - eval_time: 24m
        alertname: RaftqDeadLetters
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqdeadletters
              summary: Messages have become dead letters (3 in 15 minutes).
              description: "`raftq jobs dead` lists them, with their queues and errors."

  - name: RaftqDeadLetters ignores old messages, a restart and a new node
    interval: 1m
    input_series:
      - {series: 'raftq_queue_messages_dead_lettered_total{job="raftq", instance="n1"}', values: "9x19 7 9x20"}
      - {series: 'raftq_queue_messages_dead_lettered_total{job="raftq", instance="n2"}', values: "_x20 0 9x20"}
    alert_rule_test:
      - {eval_time: 1m, alertname: RaftqDeadLetters, exp_alerts: []}
      - {eval_time: 22m, alertname: RaftqDeadLetters, exp_alerts: []}
      - {eval_time: 35m, alertname: RaftqDeadLetters, exp_alerts: []}

  - name: RaftqMessagesDiscarded ignores Celery's heartbeats, and fires for a job among them
    interval: 1m
    input_series:
      - {series: 'raftq_queue_messages_discarded_total{job="raftq", instance="n1"}', values: "0+30x40"}
      - {series: 'raftq_recently_discarded_messages{job="raftq", instance="n1"}', values: "0x30 1x9"}
      - {series: 'raftq_recently_discarded_messages{job="raftq", instance="n2"}', values: "0x40"}
    alert_rule_test:
      - {eval_time: 29m, alertname: RaftqMessagesDiscarded, exp_alerts: []}
      - eval_time: 32m
        alertname: RaftqMessagesDiscarded
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqmessagesdiscarded
              summary: Messages were discarded (1 in 15 minutes).
              description: "They expired in a queue without `dead_letter_queue`, or they were dead letters that outlived their retention. The runbook shows how to find the queue, and how to replay them."

  - name: Many jobs fail
    interval: 30s
    input_series:
      - {series: 'raftq_causes{job="raftq", instance="n1", type="failing-jobs", level="look"}', values: "0 1x6"}
    alert_rule_test:
      - {eval_time: 30s, alertname: RaftqJobsFail, exp_alerts: []}
      - eval_time: 2m
        alertname: RaftqJobsFail
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqjobsfail
              summary: Many jobs fail in 1 of the queues.
              description: "`raftq why` names the queue, the handler, the error and the version."

  - name: A message may be crashing its workers
    interval: 30s
    input_series:
      - {series: 'raftq_causes{job="raftq", instance="n1", type="crash-loop", level="look"}', values: "0 1x6"}
    alert_rule_test:
      - {eval_time: 30s, alertname: RaftqCrashLoop, exp_alerts: []}
      - eval_time: 2m
        alertname: RaftqCrashLoop
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqcrashloop
              summary: A message may be crashing its workers in 1 of the queues.
              description: "`raftq why` names the message, whose lease keeps expiring."

  - name: Waits for signals time out
    interval: 30s
    input_series:
      - {series: 'raftq_causes{job="raftq", instance="n1", type="timed-out-waits", level="look"}', values: "0 1x6"}
    alert_rule_test:
      - {eval_time: 30s, alertname: RaftqWaitsTimeOut, exp_alerts: []}
      - eval_time: 2m
        alertname: RaftqWaitsTimeOut
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqwaitstimeout
              summary: Waits for signals time out in 1 of the queues.
              description: "`raftq why` names the queue, the awaited signal, and any signal that went unused."

  - name: A signal store fills
    interval: 1m
    input_series:
      - {series: 'raftq_causes{job="raftq", instance="n1", type="signal-store", level="look"}', values: "1x6"}
    alert_rule_test:
      - {eval_time: 4m, alertname: RaftqSignalStoreFills, exp_alerts: []}
      - eval_time: 6m
        alertname: RaftqSignalStoreFills
        exp_alerts:
          - exp_labels: {severity: warning, job: raftq}
            exp_annotations:
              runbook_url: docs/runbooks.md#raftqsignalstorefills
              summary: The signal store of a namespace is at least 80 % full.
              description: When it is full, signals that arrive before their jobs are refused. Run `raftq why` in that namespace.

  - name: Each relay has one problem, but that of the database well is replaced and has only held tasks
    interval: 1m
    input_series:
      - {series: 'raftq_outbox_last_poll_timestamp_seconds{job="workers", instance="a", database="well"}', values: "0+60x3 stale"}
      - {series: 'raftq_outbox_last_poll_timestamp_seconds{job="workers", instance="b", database="well"}', values: "_x5 300+60x20"}
      - {series: 'raftq_outbox_oldest_pending_seconds{job="workers", instance="b", database="well", table="t"}', values: "2x20"}
      - {series: 'raftq_outbox_held_rows{job="workers", instance="b", database="well", table="t"}', values: "9x20"}
      - {series: 'raftq_outbox_refused_rows{job="workers", instance="b", database="well", table="t"}', values: "0x20"}
      - {series: 'raftq_outbox_rows_hidden{job="workers", instance="b", database="well", table="t"}', values: "0x20"}
      - {series: 'raftq_outbox_last_poll_timestamp_seconds{job="workers", instance="c", database="stuck"}', values: "60x20"}
      - {series: 'raftq_outbox_last_poll_timestamp_seconds{job="workers", instance="d", database="gone"}', values: "0+60x3 stale"}
      - {series: 'raftq_outbox_oldest_pending_seconds{job="workers", instance="b", database="tenant", table="t"}', values: "0+60x20"}
      - {series: 'raftq_outbox_rows_hidden{job="workers", instance="b", database="secured", table="t"}', values: "1x20"}
      - {series: 'raftq_outbox_refused_rows{job="workers", instance="b", database="large", table="t"}', values: "2x20"}
    promql_expr_test:
      - expr: count by (alertname, database) (ALERTS{alertstate="firing", job="workers"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="RaftqRelayStuck", database="stuck"}', value: 1}
          - {labels: '{alertname="RaftqRelayVanished", database="gone"}', value: 1}
          - {labels: '{alertname="RaftqOutboxRowsWait", database="tenant"}', value: 1}
          - {labels: '{alertname="RaftqOutboxRowsHidden", database="secured"}', value: 1}
          - {labels: '{alertname="RaftqOutboxRowsRefused", database="large"}', value: 1}
      - expr: count(last_over_time(ALERTS{alertstate="firing", database="well"}[15m]))
        eval_time: 15m
        exp_samples: []
