# Every alert once as it fires and once as it must not: `promtool test rules *.yml`. days.yml has those that take days.
rule_files: [../recording.yml, ../alerts.yml]
# Recording rules first: promtool takes groups in random order, and between two looks a sample is older than it still sees.
group_eval_order: [a3-recording, a3-availability, a3-service, a3-healing, a3-storage, a3-clocks, a3-membership, a3-process]
evaluation_interval: 30s
tests:
  - name: A3NodeDown fires
    interval: 1m
    input_series:
      - {series: 'up{job="a3", instance="n1"}', values: '1 0x10'}
      - {series: 'up{job="a3", instance="n2"}', values: '1x10'}
    alert_rule_test:
      - eval_time: 3m
        alertname: A3NodeDown
        exp_alerts:
          - exp_labels: {severity: critical, job: a3, instance: n1}
            exp_annotations:
              summary: 'n1 is down'
              description: 'Prometheus has failed to scrape n1 for a minute. Fallbacks are storing its writes as hints.'
              runbook_url: docs/runbooks/node-down.md
  - name: A3NodeDown stays quiet
    interval: 1m
    input_series:
      - {series: 'up{job="a3", instance="n1"}', values: '1x10'}
    alert_rule_test:
      - eval_time: 3m
        alertname: A3NodeDown
        exp_alerts: []
  - name: A3NodeDown stays quiet if no node can be scraped
    interval: 1m
    input_series:
      - {series: 'up{job="a3", instance="n1"}', values: '1 0x10'}
      - {series: 'up{job="a3", instance="n2"}', values: '1 0x10'}
    alert_rule_test:
      - {eval_time: 3m, alertname: A3NodeDown, exp_alerts: []}
  - name: A3NodeMissing fires for a pod without an address, and the mesh is not blamed
    interval: 1m
    input_series:
      - {series: 'up{job="a3", instance="n1"}', values: '1x10'}
      - {series: 'up{job="a3", instance="n2"}', values: '1 stale'}
      - {series: 'a3_mesh_peer_connected{job="a3", instance="n1", peer="n2"}', values: '1 0x10'}
    alert_rule_test:
      - eval_time: 3m
        alertname: A3NodeMissing
        exp_alerts:
          - exp_labels: {severity: critical, job: a3}
            exp_annotations:
              summary: 'A member is missing from the scrape targets'
              description: 'The cluster has more members than Prometheus has targets. A pod has no address, or the list of targets is incomplete.'
              runbook_url: docs/runbooks/node-missing.md
      - eval_time: 9m
        alertname: A3MeshPeerDisconnected
        exp_alerts: []
  - name: A3NodeMissing stays quiet for a target that is down
    interval: 1m
    input_series:
      - {series: 'up{job="a3", instance="n1"}', values: '1x10'}
      - {series: 'up{job="a3", instance="n2"}', values: '1 0x10'}
      - {series: 'a3_mesh_peer_connected{job="a3", instance="n1", peer="n2"}', values: '1 0x10'}
    alert_rule_test:
      - eval_time: 3m
        alertname: A3NodeMissing
        exp_alerts: []
  - name: A3NodeMissing stays quiet after a member has left
    interval: 1m
    input_series:
      - {series: 'up{job="a3", instance="n1"}', values: '1x10'}
      - {series: 'up{job="a3", instance="n2"}', values: '1 stale'}
      - {series: 'a3_mesh_peer_connected{job="a3", instance="n1", peer="n2"}', values: '1 stale'}
    alert_rule_test:
      - eval_time: 3m
        alertname: A3NodeMissing
        exp_alerts: []
  - name: A3ClusterSilent fires without targets, beside another cluster
    interval: 1m
    input_series:
      - {series: 'a3_node_ready{job="other", instance="n1"}', values: '1x10'}
    alert_rule_test:
      - eval_time: 3m
        alertname: A3ClusterSilent
        exp_alerts:
          - exp_labels: {severity: critical, job: a3}
            exp_annotations:
              summary: 'No node is reporting metrics'
              description: 'Prometheus has received no metrics from any node for a minute. Either all nodes are down, or they refuse the token of Prometheus.'
              runbook_url: docs/runbooks/cluster-silent.md
  - name: A3ClusterSilent fires if all fixed targets are down
    interval: 1m
    input_series:
      - {series: 'up{job="a3", instance="n1"}', values: '1 0x10'}
      - {series: 'a3_node_ready{job="a3", instance="n1"}', values: '1 stale'}
    alert_rule_test:
      - eval_time: 3m
        alertname: A3ClusterSilent
        exp_alerts:
          - exp_labels: {severity: critical, job: a3}
            exp_annotations:
              summary: 'No node is reporting metrics'
              description: 'Prometheus has received no metrics from any node for a minute. Either all nodes are down, or they refuse the token of Prometheus.'
              runbook_url: docs/runbooks/cluster-silent.md
  - name: A3ClusterSilent fires although a restart of Prometheus has left old samples
    interval: 1m
    input_series:
      - {series: 'up{job="a3", instance="n1"}', values: '1 0x10'}
      - {series: 'a3_node_ready{job="a3", instance="n1"}', values: '1'}
    alert_rule_test:
      - eval_time: 3m
        alertname: A3ClusterSilent
        exp_alerts:
          - exp_labels: {severity: critical, job: a3}
            exp_annotations:
              summary: 'No node is reporting metrics'
              description: 'Prometheus has received no metrics from any node for a minute. Either all nodes are down, or they refuse the token of Prometheus.'
              runbook_url: docs/runbooks/cluster-silent.md
  - name: A3ClusterSilent stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_node_ready{job="a3", instance="n1"}', values: '1 stale'}
      - {series: 'a3_node_ready{job="a3", instance="n2"}', values: '0x10'}
    alert_rule_test:
      - eval_time: 3m
        alertname: A3ClusterSilent
        exp_alerts: []
  - name: A3NodeNotReady fires
    interval: 1m
    input_series:
      - {series: 'a3_node_ready{job="a3", instance="n1"}', values: '1 0x10'}
    alert_rule_test:
      - eval_time: 4m
        alertname: A3NodeNotReady
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1}
            exp_annotations:
              summary: 'n1 is up but not ready'
              description: 'n1 has not served clients for two minutes even though its process is running.'
              runbook_url: docs/runbooks/node-not-ready.md
  - name: A3NodeNotReady stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_node_ready{job="a3", instance="n1"}', values: '1 0 0 1x10'}
    alert_rule_test:
      - eval_time: 4m
        alertname: A3NodeNotReady
        exp_alerts: []
  - name: A3SlotsLost fires
    interval: 1m
    input_series:
      - {series: 'a3_ring_slots{job="a3", instance="n1", health="lost"}', values: '0 12x20'}
      - {series: 'a3_ring_slots{job="a3", instance="n1", health="full"}', values: '256x20'}
    alert_rule_test:
      - eval_time: 2m
        alertname: A3SlotsLost
        exp_alerts:
          - exp_labels: {severity: critical, job: a3}
            exp_annotations:
              summary: 'Some keys cannot be served'
              description: 'At least one node sees slots with too few reachable nodes for a quorum. Listings and requests for their keys fail with 503, but may still work with consistency=one.'
              runbook_url: docs/runbooks/slots-lost.md
  - name: A3SlotsLost stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_ring_slots{job="a3", instance="n1", health="lost"}', values: '0x20'}
      - {series: 'a3_ring_slots{job="a3", instance="n1", health="stood_in"}', values: '90x20'}
    alert_rule_test:
      - eval_time: 2m
        alertname: A3SlotsLost
        exp_alerts: []
  - name: A3SlotsStoodIn fires
    interval: 1m
    input_series:
      - {series: 'a3_ring_slots{job="a3", instance="n1", health="stood_in"}', values: '0 170x30'}
    alert_rule_test:
      - eval_time: 15m
        alertname: A3SlotsStoodIn
        exp_alerts:
          - exp_labels: {severity: warning, job: a3}
            exp_annotations:
              summary: 'Some keys are being served by fallbacks'
              description: 'For ten minutes, some slots have had fewer than a majority of their home replicas. Fallbacks serve them, so linearizable requests and conditional writes for their keys fail.'
              runbook_url: docs/runbooks/slots-stood-in.md
  - name: A3SlotsStoodIn stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_ring_slots{job="a3", instance="n1", health="stood_in"}', values: '0 170x5 0x30'}
    alert_rule_test:
      - eval_time: 15m
        alertname: A3SlotsStoodIn
        exp_alerts: []
  - name: A3OperationsFailing fires
    interval: 1m
    input_series:
      - {series: 'a3_operation_failures_total{job="a3", instance="n1", operation="put", consistency="quorum"}', values: '0+5x30'}
      - {series: 'a3_operation_duration_seconds_count{job="a3", instance="n1", operation="put", consistency="quorum"}', values: '0+100x30'}
    alert_rule_test:
      - eval_time: 12m
        alertname: A3OperationsFailing
        exp_alerts:
          - exp_labels: {severity: critical, job: a3}
            exp_annotations:
              summary: 'More than 1% of operations are failing'
              description: 'The operation failure rate has been above 1% for five minutes.'
              runbook_url: docs/runbooks/operations-failing.md
  - name: A3OperationsFailing stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_operation_failures_total{job="a3", instance="n1", operation="put", consistency="quorum"}', values: '0+0x30'}
      - {series: 'a3_operation_duration_seconds_count{job="a3", instance="n1", operation="put", consistency="quorum"}', values: '0+100x30'}
    alert_rule_test:
      - eval_time: 12m
        alertname: A3OperationsFailing
        exp_alerts: []
  - name: A3WritesUnknown fires
    interval: 1m
    input_series:
      - {series: 'a3_write_failures_total{job="a3", instance="n1", outcome="unknown"}', values: '0+60x30'}
    alert_rule_test:
      - eval_time: 12m
        alertname: A3WritesUnknown
        exp_alerts:
          - exp_labels: {severity: warning, job: a3}
            exp_annotations:
              summary: 'Writes are failing with an unknown outcome'
              description: 'For five minutes, more than one write every ten seconds has failed with an unknown outcome.'
              runbook_url: docs/runbooks/writes-unknown.md
  - name: A3WritesUnknown stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_write_failures_total{job="a3", instance="n1", outcome="unknown"}', values: '0+3x30'}
      - {series: 'a3_write_failures_total{job="a3", instance="n1", outcome="not_applied"}', values: '0+600x30'}
    alert_rule_test:
      - eval_time: 12m
        alertname: A3WritesUnknown
        exp_alerts: []
  - name: A3LatencyHigh fires
    interval: 1m
    input_series:
      - {series: 'a3_operation_duration_seconds_bucket{job="a3", instance="n1", operation="put", le="0.1"}', values: '0+0x40'}
      - {series: 'a3_operation_duration_seconds_bucket{job="a3", instance="n1", operation="put", le="0.5"}', values: '0+100x40'}
      - {series: 'a3_operation_duration_seconds_bucket{job="a3", instance="n1", operation="put", le="+Inf"}', values: '0+100x40'}
    alert_rule_test:
      - eval_time: 20m
        alertname: A3LatencyHigh
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, operation: put}
            exp_annotations:
              summary: 'The p99 latency of put is over 250 ms'
              description: 'For ten minutes, the slowest 1% of these operations have taken longer than 250 ms.'
              runbook_url: docs/runbooks/latency-high.md
  - name: A3LatencyHigh stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_operation_duration_seconds_bucket{job="a3", instance="n1", operation="put", le="0.1"}', values: '0+100x40'}
      - {series: 'a3_operation_duration_seconds_bucket{job="a3", instance="n1", operation="put", le="0.5"}', values: '0+100x40'}
      - {series: 'a3_operation_duration_seconds_bucket{job="a3", instance="n1", operation="put", le="+Inf"}', values: '0+100x40'}
    alert_rule_test:
      - eval_time: 20m
        alertname: A3LatencyHigh
        exp_alerts: []
  - name: A3RequestsShed fires
    interval: 1m
    input_series:
      - {series: 'a3_http_requests_shed_total{job="a3", instance="n1"}', values: '0+30x30'}
    alert_rule_test:
      - eval_time: 10m
        alertname: A3RequestsShed
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1}
            exp_annotations:
              summary: 'n1 is shedding load'
              description: 'n1 has too many requests in progress, and is rejecting new ones with 503 and Retry-After.'
              runbook_url: docs/runbooks/requests-shed.md
  - name: A3RequestsShed stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_http_requests_shed_total{job="a3", instance="n1"}', values: '30x30'}
    alert_rule_test:
      - eval_time: 10m
        alertname: A3RequestsShed
        exp_alerts: []
  - name: A3HintsOld fires
    interval: 1m
    input_series:
      - {series: 'a3_hints_oldest_age_seconds{job="a3", instance="n1"}', values: '3700x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: A3HintsOld
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1}
            exp_annotations:
              summary: 'Hints on n1 are over an hour old'
              description: 'n1 has been unable to deliver some hints for more than an hour. After HINT_WINDOW (3 h), hints that did not count toward a write quorum are dropped.'
              runbook_url: docs/runbooks/hints-old.md
  - name: A3HintsOld stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_hints_oldest_age_seconds{job="a3", instance="n1"}', values: '0+60x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: A3HintsOld
        exp_alerts: []
  - name: A3HintsDropped fires
    interval: 1m
    input_series:
      - {series: 'a3_hints_dropped_total{job="a3", instance="n1"}', values: '0 0 0 40x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: A3HintsDropped
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1}
            exp_annotations:
              summary: 'n1 is dropping hints'
              description: 'Hints on n1 outlived HINT_WINDOW and were dropped. Anti-entropy has to repair those copies.'
              runbook_url: docs/runbooks/hints-dropped.md
  - name: A3HintsDropped stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_hints_dropped_total{job="a3", instance="n1"}', values: '40x30'}
    alert_rule_test:
      - eval_time: 10m
        alertname: A3HintsDropped
        exp_alerts: []
  - name: A3AntiEntropyStalled fires
    interval: 1m
    input_series:
      - {series: 'a3_anti_entropy_last_success_timestamp_seconds{job="a3", instance="n1"}', values: '0x60'}
      - {series: 'process_start_time_seconds{job="a3", instance="n1"}', values: '0x60'}
      - {series: 'a3_gossip_members{job="a3", instance="n1", state="alive"}', values: '3x60'}
    alert_rule_test:
      - eval_time: 20m
        alertname: A3AntiEntropyStalled
        exp_alerts:
          - exp_labels: {severity: warning, job: a3}
            exp_annotations:
              summary: 'Anti-entropy has stalled'
              description: 'No node has completed an anti-entropy round for ten minutes. A round normally runs every 30 s.'
              runbook_url: docs/runbooks/anti-entropy-stalled.md
  - name: A3AntiEntropyStalled stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_anti_entropy_last_success_timestamp_seconds{job="a3", instance="n1"}', values: '0+60x60'}
      - {series: 'process_start_time_seconds{job="a3", instance="n1"}', values: '0x60'}
      - {series: 'a3_gossip_members{job="a3", instance="n1", state="alive"}', values: '3x60'}
    alert_rule_test:
      - eval_time: 20m
        alertname: A3AntiEntropyStalled
        exp_alerts: []
  - name: A3AntiEntropyStalled stays quiet if the clocks are behind that of Prometheus
    interval: 1m
    input_series:
      - {series: 'a3_clock_time_seconds{job="a3", instance="n1"}', values: '_x19 0+60x40'}
      - {series: 'a3_anti_entropy_last_success_timestamp_seconds{job="a3", instance="n1"}', values: '_x19 0+60x40'}
      - {series: 'process_start_time_seconds{job="a3", instance="n1"}', values: '_x19 0x40'}
      - {series: 'a3_gossip_members{job="a3", instance="n1", state="alive"}', values: '3x60'}
    alert_rule_test:
      - {eval_time: 40m, alertname: A3AntiEntropyStalled, exp_alerts: []}
  - name: A3AntiEntropyFailing fires
    interval: 1m
    input_series:
      - {series: 'a3_anti_entropy_rounds_total{job="a3", instance="n1", result="failed"}', values: '0+2x60'}
      - {series: 'a3_anti_entropy_rounds_total{job="a3", instance="n1", result="in_step"}', values: '0+1x60'}
    alert_rule_test:
      - eval_time: 40m
        alertname: A3AntiEntropyFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1}
            exp_annotations:
              summary: 'Most anti-entropy rounds are failing on n1'
              description: 'For 15 minutes, more than half of the rounds that n1 started have failed.'
              runbook_url: docs/runbooks/anti-entropy-failing.md
  - name: A3AntiEntropyFailing stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_anti_entropy_rounds_total{job="a3", instance="n1", result="failed"}', values: '0+1x60'}
      - {series: 'a3_anti_entropy_rounds_total{job="a3", instance="n1", result="in_step"}', values: '0+2x60'}
    alert_rule_test:
      - eval_time: 40m
        alertname: A3AntiEntropyFailing
        exp_alerts: []
  - name: A3DamagedRows fires
    interval: 1m
    input_series:
      - {series: 'a3_store_damaged_rows_total{job="a3", instance="n1"}', values: '0 0 0 2x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: A3DamagedRows
        exp_alerts:
          - exp_labels: {severity: critical, job: a3, instance: n1}
            exp_annotations:
              summary: 'Damaged rows on n1'
              description: 'Rows on n1 failed their checksum within the last hour. They are not served, and are repaired from other copies.'
              runbook_url: docs/runbooks/damaged-rows.md
  - name: A3DamagedRows stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_store_damaged_rows_total{job="a3", instance="n1"}', values: '2x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: A3DamagedRows
        exp_alerts: []
  - name: A3DatabaseSetAside fires
    interval: 1m
    input_series:
      - {series: 'a3_store_set_aside_total{job="a3", instance="n1"}', values: '0 1x10'}
    alert_rule_test:
      - eval_time: 2m
        alertname: A3DatabaseSetAside
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1}
            exp_annotations:
              summary: 'n1 has lost its database'
              description: 'n1 found its database missing or corrupt at startup. It was set aside, and the node is fetching all its slots again.'
              runbook_url: docs/runbooks/database-set-aside.md
  - name: A3DatabaseSetAside stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_store_set_aside_total{job="a3", instance="n1"}', values: '0x10'}
    alert_rule_test:
      - eval_time: 2m
        alertname: A3DatabaseSetAside
        exp_alerts: []
  - name: A3VersionConflicts fires
    interval: 1m
    input_series:
      - {series: 'a3_store_version_conflicts_total{job="a3", instance="n1"}', values: '0 0 1x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: A3VersionConflicts
        exp_alerts:
          - exp_labels: {severity: critical, job: a3, instance: n1}
            exp_annotations:
              summary: 'Conflicting records with the same version on n1'
              description: 'n1 found two records with the same version but different contents. This should never happen unless files were restored.'
              runbook_url: docs/runbooks/version-conflicts.md
  - name: A3VersionConflicts stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_store_version_conflicts_total{job="a3", instance="n1"}', values: '1x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: A3VersionConflicts
        exp_alerts: []
  - name: A3StoreNotWritable fires
    interval: 1m
    input_series:
      - {series: 'a3_store_writable{job="a3", instance="n1"}', values: '1 0x10'}
    alert_rule_test:
      - eval_time: 2m
        alertname: A3StoreNotWritable
        exp_alerts:
          - exp_labels: {severity: critical, job: a3, instance: n1}
            exp_annotations:
              summary: 'n1 is rejecting writes'
              description: 'n1 cannot write to its store: its disk is full, or a write or sync failed.'
              runbook_url: docs/runbooks/store-not-writable.md
  - name: A3StoreNotWritable stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_store_writable{job="a3", instance="n1"}', values: '1x10'}
    alert_rule_test:
      - eval_time: 2m
        alertname: A3StoreNotWritable
        exp_alerts: []
  - name: A3NodeSick fires
    interval: 1m
    input_series:
      - {series: 'a3_node_sick{job="a3", instance="n1", cause="slow"}', values: '0 1x10'}
    alert_rule_test:
      - eval_time: 3m
        alertname: A3NodeSick
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1, cause: slow}
            exp_annotations:
              summary: 'n1 is degraded: slow'
              description: 'n1 is alive, but cannot do all of its work. The other nodes work around it as far as the replication factor allows.'
              runbook_url: docs/runbooks/node-sick.md
  - name: A3NodeSick stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_node_sick{job="a3", instance="n1", cause="slow"}', values: '0 0 0 1 0x10'}
      - {series: 'a3_node_sick{job="a3", instance="n1", cause="disk-full"}', values: '1x10'}
    alert_rule_test:
      - eval_time: 3m
        alertname: A3NodeSick
        exp_alerts: []
  - name: A3DiskFilling fires
    interval: 1m
    input_series:
      - {series: 'a3_store_disk_free_bytes{job="a3", instance="n1"}', values: '20000000000-200000000x90'}
    alert_rule_test:
      - eval_time: 70m
        alertname: A3DiskFilling
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1}
            exp_annotations:
              summary: 'n1 is running out of disk space'
              description: 'The disk on n1 has less than 2 GiB left, or will be full within four hours at the current rate.'
              runbook_url: docs/runbooks/disk-filling.md
  - name: A3DiskFilling stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_store_disk_free_bytes{job="a3", instance="n1"}', values: '20000000000-2000000x90'}
    alert_rule_test:
      - eval_time: 70m
        alertname: A3DiskFilling
        exp_alerts: []
  - name: A3DiskFilling stays quiet in a new cluster whose disk sees a burst of writes
    interval: 1m
    input_series:
      - {series: 'a3_store_disk_free_bytes{job="a3", instance="n1"}', values: '70000000000-500000000x8 66000000000x80'}
    alert_rule_test:
      - {eval_time: 8m, alertname: A3DiskFilling, exp_alerts: []}
      - {eval_time: 15m, alertname: A3DiskFilling, exp_alerts: []}
      - {eval_time: 60m, alertname: A3DiskFilling, exp_alerts: []}
  - name: A3WalLarge fires
    interval: 1m
    input_series:
      - {series: 'a3_store_wal_bytes{job="a3", instance="n1"}', values: '400000000x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: A3WalLarge
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1}
            exp_annotations:
              summary: 'The write-ahead log on n1 is over its limit'
              description: 'The write-ahead log on n1 has been over 300 MB for 15 minutes; its limit is 256 MiB.'
              runbook_url: docs/runbooks/wal-large.md
  - name: A3WalLarge stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_store_wal_bytes{job="a3", instance="n1"}', values: '200000000x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: A3WalLarge
        exp_alerts: []
  - name: A3ClockSkew fires
    interval: 1m
    input_series:
      - {series: 'a3_clock_skew_seconds{job="a3", instance="n1"}', values: '0 -45x10'}
    alert_rule_test:
      - eval_time: 4m
        alertname: A3ClockSkew
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1}
            exp_annotations:
              summary: 'The clock on n1 is skewed'
              description: 'The wall clock on n1 is more than 30 s away from the cluster median. Beyond CLOCK_SKEW_MAX (5 min), the node rejects writes.'
              runbook_url: docs/runbooks/clock-skew.md
  - name: A3ClockSkew stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_clock_skew_seconds{job="a3", instance="n1"}', values: '0 2x10'}
    alert_rule_test:
      - eval_time: 4m
        alertname: A3ClockSkew
        exp_alerts: []
  - name: A3StampsRefused fires
    interval: 1m
    input_series:
      - {series: 'a3_clock_stamps_refused_total{job="a3", instance="n1"}', values: '0 0 5x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: A3StampsRefused
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1}
            exp_annotations:
              summary: 'n1 is rejecting timestamps from the future'
              description: 'n1 rejected records whose timestamps were more than CLOCK_SKEW_MAX (5 min) ahead of its clock.'
              runbook_url: docs/runbooks/stamps-refused.md
  - name: A3StampsRefused stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_clock_stamps_refused_total{job="a3", instance="n1"}', values: '5x30'}
    alert_rule_test:
      - eval_time: 10m
        alertname: A3StampsRefused
        exp_alerts: []
  - name: A3EpochsDiffer fires
    interval: 1m
    input_series:
      - {series: 'a3_topology_epoch{job="a3", instance="n1"}', values: '2x20'}
      - {series: 'a3_topology_epoch{job="a3", instance="n2"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: A3EpochsDiffer
        exp_alerts:
          - exp_labels: {severity: warning, job: a3}
            exp_annotations:
              summary: 'The nodes have different topologies'
              description: 'Nodes have disagreed on the topology epoch for five minutes. They normally converge quickly.'
              runbook_url: docs/runbooks/epochs-differ.md
  - name: A3EpochsDiffer stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_topology_epoch{job="a3", instance="n1"}', values: '2x20'}
      - {series: 'a3_topology_epoch{job="a3", instance="n2"}', values: '1 1 2x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: A3EpochsDiffer
        exp_alerts: []
  - name: A3MeshPeerDisconnected fires
    interval: 1m
    input_series:
      - {series: 'a3_mesh_peer_connected{job="a3", instance="n1", peer="n2"}', values: '1 0x20'}
      - {series: 'up{job="a3", instance="n1"}', values: '1x20'}
      - {series: 'up{job="a3", instance="n2"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: A3MeshPeerDisconnected
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1, peer: n2}
            exp_annotations:
              summary: 'n1 cannot reach n2'
              description: 'For five minutes, n1 has been disconnected from n2, even though Prometheus can scrape every node.'
              runbook_url: docs/runbooks/mesh-peer-disconnected.md
  - name: A3MeshPeerDisconnected stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_mesh_peer_connected{job="a3", instance="n1", peer="n2"}', values: '1 0x20'}
      - {series: 'up{job="a3", instance="n1"}', values: '1x20'}
      - {series: 'up{job="a3", instance="n2"}', values: '0x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: A3MeshPeerDisconnected
        exp_alerts: []
  - name: A3MemberFlapping fires
    interval: 1m
    input_series:
      - {series: 'a3_gossip_renewals_total{job="a3", instance="n1"}', values: '0+1x30'}
    alert_rule_test:
      - eval_time: 12m
        alertname: A3MemberFlapping
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1}
            exp_annotations:
              summary: 'n1 is flapping between up and down'
              description: 'Other nodes have reported n1 as down more than three times in 15 minutes, even though it is running.'
              runbook_url: docs/runbooks/member-flapping.md
  - name: A3MemberFlapping stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_gossip_renewals_total{job="a3", instance="n1"}', values: '0 0 0 1x30'}
    alert_rule_test:
      - eval_time: 12m
        alertname: A3MemberFlapping
        exp_alerts: []
  - name: A3FileDescriptorsLow fires
    interval: 1m
    input_series:
      - {series: 'process_open_fds{job="a3", instance="n1"}', values: '900x20'}
      - {series: 'process_max_fds{job="a3", instance="n1"}', values: '1024x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: A3FileDescriptorsLow
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1}
            exp_annotations:
              summary: 'n1 is running out of file descriptors'
              description: 'n1 has used more than 80% of its file descriptors for five minutes.'
              runbook_url: docs/runbooks/file-descriptors-low.md
  - name: A3FileDescriptorsLow stays quiet
    interval: 1m
    input_series:
      - {series: 'process_open_fds{job="a3", instance="n1"}', values: '100x20'}
      - {series: 'process_max_fds{job="a3", instance="n1"}', values: '1024x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: A3FileDescriptorsLow
        exp_alerts: []
  - name: A3CertificateExpires fires
    interval: 1m
    input_series:
      - {series: 'a3_tls_certificate_expiry_timestamp_seconds{job="a3", instance="n1"}', values: '1000000x90'}
    alert_rule_test:
      - eval_time: 70m
        alertname: A3CertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1}
            exp_annotations:
              summary: 'The TLS certificate on n1 is about to expire'
              description: 'The TLS_CERT certificate on n1 expires within 14 days, or has expired.'
              runbook_url: docs/runbooks/certificate-expires.md
  - name: A3CertificateExpires stays quiet
    interval: 1m
    input_series:
      - {series: 'a3_tls_certificate_expiry_timestamp_seconds{job="a3", instance="n1"}', values: '2000000x90'}
      - {series: 'a3_tls_certificate_expiry_timestamp_seconds{job="a3", instance="n2"}', values: '0x90'}
    alert_rule_test:
      - eval_time: 70m
        alertname: A3CertificateExpires
        exp_alerts: []
