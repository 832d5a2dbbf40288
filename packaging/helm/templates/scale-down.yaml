{{- /* Only a scale-down has this job, so that an upgrade can also repair a cluster that is down. */}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- if gt (dig "spec" "replicas" (include "a3.lastReplicas" .) $running | int) (int .Values.replicas) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-scale-down
  labels: {{- include "a3.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 1
  template:
    {{- include "a3.jobPod" (list . (list "leave" "--yes" "--above" (toString .Values.replicas)) "") | nindent 4 }}
{{- end }}
