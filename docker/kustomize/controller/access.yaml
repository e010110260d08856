# Generated from docker/chart by docker/manifests.
---
apiVersion: v1
kind: Namespace
metadata:
  name: meshlb
  labels: { pod-security.kubernetes.io/enforce: restricted }
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: meshlb
  labels:
    app.kubernetes.io/name: meshlb
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: meshlb
  labels:
    app.kubernetes.io/name: meshlb
rules:
  - { apiGroups: [networking.k8s.io], resources: [ingresses, ingressclasses], verbs: [list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  # Secrets hold the certificates and passwords that the objects name.
  - { apiGroups: [""], resources: [services, secrets], verbs: [list, watch] }
  # The ConfigMap that `config_map` in node.toml may name.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [ingress-nginx-controller]
    verbs: [list, watch]
  - { apiGroups: [networking.k8s.io], resources: [ingresses/status], verbs: [patch] }
  # An Event tells the owner of an object why it was rejected.
  - { apiGroups: [""], resources: [events], verbs: [create] }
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
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: meshlb
  labels:
    app.kubernetes.io/name: meshlb
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: meshlb }
subjects:
  - { kind: ServiceAccount, name: meshlb }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: meshlb
  labels:
    app.kubernetes.io/name: meshlb
rules:
  # Each further Gateway gets a Service in the nodes' own namespace.
  - { apiGroups: [""], resources: [services], verbs: [create, patch, delete] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: meshlb
  labels:
    app.kubernetes.io/name: meshlb
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: meshlb }
subjects:
  - { kind: ServiceAccount, name: meshlb }
