{{- if and .Values.secured (not .Values.caSecret) }}
{{- $name := print .Release.Name "-ca" }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
{{- $volumes := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name | dig "spec" "template" "spec" "volumes" list }}
{{- range $volumes }}{{ if and (eq .name "ca") (not $existing) }}
{{- fail (printf "the nodes have a CA, but the Secret %s is missing, and a new CA would split the cluster. Set caSecret to a Secret with their CA. A running pod has it in /etc/a3/cluster.pem" $name) }}
{{- end }}{{ end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "a3.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive an uninstall, and their access tokens need this CA.
    helm.sh/resource-policy: keep
{{- if $existing }}
{{- /* The Secret of a chart before 0.4.0 stays mutable, or a rollback to that chart would fail. */}}
type: {{ $existing.type }}
{{- if $existing.immutable }}
immutable: true
{{- end }}
{{- else }}
# Each rendering without access to Kubernetes has another key, which must not replace the CA.
# The type protects the mutable Secret of an older chart, because no update can change a type.
type: a3.store/ca
immutable: true
{{- end }}
data:
  # A node derives the certificate of the CA from its key.
  cluster.pem: {{ dig "data" "cluster.pem" "" $existing | default (genPrivateKey "ecdsa" | b64enc) }}
{{- end }}
