# A site behind the load balancer of a cloud, as examples for GKE and EKS have it.
#> http://shop.example:8080/ web
#> http://shop.example:8080/cart web
#> http://shop.example:8080/healthz health
#> http://shop.example:8080/healthz/all web
#> http://shop.example:8080/api/v1 api
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: shop
  annotations:
    kubernetes.io/ingress.class: gce
    kubernetes.io/ingress.global-static-ip-name: shop # noted
spec:
  rules:
    - host: shop.example
      http:
        paths:
          - path: /*
            pathType: ImplementationSpecific
            backend: {service: {name: web, port: {number: 80}}}
          - path: /healthz
            pathType: ImplementationSpecific
            backend: {service: {name: health, port: {number: 80}}}
          - path: /api
            pathType: Prefix
            backend: {service: {name: api, port: {number: 80}}}
---
{kind: Service, metadata: {name: web}}
---
{kind: Service, metadata: {name: health}}
---
{kind: Service, metadata: {name: api}}
