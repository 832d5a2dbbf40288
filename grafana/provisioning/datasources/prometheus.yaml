apiVersion: 1
datasources:
  - name: Prometheus
    uid: a3-prometheus
    type: prometheus
    access: proxy
    url: http://prometheus:9090
    isDefault: true
    jsonData:
      # The scrape interval of prometheus.compose.yml. $__rate_interval is derived from it.
      timeInterval: 5s
