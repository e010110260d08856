# ingress-nginx's example of sticky sessions, with the Service that it needs here.
#> http://stickyingress.example.com:8080/ http-svc
apiVersion: v1
kind: Service
metadata:
  name: http-svc
spec:
  clusterIP: None
  ports:
  - { name: web, port: 80, targetPort: 8080 }
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: nginx-test
  annotations:
    nginx.ingress.kubernetes.io/affinity: "cookie"
    nginx.ingress.kubernetes.io/affinity-mode: "persistent" # redundant
    nginx.ingress.kubernetes.io/session-cookie-name: "route"
    nginx.ingress.kubernetes.io/session-cookie-expires: "172800" # redundant
    nginx.ingress.kubernetes.io/session-cookie-max-age: "172800" # redundant
    nginx.ingress.kubernetes.io/session-cookie-samesite: "Lax"
    nginx.ingress.kubernetes.io/session-cookie-path: "/"  # redundant
    nginx.ingress.kubernetes.io/session-cookie-secure: "true"
spec:
  ingressClassName: nginx
  rules:
  - host: stickyingress.example.com
    http:
      paths:
      - backend: { service: { name: http-svc, port: { name: web } } }
        path: /
        pathType: Prefix
