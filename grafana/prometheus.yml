# Scrapes the three nodes of `a3 dev` on this machine. For another cluster, list the REST address
# of each node as a target.
global:
  scrape_interval: 5s
  scrape_timeout: 4s
  evaluation_interval: 5s

# Without an Alertmanager, the alerts appear at /alerts of Prometheus and on the overview dashboard.
rule_files:
  - rules/*.yml

scrape_configs:
  # The alerts use this name.
  - job_name: a3
    static_configs:
      - targets: [127.0.0.1:8001, 127.0.0.1:8002, 127.0.0.1:8003]
