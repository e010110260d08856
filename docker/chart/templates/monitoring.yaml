{{- $name := include "meshlb.name" . }}
{{- $metrics := .Values.controller.metrics }}
{{- if and $metrics.enabled $metrics.serviceMonitor.enabled }}
{{- with lookup "v1" "Secret" .Release.Namespace (include "meshlb.secret" .) }}
{{- if not (dig "data" "read-token" "" .) }}
{{- fail (printf "the ServiceMonitor needs the key read-token in the Secret %s, or no pod would start; add that key with a new token from `meshlb keygen`" .metadata.name) }}
{{- end }}
{{- end }}
---
apiVersion: v1
kind: Service
{{ include "meshlb.metadata" (dict "root" . "name" (print $name "-metrics") "labels" (dict "app" (print $name "-metrics"))) }}
spec:
  clusterIP: None
  selector: { app: {{ $name }} }
  ports:
    - { name: admin, port: 7900 }
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "meshlb.metadata" (dict "root" . "labels" $metrics.serviceMonitor.additionalLabels) }}
spec:
  jobLabel: app.kubernetes.io/name # The rules and the dashboard expect the job `meshlb`.
  selector:
    matchLabels: { app: {{ $name }}-metrics }
  endpoints:
    - port: admin
      interval: {{ $metrics.serviceMonitor.scrapeInterval }}
      scheme: https
      tlsConfig:
        ca: { secret: { name: {{ include "meshlb.caSecret" . | toYaml }}, key: ca.pem } }
      authorization:
        credentials: { name: {{ include "meshlb.secret" . | toYaml }}, key: read-token }
      relabelings:
        # Pods without the chart's CA: those of releases up to 0.10.0, or with `[admin.tls]` of their own.
        - sourceLabels: [__meta_kubernetes_pod_name, __meta_kubernetes_pod_annotation_meshlb_io_admin_scheme]
          regex: .+;
          action: replace
          targetLabel: __scheme__
          replacement: http
        {{- with $metrics.serviceMonitor.relabelings }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- include "meshlb.fields" (list 6 (pick $metrics.serviceMonitor "metricRelabelings")) }}
{{- end }}
{{- if and $metrics.enabled $metrics.prometheusRule.enabled }}
{{- $groups := (.Files.Get "alerts.yml" | fromYaml).groups }}
{{- with $metrics.prometheusRule.rules }}
{{- $groups = append $groups (dict "name" "meshlb-custom" "rules" .) }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "meshlb.metadata" (dict "root" . "labels" $metrics.prometheusRule.additionalLabels) }}
spec:
  groups: {{- toYaml $groups | nindent 4 }}
{{- end }}
