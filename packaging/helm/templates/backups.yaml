{{- with .Values.backup }}{{ if .claim }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $.Release.Name }}-backup
  labels: {{- include "a3.labels" $ | nindent 4 }}
spec:
  schedule: {{ quote .schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        {{- include "a3.jobPod" (list $ (list "backup" "--cluster" "/backups" "--keep" (toString .keep)) .claim) | nindent 8 }}
---
# It never runs by itself. It is the template for packaging/restore and `kubectl create job --from`.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $.Release.Name }}-restore
  labels: {{- include "a3.labels" $ | nindent 4 }}
spec:
  suspend: true
  schedule: "0 0 30 2 *"
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        {{- include "a3.jobPod" (list $ (list "restore" (print "/backups/" .restoreFrom)) .claim) | nindent 8 }}
{{- end }}{{ end }}
