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

{{/*
The file of the second Secret replaces that of the first. No release contains the second one, so no
rollback undoes a new CA. Creating the first one anew would not do: a kubelet caches an immutable
Secret as long as any of its pods uses it.
*/}}
{{- define "a3.caVolume" -}}
{{- $secret := .Values.caSecret | default (print .Release.Name "-ca") -}}
name: ca
projected:
  sources:
    - secret: {name: {{ quote $secret }}}
    - secret: {name: "{{ $secret }}-override", optional: true}
  defaultMode: 288 # 0440
{{- end }}

{{/* The value `replicas` of the installed release, or 0. */}}
{{- define "a3.lastReplicas" -}}
{{ lookup "v1" "ConfigMap" .Release.Namespace (print .Release.Name "-size") | dig "data" "CLUSTER_SIZE" 0 }}
{{- end }}

{{/* A quantity as a number, because Kubernetes stores 1.5Gi as 1536Mi. */}}
{{- define "a3.bytes" -}}
{{- $units := dict "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 }}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) }}
{{- mulf (toString . | trimSuffix $unit) (get $units $unit | default 1) | ceil }}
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
