{{- if and .Values.secured (not .Values.caSecret) }}
{{- $name := print .Release.Name "-ca" }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "a3.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive an uninstall, and their access tokens need this CA.
    helm.sh/resource-policy: keep
data:
  # A node derives the certificate of the CA from its key.
  cluster.pem: {{ dig "data" "cluster.pem" "" $existing | default (genPrivateKey "ecdsa" | b64enc) }}
{{- end }}
