# Each alert has two tests in tests/: one in which it fires, and one in which it does not.
# `runbook_url` is a path in the repository. Your notification template can put the address of your copy before it.
# The scrape job of the nodes is called `a3`, as in ../prometheus.yml. Every selector names it, here and in
# recording.yml, so that the rules of one cluster ignore another. The Helm chart replaces that text.
groups:
  - name: a3-availability
    rules:
      - alert: A3NodeDown
        # If no node can be scraped, the cause may be Prometheus's own token. A3ClusterSilent covers that.
        expr: up{job="a3"} == 0 and on (job) up{job="a3"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} is down'
          description: 'Prometheus has failed to scrape {{ $labels.instance }} for a minute. Fallbacks are storing its writes as hints.'
          runbook_url: docs/runbooks/node-down.md
      - alert: A3NodeCrashing
        # The range bridges the scrapes that fail while the node is down.
        expr: max by (job, instance) (max_over_time(a3_node_warning{job="a3", cause="crashes"}[2m])) == 1
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} keeps crashing'
          description: '{{ $labels.instance }} has crashed at least three times within an hour, and has not run for ten minutes since.'
          runbook_url: docs/runbooks/node-down.md
      - alert: A3NodeMissing
        expr: job:a3_nodes_missing:count{job="a3"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'A member is missing from the scrape targets'
          description: 'The cluster has more members than Prometheus has targets. A pod has no address, or the list of targets is incomplete.'
          runbook_url: docs/runbooks/node-missing.md
      - alert: A3ClusterSilent
        expr: absent(a3_node_ready{job="a3"}) or on (job) max by (job) (up{job="a3"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'No node is reporting metrics'
          description: 'Prometheus has received no metrics from any node for a minute. Either all nodes are down, or they refuse the token of Prometheus.'
          runbook_url: docs/runbooks/cluster-silent.md
      - alert: A3NodeNotReady
        expr: a3_node_ready{job="a3"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} is up but not ready'
          description: '{{ $labels.instance }} has not served clients for two minutes even though its process is running.'
          runbook_url: docs/runbooks/node-not-ready.md
      - alert: A3SlotsLost
        expr: max by (job) (a3_ring_slots{job="a3", health="lost"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: 'Some keys cannot be served'
          description: 'At least one node sees slots with too few reachable nodes for a quorum. Listings and requests for their keys fail with 503, but may still work with consistency=one.'
          runbook_url: docs/runbooks/slots-lost.md
      - alert: A3SlotsStoodIn
        expr: max by (job) (a3_ring_slots{job="a3", health="stood_in"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Some keys are being served by fallbacks'
          description: 'For ten minutes, some slots have had fewer than a majority of their home replicas. Fallbacks serve them, so linearizable requests and conditional writes for their keys fail.'
          runbook_url: docs/runbooks/slots-stood-in.md
  - name: a3-service
    rules:
      - alert: A3OperationsFailing
        expr: job:a3_operation_failures:ratio_rate5m{job="a3"} > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'More than 1% of operations are failing'
          description: 'The operation failure rate has been above 1% for five minutes.'
          runbook_url: docs/runbooks/operations-failing.md
      - alert: A3WritesUnknown
        expr: sum by (job) (rate(a3_write_failures_total{job="a3", outcome="unknown"}[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Writes are failing with an unknown outcome'
          description: 'For five minutes, more than one write every ten seconds has failed with an unknown outcome.'
          runbook_url: docs/runbooks/writes-unknown.md
      - alert: A3LatencyHigh
        expr: job_operation:a3_operation_duration_seconds:p99_rate5m{job="a3"} > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The p99 latency of {{ $labels.operation }} is over 250 ms'
          description: 'For ten minutes, the slowest 1% of these operations have taken longer than 250 ms.'
          runbook_url: docs/runbooks/latency-high.md
      - alert: A3RequestsShed
        expr: sum by (job, instance) (rate(a3_http_requests_shed_total{job="a3"}[5m])) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} is shedding load'
          description: '{{ $labels.instance }} has too many requests in progress, and is rejecting new ones with 503 and Retry-After.'
          runbook_url: docs/runbooks/requests-shed.md
      - alert: A3TokenRefused
        expr: max by (job, token, cause) (a3_token_warning{job="a3", cause!="expiring"}) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'The access token {{ $labels.token }} is refused: {{ $labels.cause }}'
          description: 'For at least two minutes, a node has refused every request with the access token {{ $labels.token }}.'
          runbook_url: docs/runbooks/token-refused.md
      - alert: A3TokenExpires
        expr: max by (job, token) (a3_token_warning{job="a3", cause="expiring"}) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'The access token {{ $labels.token }} is about to expire'
          description: 'A client uses the access token {{ $labels.token }}, which is near the end of its life. a3 token ls shows when it expires.'
          runbook_url: docs/runbooks/token-refused.md
  - name: a3-healing
    rules:
      - alert: A3HintsOld
        expr: a3_hints_oldest_age_seconds{job="a3"} > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Hints on {{ $labels.instance }} are over an hour old'
          description: '{{ $labels.instance }} has been unable to deliver some hints for more than an hour. After HINT_WINDOW (3 h), hints that did not count toward a write quorum are dropped.'
          runbook_url: docs/runbooks/hints-old.md
      - alert: A3HintsDropped
        expr: sum by (job, instance) (increase(a3_hints_dropped_total{job="a3"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} is dropping hints'
          description: 'Hints on {{ $labels.instance }} outlived HINT_WINDOW and were dropped. Anti-entropy has to repair those copies.'
          runbook_url: docs/runbooks/hints-dropped.md
      - alert: A3AntiEntropyStalled
        expr: >-
          job:a3_anti_entropy_last_success:age_seconds{job="a3"} > 600
          and on (job) max by (job) (sum by (job, instance) (a3_gossip_members{job="a3"})) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Anti-entropy has stalled'
          description: 'No node has completed an anti-entropy round for ten minutes. A round normally runs every 30 s.'
          runbook_url: docs/runbooks/anti-entropy-stalled.md
      - alert: A3AntiEntropyFailing
        expr: >-
          sum by (job, instance) (rate(a3_anti_entropy_rounds_total{job="a3", result="failed"}[15m]))
          / (sum by (job, instance) (rate(a3_anti_entropy_rounds_total{job="a3"}[15m])) > 0) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'Most anti-entropy rounds are failing on {{ $labels.instance }}'
          description: 'For 15 minutes, more than half of the rounds that {{ $labels.instance }} started have failed.'
          runbook_url: docs/runbooks/anti-entropy-failing.md
      - alert: A3ScrubOverdue
        expr: job_instance:a3_scrub_last_success:age_seconds{job="a3"} > 2 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has not verified its rows for two days'
          description: 'The daily scrub, which verifies every row on {{ $labels.instance }}, has not completed for two days.'
          runbook_url: docs/runbooks/scrub-overdue.md
      - alert: A3TombstonesWait
        expr: a3_tombstones_waiting_members{job="a3"} > 0 and a3_tombstones_oldest_age_seconds{job="a3"} > 2 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: 'A member is blocking the tombstone purge on {{ $labels.instance }}'
          description: '{{ $labels.instance }} has tombstones that are two days old, twice GC_GRACE (24 h). It is waiting for {{ $value }} of the members before it can purge them. GET /tombstones lists the reasons.'
          runbook_url: docs/runbooks/tombstones-wait.md
  - name: a3-storage
    rules:
      - alert: A3DamagedRows
        expr: sum by (job, instance) (increase(a3_store_damaged_rows_total{job="a3"}[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: 'Damaged rows on {{ $labels.instance }}'
          description: 'Rows on {{ $labels.instance }} failed their checksum within the last hour. They are not served, and are repaired from other copies.'
          runbook_url: docs/runbooks/damaged-rows.md
      - alert: A3DatabaseSetAside
        expr: a3_store_set_aside_total{job="a3"} > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has lost its database'
          description: '{{ $labels.instance }} found its database missing or corrupt at startup. It was set aside, and the node is fetching all its slots again.'
          runbook_url: docs/runbooks/database-set-aside.md
      - alert: A3DiskLost
        expr: a3_node_warning{job="a3", cause=~"empty-directory|disk-rolled-back"} == 1
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has lost the data on its disk: {{ $labels.cause }}'
          description: '{{ $labels.instance }} started with an empty or outdated data directory, and had to fetch its slots again. Its volume may not be mounted.'
          runbook_url: docs/runbooks/database-set-aside.md
      - alert: A3BackupOverdue
        # The Helm chart replaces the number of hours with backup.overdueHours.
        expr: min by (job) (a3_cluster_backup_age_seconds{job="a3"} > 0) > 26 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The backups of the cluster have stopped'
          description: 'The last complete backup finished {{ $value | humanizeDuration }} ago.'
          runbook_url: docs/runbooks/backup-overdue.md
      - alert: A3VersionConflicts
        expr: sum by (job, instance) (increase(a3_store_version_conflicts_total{job="a3"}[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: 'Conflicting records with the same version on {{ $labels.instance }}'
          description: '{{ $labels.instance }} found two records with the same version but different contents. This should never happen unless files were restored.'
          runbook_url: docs/runbooks/version-conflicts.md
      - alert: A3StoreNotWritable
        expr: a3_store_writable{job="a3"} == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} is rejecting writes'
          description: '{{ $labels.instance }} cannot write to its store: its disk is full, or a write or sync failed.'
          runbook_url: docs/runbooks/store-not-writable.md
      - alert: A3NodeSick
        expr: a3_node_sick{job="a3", cause!="disk-full"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} is degraded: {{ $labels.cause }}'
          description: '{{ $labels.instance }} is alive, but cannot do all of its work. The other nodes work around it as far as the replication factor allows.'
          runbook_url: docs/runbooks/node-sick.md
      - alert: A3DiskFilling
        # The prediction needs 45 minutes of history, or it would extend a short burst of writes.
        expr: >-
          a3_store_disk_free_bytes{job="a3"} < 2147483648
          or predict_linear(a3_store_disk_free_bytes{job="a3"}[1h], 4 * 3600) < 0
          and count_over_time(a3_store_disk_free_bytes{job="a3"}[15m] offset 45m)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} is running out of disk space'
          description: 'The disk on {{ $labels.instance }} has less than 2 GiB left, or will be full within four hours at the current rate.'
          runbook_url: docs/runbooks/disk-filling.md
      - alert: A3WalLarge
        expr: a3_store_wal_bytes{job="a3"} > 300000000
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'The write-ahead log on {{ $labels.instance }} is over its limit'
          description: 'The write-ahead log on {{ $labels.instance }} has been over 300 MB for 15 minutes; its limit is 256 MiB.'
          runbook_url: docs/runbooks/wal-large.md
  - name: a3-clocks
    rules:
      - alert: A3ClockSkew
        expr: abs(a3_clock_skew_seconds{job="a3"}) > 30
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'The clock on {{ $labels.instance }} is skewed'
          description: 'The wall clock on {{ $labels.instance }} is more than 30 s away from the cluster median. Beyond CLOCK_SKEW_MAX (5 min), the node rejects writes.'
          runbook_url: docs/runbooks/clock-skew.md
      - alert: A3StampsRefused
        expr: sum by (job, instance) (increase(a3_clock_stamps_refused_total{job="a3"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} is rejecting timestamps from the future'
          description: '{{ $labels.instance }} rejected records whose timestamps were more than CLOCK_SKEW_MAX (5 min) ahead of its clock.'
          runbook_url: docs/runbooks/stamps-refused.md
  - name: a3-membership
    rules:
      - alert: A3NodeAlone
        expr: job_instance:a3_node_alone:bool{job="a3"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} has formed a cluster of its own'
          description: 'The clients of {{ $labels.instance }} do not see the keys of the other nodes. It has probably started without SEEDS on an empty data directory.'
          runbook_url: docs/runbooks/node-alone.md
      - alert: A3EpochsDiffer
        expr: max by (job) (a3_topology_epoch{job="a3"}) - min by (job) (a3_topology_epoch{job="a3"} > 0) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The nodes have different topologies'
          description: 'Nodes have disagreed on the topology epoch for five minutes. They normally converge quickly.'
          runbook_url: docs/runbooks/epochs-differ.md
      - alert: A3ChangeStalled
        expr: max by (job) (a3_node_warning{job="a3", cause="change-stalled"}) == 1
        labels: {severity: warning}
        annotations:
          summary: 'A topology change has stalled'
          description: 'A topology change has made no progress for three minutes, and no other can start. a3 change shows what it is waiting for.'
          runbook_url: docs/runbooks/change-stalled.md
      - alert: A3MeshPeerDisconnected
        expr: >-
          a3_mesh_peer_connected{job="a3"} == 0
          unless on (job) (up{job="a3"} == 0 or job:a3_nodes_missing:count{job="a3"} > 0 or job_instance:a3_node_alone:bool{job="a3"} == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} cannot reach {{ $labels.peer }}'
          description: 'For five minutes, {{ $labels.instance }} has been disconnected from {{ $labels.peer }}, even though Prometheus can scrape every node.'
          runbook_url: docs/runbooks/mesh-peer-disconnected.md
      - alert: A3MemberFlapping
        expr: sum by (job, instance) (increase(a3_gossip_renewals_total{job="a3"}[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} is flapping between up and down'
          description: 'Other nodes have reported {{ $labels.instance }} as down more than three times in 15 minutes, even though it is running.'
          runbook_url: docs/runbooks/member-flapping.md
  - name: a3-process
    rules:
      - alert: A3FileDescriptorsLow
        expr: process_open_fds{job="a3"} / process_max_fds{job="a3"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} is running out of file descriptors'
          description: '{{ $labels.instance }} has used more than 80% of its file descriptors for five minutes.'
          runbook_url: docs/runbooks/file-descriptors-low.md
      - alert: A3SettingUnsafe
        expr: a3_node_warning{job="a3", cause=~"http-insecure|mesh-insecure|durability-normal|prefix-rules-differ"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'A setting on {{ $labels.instance }} weakens a promise: {{ $labels.cause }}'
          description: 'For five minutes, {{ $labels.instance }} has run with a setting that weakens security or durability, or that differs from the other members.'
          runbook_url: docs/runbooks/setting-unsafe.md
      - alert: A3CertificateExpires
        expr: (a3_tls_certificate_expiry_timestamp_seconds{job="a3"} > 0) - time() < 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: 'The TLS certificate on {{ $labels.instance }} is about to expire'
          description: 'The TLS_CERT certificate on {{ $labels.instance }} expires within 14 days, or has expired.'
          runbook_url: docs/runbooks/certificate-expires.md
