{{- define "a3.labels" -}}
app.kubernetes.io/name: a3
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The pods of jobs have another component, so that no service sends requests to them. */}}
{{- define "a3.nodeLabels" -}}
{{ include "a3.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{/* What the pods of nodes and of jobs have in common. */}}
{{- define "a3.pod" -}}
automountServiceAccountToken: false
# A service named `http` would set HTTP_PORT.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end }}

{{- define "a3.container" -}}
name: a3
image: {{ required (print "set image to an image built from the Dockerfile, such as --set image=registry.example/a3-store:" .Chart.AppVersion) .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "a3.caVolume" -}}
name: ca
secret:
  secretName: {{ .Values.caSecret | default (print .Release.Name "-ca") | quote }}
  defaultMode: 288 # 0440
{{- end }}

{{/* The pod of a job that runs a command. Takes the root, the arguments, and a claim or "". */}}
{{- define "a3.jobPod" -}}
{{- $root := index . 0 }}{{ $claim := index . 2 -}}
metadata:
  labels:
    {{- include "a3.labels" $root | nindent 4 }}
    app.kubernetes.io/component: job
spec:
  {{- include "a3.pod" $root | nindent 2 }}
  restartPolicy: Never
  containers:
    - {{- include "a3.container" $root | nindent 6 }}
      args: {{ index . 1 | toJson }}
      env:
        - {name: A3_HOST, value: "{{ $root.Release.Name }}.{{ $root.Release.Namespace }}.svc:8001"}
        {{- if $root.Values.secured }}
        - {name: CLUSTER_CA, value: /etc/a3/cluster.pem}
        {{- end }}
      resources:
        requests: {cpu: 100m, memory: 128Mi}
        limits: {memory: 512Mi}
      volumeMounts:
        {{- if $root.Values.secured }}
        - {name: ca, mountPath: /etc/a3, readOnly: true}
        {{- end }}
        {{- if $claim }}
        - {name: backups, mountPath: /backups}
        {{- end }}
  volumes:
    {{- if $root.Values.secured }}
    - {{- include "a3.caVolume" $root | nindent 6 }}
    {{- end }}
    {{- if $claim }}
    - {name: backups, persistentVolumeClaim: {claimName: {{ quote $claim }}}}
    {{- end }}
{{- end }}
