# docs/operations/kubernetes.md shows how to use these values.

# An image built from the Dockerfile, with its registry and tag.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# The number of nodes, at least 3. Change it with `helm upgrade`, which lets members leave first.
replicas: 3
# Copies of each key in a new cluster. Later, `a3 replication-factor` changes it.
copies: 3

# TLS and access tokens. Without them, every pod that reaches a node can read and write all data.
secured: true
# A Secret with the key `cluster.pem`, from `a3 ca new`. By default the chart creates one.
# Set it if your tool renders the chart without access to Kubernetes, as Argo CD does.
caSecret: ""

# Further settings of docs/settings.md, such as `VALUE_BYTES_MAX: 4MiB`. Write numbers in quotes.
settings: {}
# Further names by which clients call the nodes, such as that of a load balancer.
hosts: []
clusterDomain: cluster.local

service:
  type: ClusterIP
  annotations: {}
  # Whether a pod that is cut off from most members leaves the service.
  needsMajority: true

# To change these later, follow "Larger volumes" in docs/operations/kubernetes.md.
storage:
  size: 10Gi
  # Empty for the default class.
  className: ""

# A node divides its memory limit among its connections, queues and caches: see MEMORY_BYTES_MAX.
resources:
  requests: {cpu: 250m, memory: 256Mi}
  limits: {memory: 1Gi}

# What happens to a pod that cannot be spread evenly: ScheduleAnyway or DoNotSchedule.
spread:
  hosts: ScheduleAnyway
  zones: ScheduleAnyway
nodeSelector: {}
tolerations: []
podAnnotations: {}

backup:
  # A PersistentVolumeClaim for the backups. Without one there are none.
  claim: ""
  schedule: "17 2 * * *"
  keep: 7
  # The alert fires if no backup has succeeded for this long.
  overdueHours: 26
  # The folder of the backup to restore, such as 20261129T021700123Z. By default it is the last one.
  restoreFrom: ""

monitoring:
  # These two need the Prometheus Operator.
  serviceMonitor: false
  alerts: false
  # A ConfigMap for the sidecar of Grafana.
  dashboards: false
  # A Secret with the keys `ca.pem` and `token`, by which Prometheus reads secured nodes.
  secret: ""
  # The label `job` of the metrics. The dashboards tell the clusters of one Prometheus apart by it.
  job: a3
  # The labels by which your Prometheus selects ServiceMonitors and rules.
  labels: {}
