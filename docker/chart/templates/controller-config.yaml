{{- /* It exists even if unused: during an upgrade, old pods would reject all objects without it. */ -}}
apiVersion: v1
kind: ConfigMap
{{ include "meshlb.metadata" (dict "root" . "name" (print (include "meshlb.name" .) "-controller")) }}
{{- with .Values.controller.config }}
data:
  {{- range $key, $value := . }}
  {{- /* `toJson` keeps 31536000 from becoming 3.1536e+07. */}}
  {{ quote $key }}: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }}
  {{- end }}
{{- end }}
