# Runs three nodes, Prometheus and Grafana on one machine. Start them with
# `docker compose up --build`, or with docker-compose 1.29.
#   http://127.0.0.1:8001/   REST and the console of node 1 (8002 and 8003: nodes 2 and 3)
#   http://127.0.0.1:9090/   Prometheus, with the alerts of grafana/rules/
#   http://127.0.0.1:3000/   Grafana, with three dashboards
# All ports are published on loopback only, because the nodes have no CA, so there is no login.

x-node: &node
  # Each node has its own tag, because parallel builds of one tag can fail. The layers are shared.
  build: .
  restart: unless-stopped
  stop_grace_period: 30s

x-environment: &environment
  CLUSTER_SIZE: "3"
  # Locks and conditions need three copies to survive a dead node.
  REPLICATION_FACTOR: "2"
  SEEDS: node1:50051,node2:50052,node3:50053
  BIND_ADDR: 0.0.0.0
  # The nodes share one machine. By default, each would plan with half of it.
  MEMORY_BYTES_MAX: 1GiB
  # The DNS names that you use for the nodes, separated by commas. Requests to other names are
  # rejected, so that a web page cannot reach a node through DNS rebinding. localhost, IP addresses
  # and names without a dot are always allowed.
  HTTP_HOSTS: localhost
  # The mesh needs no TLS, because it uses only the private network of these containers.
  # compose.secure.yaml adds TLS and access tokens.
  MESH_INSECURE: "true"

services:
  node1:
    <<: *node
    image: a3-store:local
    environment:
      <<: *environment
      NODE_NUM: "1"
      ADVERTISE_ADDR: node1
    ports: ["127.0.0.1:8001:8001"]
    volumes: ["node1:/var/lib/a3"]

  node2:
    <<: *node
    image: a3-store:node2
    environment:
      <<: *environment
      NODE_NUM: "2"
      ADVERTISE_ADDR: node2
    ports: ["127.0.0.1:8002:8002"]
    volumes: ["node2:/var/lib/a3"]

  node3:
    <<: *node
    image: a3-store:node3
    environment:
      <<: *environment
      NODE_NUM: "3"
      ADVERTISE_ADDR: node3
    ports: ["127.0.0.1:8003:8003"]
    volumes: ["node3:/var/lib/a3"]

  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./grafana/prometheus.compose.yml:/etc/prometheus/prometheus.yml:ro
      - ./grafana/rules:/etc/prometheus/rules:ro
      - prometheus:/prometheus

  grafana:
    image: grafana/grafana:12.4.10
    restart: unless-stopped
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/overview.json
    volumes:
      # Mounting all of provisioning/ would hide other directories that Grafana expects there.
      - ./grafana/provisioning/dashboards:/etc/grafana/provisioning/dashboards:ro
      - ./grafana/provisioning/datasources:/etc/grafana/provisioning/datasources:ro
      - ./grafana/dashboards:/etc/grafana/dashboards:ro
      - grafana:/var/lib/grafana

volumes:
  node1:
  node2:
  node3:
  prometheus:
  grafana:
