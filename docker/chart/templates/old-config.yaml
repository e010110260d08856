{{- /*
The pods of the charts up to 0.9.1 read node.toml from this ConfigMap whenever they start. It stays
as it is while such a pod is left, so that an upgrade with a faulty file cannot harm them. Helm
deletes it in the first upgrade after that.
*/}}
{{- $name := include "meshlb.name" . }}
{{- $existing := lookup "v1" "ConfigMap" .Release.Namespace $name }}
{{- $isMounted := false }}
{{- if $existing }}
{{- range (lookup "v1" "Pod" .Release.Namespace "").items }}
{{- range .spec.volumes }}
{{- if and (eq .name "config") (eq (dig "configMap" "name" "" .) $name) }}{{ $isMounted = true }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- if $isMounted }}
apiVersion: v1
kind: ConfigMap
{{ include "meshlb.metadata" (dict "root" .) }}
data: {{ toJson $existing.data }}
{{- end }}
