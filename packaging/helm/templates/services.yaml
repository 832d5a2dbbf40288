# For clients: the nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "a3.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "a3.nodeLabels" . | nindent 4 }}
  ports:
    - {name: rest, port: 8001, targetPort: rest}
---
# For SEEDS and for Prometheus: all nodes.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{- include "a3.nodeLabels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "a3.nodeLabels" . | nindent 4 }}
  ports:
    - {name: rest, port: 8001, targetPort: rest}
    - {name: mesh, port: 50051, targetPort: mesh}
