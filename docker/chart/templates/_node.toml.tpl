{{- define "meshlb.toml" -}}
{{- $name := include "meshlb.name" . }}
{{- $controller := .Values.controller }}
{{- $shutdown := sub $controller.terminationGracePeriodSeconds (add $controller.preStopSeconds 10) }}
{{- if lt $shutdown 1 }}
{{- fail "expected controller.terminationGracePeriodSeconds to exceed controller.preStopSeconds by more than 10; raise it" }}
{{- end }}
{{- $extra := values $controller.extraToml | join "\n" }}
{{- $hasRedis := regexMatch `(?m)^\s*\[\s*["']?redis["']?\s*\]` $extra }}
{{- $storesNothing := regexMatch `(?m)^\s*["']?sessions["']?\s*=\s*false\b` $extra }}
{{- $isEphemeral := regexMatch `(?m)^\s*["']?ephemeral["']?\s*=\s*true\b` $extra }}
{{- if and $hasRedis (not (or $controller.persistence.enabled $storesNothing $isEphemeral)) }}
{{- fail "[redis] needs a volume for each pod, or its data ends with the pods: set controller.persistence.enabled (only possible at the installation), or accept that loss with `ephemeral = true` in controller.extraToml.node" }}
{{- end }}
{{- $readsProxyHeader := regexMatch `(?m)^\s*["']?proxy_protocol["']?\s*=\s*true\b` $controller.extraToml.listeners }}
{{- $hasSenders := regexMatch `(?m)^\s*(#0\.11:\s*)?["']?proxy_protocol_from["']?\s*=` $controller.extraToml.listeners }}
{{- if and $readsProxyHeader (not $hasSenders) }}
{{- fail "expected the senders of the PROXY header in controller.extraToml.listeners, or the pods do not start; add a line such as `proxy_protocol_from = [\"192.0.2.0/24\"]`, or allow all by `proxy_protocol_from = [\"0.0.0.0/0\", \"::/0\"]`" }}
{{- end -}}
# The entry point of the image fills in ${NODE_NAME} and ${NODE_ADDRESS}.

[node]
name = "${NODE_NAME}"
data_dir = "/var/lib/meshlb"
shutdown_timeout = "{{ $shutdown }}s"
{{- with $controller.extraToml.node }}{{ nindent 0 . }}{{ end }}

[cluster]
name = "ingress"
bind = "${NODE_ADDRESS}:7946"
join = ["dns:{{ $name }}-nodes:7946"]
secrets_file = "/run/secrets/meshlb/secret"

[admin]
bind = "0.0.0.0:7900"
token_file = "/run/secrets/meshlb/token"
{{- if not (regexMatch `(?m)^\s*\[\s*["']?admin["']?\s*\.\s*["']?tls["']?\s*\]` $extra) }}
tls = { issuer_file = "/run/secrets/meshlb-ca/issuer.pem" } # Probes and commands in the pod need no TLS.
{{- end }}
{{- if and $controller.metrics.enabled $controller.metrics.serviceMonitor.enabled }}
tokens = [{ name = "prometheus", role = "read", token_file = "/run/secrets/meshlb/read-token" }]
{{- end }}

[kubernetes]
ingress_class = {{ include "meshlb.ingressClass" . | quote }}
config_map = {{ include "meshlb.configMap" . | quote }}
{{- if $controller.publishService.enabled }}
status_service = {{ $controller.publishService.pathOverride | default (print .Release.Namespace "/" $name) | quote }}
{{- else }}
# Enable this once the old controller is gone, or the two overwrite each other's addresses.
# status_service = "{{ .Release.Namespace }}/{{ $name }}"
{{- end }}
{{- if $controller.allowSnippetAnnotations }}
allow_snippets = true
{{- end }}
{{- with get $controller.extraArgs "default-ssl-certificate" }}
default_certificate = {{ quote . }}
{{- end }}
{{- if .Values.gateway.enabled }}
gateway_controller = {{ include "meshlb.controllerName" . | quote }}
gateway = "{{ .Release.Namespace }}/{{ $name }}"
gateway_service = "{{ .Release.Namespace }}/{{ $name }}"
gateways_per_namespace = {{ int .Values.gateway.perNamespace }} # Each further Gateway may be a paid load balancer.
{{- end }}
{{- with $controller.extraToml.kubernetes }}{{ nindent 0 . }}{{ end }}
{{- range $suffix, $host := dict "" "0.0.0.0" "6" "[::]" }}

[[listener]]
name = "http{{ $suffix }}"
bind = "{{ $host }}:8080"
ingress = true
{{- if $.Values.gateway.enabled }}
http2 = true # GRPCRoutes need it.
{{- end }}
{{- with $controller.extraToml.listeners }}{{ nindent 0 . }}{{ end }}

[[listener]]
name = "https{{ $suffix }}"
bind = "{{ $host }}:8443"
ingress = true
http2 = true
{{- with $controller.extraToml.listeners }}{{ nindent 0 . }}{{ end }}

[listener.tls] # The certificates come from the Secrets that the objects name.
{{- with $controller.extraToml.tls }}{{ nindent 0 . }}{{ end }}
{{- end }}
{{- with $controller.extraToml.tables }}
{{ nindent 0 . }}
{{- end }}
{{- end }}
