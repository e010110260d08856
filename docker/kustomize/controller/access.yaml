# The nodes' namespace, and all that they may do in the cluster.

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
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: meshlb
rules:
  - { apiGroups: [networking.k8s.io], resources: [ingresses, ingressclasses], verbs: [list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  # Secrets hold the certificates and passwords that Ingress objects name.
  - { apiGroups: [""], resources: [services, secrets], verbs: [list, watch] }
  # Only the ConfigMap that `config_map` in node.toml may name.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [ingress-nginx-controller]
    verbs: [list, watch]
  - { apiGroups: [networking.k8s.io], resources: [ingresses/status], verbs: [patch] }
  # An Event tells the owner of an Ingress why it was rejected.
  - { apiGroups: [""], resources: [events], verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: meshlb
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: meshlb }
subjects:
  - { kind: ServiceAccount, name: meshlb }
