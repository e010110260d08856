# A list from an old cluster: `v1beta1`, a port by name, hashing by a header, a canary.
#> http://old.example:8080/api/x api+api-next
#> http://old.example:8080/apis 404
apiVersion: v1
kind: List
items:
- apiVersion: extensions/v1beta1
  kind: Ingress
  metadata:
    name: old
    annotations:
      nginx.ingress.kubernetes.io/upstream-hash-by: "$http_x_tenant"
      nginx.ingress.kubernetes.io/service-upstream: "false"
  spec:
    rules:
    - host: old.example
      http:
        paths:
        - path: /api
          backend: { serviceName: api, servicePort: 8000 } # noted
- apiVersion: extensions/v1beta1
  kind: Ingress
  metadata:
    name: old-canary
    annotations:
      nginx.ingress.kubernetes.io/canary: "true"
      nginx.ingress.kubernetes.io/canary-weight: "10"
  spec:
    rules:
    - host: old.example
      http:
        paths:
        - { path: /api, backend: { serviceName: api-next, servicePort: 8000 } } # noted
