# Secures the cluster of compose.yaml: TLS between the nodes, HTTPS and access tokens for clients.
#   docker compose -f compose.yaml -f compose.secure.yaml up --build
# The first start creates the CA in the volume `ca`. docs/security.md shows how clients get in.
# Prometheus and Grafana still have no login.

x-node: &node
  environment:
    CLUSTER_CA: /etc/a3/cluster.pem
    MESH_INSECURE: "false"
  volumes: ["ca:/etc/a3:ro"]
  depends_on:
    ca: {condition: service_completed_successfully}

# These services run one command and end. They write to /var/lib/a3, which the image's user owns.
x-command: &command
  entrypoint: [/bin/sh, -ec]
  working_dir: /var/lib/a3
  healthcheck: {disable: true}

services:
  ca:
    <<: *command
    # This runs before node1, for which docker-compose 1.29 has not built the image yet.
    image: a3-store:ca
    build: .
    command: ["[ -e cluster.pem ] || a3 ca new cluster.pem"]
    volumes: ["ca:/var/lib/a3"]

  node1: *node
  node2: *node
  node3: *node

  # Prometheus gets the certificate and a token for metrics, and never the key of the CA.
  prometheus-token:
    <<: *command
    image: a3-store:local
    pull_policy: never
    command:
      - |
        a3 ca cert > ca.pem
        [ -s token ] || a3 token create prometheus --metrics --host node1:8001 > token
    environment:
      CLUSTER_CA: /etc/a3/cluster.pem
    volumes: ["ca:/etc/a3:ro", "prometheus-token:/var/lib/a3"]
    depends_on:
      node1: {condition: service_healthy}

  prometheus:
    volumes:
      - ./grafana/prometheus.secure.yml:/etc/prometheus/prometheus.yml:ro
      - prometheus-token:/etc/a3:ro
    depends_on:
      prometheus-token: {condition: service_completed_successfully}

volumes:
  ca:
  prometheus-token:
