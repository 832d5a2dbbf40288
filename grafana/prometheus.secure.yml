# prometheus.yml for the secured nodes of compose.secure.yaml, which creates the two files below.
global:
  scrape_interval: 5s
  scrape_timeout: 4s
  evaluation_interval: 5s

rule_files:
  - rules/*.yml

scrape_configs:
  - job_name: a3
    scheme: https
    tls_config: {ca_file: /etc/a3/ca.pem}
    authorization: {credentials_file: /etc/a3/token}
    static_configs:
      - targets: [node1:8001, node2:8002, node3:8003]
