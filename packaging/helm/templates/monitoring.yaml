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
    {{- $overdue := printf "> %d * 3600" (int .Values.backup.overdueHours) }}
    {{- range $file := list "rules/recording.yml" "rules/alerts.yml" }}
    {{- $rules := $.Files.Get $file | replace `job="a3"` $selector | replace "> 26 * 3600" $overdue | fromYaml }}
    {{- range $rules.groups }}{{ range .rules }}{{ $_ := merge (.labels | default dict) $own | set . "labels" }}{{ end }}{{ end }}
    {{- required (print $file " is missing: it is a link into grafana/") $rules.groups | toYaml | nindent 4 }}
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
