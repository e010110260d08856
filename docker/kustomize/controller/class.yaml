# Generated from docker/chart by docker/manifests.
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata:
  name: nginx
  labels:
    app.kubernetes.io/name: meshlb
  annotations:
    # With "true", objects without a class are served too.
    ingressclass.kubernetes.io/is-default-class: "false"
spec:
  # The nodes do not read this. It cannot be changed in a class that exists, so it stays the same.
  controller: k8s.io/ingress-nginx
