# Precomputed queries. Their names follow the convention of Prometheus: level:metric:operation.
groups:
  - name: a3-recording
    rules:
      - record: job_operation_consistency:a3_operations:rate5m
        expr: sum by (job, operation, consistency) (rate(a3_operation_duration_seconds_count{job="a3"}[5m]))
      # Without operations there is no ratio.
      - record: job:a3_operation_failures:ratio_rate5m
        expr: |-
          sum by (job) (rate(a3_operation_failures_total{job="a3"}[5m]))
            / (sum by (job) (rate(a3_operation_duration_seconds_count{job="a3"}[5m])) > 0)
      - record: job_operation:a3_operation_duration_seconds:p99_rate5m
        expr: |-
          histogram_quantile(0.99, sum by (job, operation, le) (rate(a3_operation_duration_seconds_bucket{job="a3"}[5m]))) >= 0
      - record: job_instance:a3_operation_duration_seconds:p99_rate5m
        expr: |-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(a3_operation_duration_seconds_bucket{job="a3"}[5m]))) >= 0
      # The worst view of any node: a node that is cut off sees what its clients see.
      - record: job_health:a3_ring_slots:max
        expr: max by (job, health) (a3_ring_slots{job="a3"})
      # It is 0 if all nodes are down. After a restart of Prometheus, a dead node's last sample stays for five minutes.
      - record: job:a3_nodes_ready:sum
        expr: sum by (job) (a3_node_ready{job="a3"} unless on (job, instance) up{job="a3"} == 0) or 0 * sum by (job) (up{job="a3"})
      # Members minus targets. A node has one series for each other member.
      - record: job:a3_nodes_missing:count
        expr: |-
          max by (job) (count by (job, instance) (a3_mesh_peer_connected{job="a3"})) + 1
            - count by (job) (up{job="a3"})
      # 1 for a node that serves as a cluster of one, although other nodes of the job serve too.
      - record: job_instance:a3_node_alone:bool
        expr: |-
          (sum by (job, instance) (a3_node_ready{job="a3"}) == 1 unless on (job, instance) a3_mesh_peer_connected{job="a3"})
            and on (job) job:a3_nodes_ready:sum{job="a3"} > 1
            or 0 * sum by (job, instance) (a3_node_ready{job="a3"})
      - record: job:a3_hints_pending:sum
        expr: sum by (job) (a3_hints_pending{job="a3"}) or sum by (job) (a3_hints_oldest_age_seconds{job="a3"}) * 0
      # 1 where each node has keys in proportion to its slots, 2 where a node has twice its share.
      - record: job:a3_store_keys:imbalance
        expr: |-
          max by (job) (a3_store_keys{job="a3"} / (a3_ring_slots_owned{job="a3"} > 0))
            / (sum by (job) (a3_store_keys{job="a3"}) / sum by (job) (a3_ring_slots_owned{job="a3"}) > 0)
      # Time since any node completed a round, or started. The node with the lower number starts the rounds of a pair.
      # Ages are measured on the node's own clock, or on that of Prometheus for a node that is not upgraded yet.
      - record: job:a3_anti_entropy_last_success:age_seconds
        expr: |-
          min by (job) ((a3_clock_time_seconds{job="a3"} or timestamp(process_start_time_seconds{job="a3"}))
            - (a3_anti_entropy_last_success_timestamp_seconds{job="a3"} > process_start_time_seconds{job="a3"}
            or (process_start_time_seconds{job="a3"} and a3_anti_entropy_last_success_timestamp_seconds{job="a3"})))
      - record: job_instance:a3_scrub_last_success:age_seconds
        expr: |-
          (a3_clock_time_seconds{job="a3"} or timestamp(process_start_time_seconds{job="a3"}))
            - (a3_scrub_last_success_timestamp_seconds{job="a3"} > process_start_time_seconds{job="a3"}
            or (process_start_time_seconds{job="a3"} and a3_scrub_last_success_timestamp_seconds{job="a3"}))
