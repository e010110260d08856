apiVersion: v1
kind: ConfigMap
{{ include "meshlb.metadata" (dict "root" .) }}
data:
  node.toml: |
    {{- include "meshlb.toml" . | nindent 4 }}
