{{- $name := include "meshlb.name" . }}
{{- $account := include "meshlb.account" . }}
{{- if .Values.serviceAccount.create }}
---
apiVersion: v1
kind: ServiceAccount
{{ include "meshlb.metadata" (dict "root" . "name" $account "annotations" .Values.serviceAccount.annotations) }}
{{- end }}
{{- if .Values.rbac.create }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
{{ include "meshlb.metadata" (dict "root" . "global" true) }}
rules:
  - { apiGroups: [networking.k8s.io], resources: [ingresses, ingressclasses], verbs: [list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  # Secrets hold the certificates and passwords that the objects name.
  - { apiGroups: [""], resources: [services, secrets], verbs: [list, watch] }
  # The ConfigMap that `config_map` in node.toml may name.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ include "meshlb.configMap" . | base | toYaml }}]
    verbs: [list, watch]
  - { apiGroups: [networking.k8s.io], resources: [ingresses/status], verbs: [patch] }
  # An Event tells the owner of an object why it was rejected.
  - { apiGroups: [""], resources: [events], verbs: [create] }
  {{- if .Values.gateway.enabled }}
  # The rest is for the Gateway API.
  - apiGroups: [gateway.networking.k8s.io]
    resources: [gatewayclasses, gateways, httproutes, grpcroutes, referencegrants, backendtlspolicies]
    verbs: [list, watch]
  - apiGroups: [gateway.networking.k8s.io]
    resources:
      - gatewayclasses/status
      - gateways/status
      - httproutes/status
      - grpcroutes/status
      - backendtlspolicies/status
    verbs: [patch]
  - apiGroups: [gateway.networking.x-k8s.io]
    resources: [xbackendtrafficpolicies]
    verbs: [list, watch]
  - apiGroups: [gateway.networking.x-k8s.io]
    resources: [xbackendtrafficpolicies/status]
    verbs: [patch]
  # A Gateway selects namespaces by their labels, and a BackendTLSPolicy has its CAs in ConfigMaps.
  - { apiGroups: [""], resources: [namespaces, configmaps], verbs: [list, watch] }
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
{{ include "meshlb.metadata" (dict "root" . "global" true) }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ toYaml $account }}, namespace: {{ toYaml .Release.Namespace }} }
{{- if .Values.gateway.enabled }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "meshlb.metadata" (dict "root" .) }}
rules:
  # Each further Gateway gets a Service in the nodes' own namespace.
  - { apiGroups: [""], resources: [services], verbs: [create, patch, delete] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "meshlb.metadata" (dict "root" .) }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ toYaml $account }}, namespace: {{ toYaml .Release.Namespace }} }
{{- end }}
{{- end }}
