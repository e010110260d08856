{{- if .Values.controller.ingressClassResource.enabled }}
apiVersion: networking.k8s.io/v1
kind: IngressClass
{{ include "meshlb.metadata" (dict "root" . "global" true "name" (include "meshlb.ingressClass" .)) }}
  annotations:
    # With "true", objects without a class are served too.
    ingressclass.kubernetes.io/is-default-class: {{ quote .Values.controller.ingressClassResource.default }}
spec:
  # The nodes do not read this. It cannot be changed in a class that exists, so it stays the same.
  controller: k8s.io/ingress-nginx
{{- end }}
