{{- if and .Values.gateway.enabled (.Capabilities.APIVersions.Has "gateway.networking.k8s.io/v1") }}
{{- $name := include "meshlb.name" . }}
{{- $service := .Values.controller.service }}
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
{{ include "meshlb.metadata" (dict "root" . "global" true) }}
spec:
  controllerName: {{ include "meshlb.controllerName" . }}
{{- $https := and $service.enableHttps .Values.gateway.certificateRefs }}
{{- if or $service.enableHttp $https }}
---
# This Gateway has the same address as the Ingress objects.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
{{ include "meshlb.metadata" (dict "root" . "annotations" .Values.gateway.annotations) }}
spec:
  gatewayClassName: {{ $name }}
  listeners:
    {{- if $service.enableHttp }}
    - name: http
      protocol: HTTP
      port: {{ $service.ports.http }}
      allowedRoutes: {{- toYaml .Values.gateway.allowedRoutes | nindent 8 }}
    {{- end }}
    {{- if $https }}
    - name: https
      protocol: HTTPS
      port: {{ $service.ports.https }}
      allowedRoutes: {{- toYaml .Values.gateway.allowedRoutes | nindent 8 }}
      tls:
        certificateRefs: {{- toYaml .Values.gateway.certificateRefs | nindent 10 }}
    {{- end }}
{{- end }}
{{- end }}
