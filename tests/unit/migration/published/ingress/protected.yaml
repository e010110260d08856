# What charts write for an application with uploads, staff pages and a certificate of cert-manager.
#> http://www.app.example:8080/x https://www.app.example/x
#> https://app.example:8443/ web
#> https://app.example:8443/admin/users 503
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: app
  namespace: prod
  annotations:
    kubernetes.io/ingress.class: nginx
    cert-manager.io/cluster-issuer: letsencrypt # noted
    nginx.ingress.kubernetes.io/ssl-redirect: "true"
    nginx.ingress.kubernetes.io/force-ssl-redirect: "true"
    nginx.ingress.kubernetes.io/proxy-body-size: 50m
    nginx.ingress.kubernetes.io/proxy-read-timeout: "3600"
    nginx.ingress.kubernetes.io/proxy-connect-timeout: "15"
    nginx.ingress.kubernetes.io/proxy-buffer-size: 16k
    nginx.ingress.kubernetes.io/configuration-snippet: |
      more_set_headers "X-Frame-Options: SAMEORIGIN";
spec:
  tls:
  - { hosts: [app.example, www.app.example], secretName: app-tls }
  rules:
  - host: app.example
    http: &paths
      paths:
      - { path: /, pathType: Prefix, backend: { service: { name: web, port: { number: 80 } } } }
  - host: www.app.example
    http: *paths
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: admin
  namespace: prod
  annotations:
    nginx.ingress.kubernetes.io/whitelist-source-range: 10.0.0.0/8 # noted elsewhere
    nginx.ingress.kubernetes.io/auth-type: basic
    nginx.ingress.kubernetes.io/auth-secret: staff # noted
    nginx.ingress.kubernetes.io/backend-protocol: HTTPS # noted elsewhere
spec:
  ingressClassName: nginx
  rules:
  - host: app.example
    http:
      paths:
      - { path: /admin, pathType: Prefix, backend: { service: { name: admin, port: { number: 8443 } } } }
