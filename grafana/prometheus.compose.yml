# prometheus.yml for the nodes of compose.yaml, which have their own host names.
global:
  scrape_interval: 5s
  scrape_timeout: 4s
  evaluation_interval: 5s

rule_files:
  - rules/*.yml

scrape_configs:
  - job_name: a3
    static_configs:
      - targets: [node1:8001, node2:8002, node3:8003]
