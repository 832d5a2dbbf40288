{{- $name := .Release.Name }}
{{- $service := printf "%s.%s.svc" $name .Release.Namespace }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,43}$" $name) }}
{{- fail "the name of the release must begin with a letter, have no dot, and at most 44 characters" }}
{{- end }}
{{- if lt (int .Values.replicas) (int .Values.copies) }}
{{- fail "replicas must be at least copies" }}
{{- end }}
{{- $hosts := concat (list $name (print $name "." .Release.Namespace) $service (print $service "." .Values.clusterDomain)) .Values.hosts }}
{{- $fixed := dict
  "NODE_NUM" "hostname"
  "SEEDS" (printf "%s-nodes.%s.svc.%s:50051" $name .Release.Namespace .Values.clusterDomain)
  "REPLICATION_FACTOR" .Values.copies
  "HTTP_HOSTS" (join "," $hosts)
  "HTTP_PORT" 8001
  "GRPC_PORT" 50051
  "DATA_DIR" "/var/lib/a3"
  "REJOIN" true }}
{{- $_ := ternary (dict "CLUSTER_CA" "/etc/a3/cluster.pem") (dict "MESH_INSECURE" true) .Values.secured | merge $fixed }}
{{- range $setting := keys $fixed | concat (list "CLUSTER_SIZE" "ADVERTISE_ADDR" "ZONE") }}
{{- if hasKey $.Values.settings $setting }}
{{- fail (printf "settings.%s: the chart sets it; see values.yaml for what you can change" $setting) }}
{{- end }}
{{- end }}
{{- $settings := merge (dict) $fixed .Values.settings (dict "BIND_ADDR" "0.0.0.0" "DRAIN_TIME" "8s") }}
# The size is no part of the pods' template, so that scaling restarts no node.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-size
  labels: {{- include "a3.labels" . | nindent 4 }}
data:
  CLUSTER_SIZE: {{ quote .Values.replicas }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "a3.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-nodes
  # No node is ready before all have bootstrapped the cluster. Updates still take one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "a3.nodeLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "a3.nodeLabels" . | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "a3.pod" . | nindent 6 }}
      # The longest DRAIN_TIME, and the stop.
      terminationGracePeriodSeconds: 75
      topologySpreadConstraints:
        {{- range $key, $rule := dict "kubernetes.io/hostname" .Values.spread.hosts "topology.kubernetes.io/zone" .Values.spread.zones }}
        - topologyKey: {{ $key }}
          maxSkew: 1
          whenUnsatisfiable: {{ $rule }}
          labelSelector:
            matchLabels: {{- include "a3.nodeLabels" $ | nindent 14 }}
        {{- end }}
      containers:
        - {{- include "a3.container" . | nindent 10 }}
          args: [serve]
          env:
            # Gossip spreads a new address at once. A DNS cache would keep the old one for 30 s.
            - {name: ADVERTISE_ADDR, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            - {name: CLUSTER_SIZE, valueFrom: {configMapKeyRef: {name: {{ $name }}-size, key: CLUSTER_SIZE}}}
            {{- range $setting, $value := $settings }}
            {{- /* Kubernetes would replace $(NAME) with a variable. */}}
            - {name: {{ quote $setting }}, value: {{ toString $value | replace "$" "$$" | quote }}}
            {{- end }}
          ports:
            - {name: rest, containerPort: 8001}
            - {name: mesh, containerPort: 50051}
          # An upgrade or a check of a large database takes minutes.
          startupProbe: {httpGet: {path: /livez, port: rest}, periodSeconds: 2, failureThreshold: 1800}
          livenessProbe: {httpGet: {path: /livez, port: rest}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
          # It must fail well within DRAIN_TIME.
          readinessProbe:
            httpGet:
              path: /readyz
              port: rest
              {{- /* With --reuse-values, a release that was installed by 0.3.0 still lacks this value. */}}
              {{- if dig "needsMajority" true .Values.service }}
              httpHeaders: [{name: A3-Majority, value: "true"}]
              {{- end }}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/a3}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.secured }}
            - {name: ca, mountPath: /etc/a3, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- if .Values.secured }}
        - {{- include "a3.caVolume" . | nindent 10 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ quote .Values.storage.size }}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "a3.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "a3.nodeLabels" . | nindent 6 }}
