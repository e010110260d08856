# Generated from docker/chart by docker/manifests.
---
# This Gateway has the same address as the Ingress objects.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: meshlb
  labels:
    app.kubernetes.io/name: meshlb
spec:
  gatewayClassName: meshlb
  listeners:
    - name: http
      protocol: HTTP
      port: 80
      allowedRoutes:
        namespaces:
          from: All
---
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata:
  name: meshlb
  labels:
    app.kubernetes.io/name: meshlb
spec:
  controllerName: meshlb.io/gateway
