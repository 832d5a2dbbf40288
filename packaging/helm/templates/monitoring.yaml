{{- $monitoring := .Values.monitoring }}
{{- $labels := merge (include "a3.labels" . | fromYaml) $monitoring.labels }}
{{- if $monitoring.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {{- include "a3.nodeLabels" . | nindent 6 }}
  endpoints:
    - port: rest
      interval: 15s
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ quote $monitoring.job }}}
        # The address of a pod changes with each restart.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
      {{- if .Values.secured }}
      {{- $secret := required "set monitoring.secret to a Secret with ca.pem and token" $monitoring.secret | quote }}
      scheme: https
      tlsConfig: {ca: {secret: {name: {{ $secret }}, key: ca.pem}}}
      authorization: {credentials: {name: {{ $secret }}, key: token}}
      {{- end }}
{{- end }}
{{- if $monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson $labels }}
spec:
  groups:
    {{- /* Two releases may have the same job. The operator gives their targets these labels. */}}
    {{- $own := ternary (dict "namespace" .Release.Namespace "service" (print .Release.Name "-nodes")) dict $monitoring.serviceMonitor }}
    {{- $selector := printf "job=%q" $monitoring.job }}
    {{- range $label, $value := $own }}{{ $selector = printf "%s, %s=%q" $selector $label $value }}{{ end }}
    {{- range $file := list "rules/recording.yml" "rules/alerts.yml" }}
    {{- $rules := $.Files.Get $file | replace `job="a3"` $selector | fromYaml }}
    {{- range $rules.groups }}{{ range .rules }}{{ $_ := merge (.labels | default dict) $own | set . "labels" }}{{ end }}{{ end }}
    {{- required (print $file " is missing: it is a link into grafana/") $rules.groups | toYaml | nindent 4 }}
    {{- end }}
    {{- if .Values.backup.claim }}
    {{- $job := printf `{namespace=%q, cronjob="%s-backup"}` .Release.Namespace .Release.Name }}
    - name: a3-backups
      rules:
        # These metrics are from kube-state-metrics. The first one is absent before the first success.
        - alert: A3BackupOverdue
          expr: >-
            time() - (max by (namespace, cronjob) (kube_cronjob_status_last_successful_time{{ $job }})
            or max by (namespace, cronjob) (kube_cronjob_created{{ $job }})) > {{ .Values.backup.overdueHours }} * 3600
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: The last backup is too old
            description: The job {{ .Release.Name }}-backup has made no complete backup for {{ .Values.backup.overdueHours }} hours.
            runbook_url: docs/operations/kubernetes.md#backups
    {{- end }}
{{- end }}
{{- if $monitoring.dashboards }}
{{- range $file, $_ := .Files.Glob "dashboards/*.json" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $.Release.Name }}-dashboard-{{ base $file | trimSuffix ".json" }}
  labels:
    {{- include "a3.labels" $ | nindent 4 }}
    grafana_dashboard: "1"
data:
  a3-{{ base $file }}: {{ $.Files.Get $file | quote }}
{{- end }}
{{- end }}
