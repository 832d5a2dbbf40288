{{- /* Refuses an upgrade that would fail halfway, or remove members by accident. Nothing has changed by then. */}}
{{- $name := .Release.Name }}{{ $kubectl := print "kubectl -n " .Release.Namespace }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $running := int .spec.replicas }}{{ $wanted := int $.Values.replicas }}

{{- $claim := (first .spec.volumeClaimTemplates).spec }}
{{- $size := $claim.resources.requests.storage }}{{ $class := $claim.storageClassName | default "" }}
{{- if or (ne (include "a3.bytes" $size) (include "a3.bytes" $.Values.storage.size)) (ne $class ($.Values.storage.className | default "")) }}
{{- fail (printf "the StatefulSet has storage.size=%s and storage.className=%q, and Kubernetes cannot change them in place. Keep these values, or follow docs/operations/kubernetes.md#larger-volumes" $size $class) }}
{{- end }}

{{- if and (lt $wanted $running) (lt (include "a3.lastReplicas" $ | int) $running) }}
{{- fail (printf "the StatefulSet was scaled to %d pods without Helm, so this upgrade would remove members. Add --set replicas=%d. You can scale down afterwards" $running $running) }}
{{- end }}

{{- /* Helm 4 applies on the server, which rejects a change of a field that another program has set. */}}
{{- $applies := false }}
{{- range .metadata.managedFields }}
{{- $applies = or $applies (and (eq .manager "helm") (eq .operation "Apply")) }}
{{- end }}
{{- range $index, $owner := .metadata.managedFields }}
{{- if and $applies (ne $wanted $running) (ne .manager "helm") (hasKey (dig "fieldsV1" "f:spec" dict $owner) "f:replicas") }}
{{- $path := printf "/metadata/managedFields/%d" $index }}
{{- $patch := list (dict "op" "test" "path" (print $path "/manager") "value" .manager) (dict "op" "remove" "path" $path) }}
{{- fail (printf "%s has set the number of pods, so Helm may not change it. Run this, and upgrade again: %s patch statefulset %s --type json -p '%s'" .manager $kubectl $name (toJson $patch)) }}
{{- end }}
{{- end }}
{{- end }}
