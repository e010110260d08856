# ingress-nginx's example of rewrites: the part behind the first segment is what the backend sees.
#> http://rewrite.bar.com:8080/something http-svc:/
#> http://rewrite.bar.com:8080/something/new http-svc:/new
#> http://rewrite.bar.com:8080/v1/users api:/users
#> http://rewrite.bar.com:8080/team-7/a api:/a
#> http://rewrite.bar.com:8080/somethingelse 404
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: rewrite
  annotations:
    nginx.ingress.kubernetes.io/use-regex: "true" # redundant
    nginx.ingress.kubernetes.io/rewrite-target: /$2
spec:
  ingressClassName: nginx
  rules:
  - host: rewrite.bar.com
    http:
      paths:
      - path: /something(/|$)(.*)
        pathType: ImplementationSpecific
        backend: { service: { name: http-svc, port: { number: 80 } } }
      - path: /v1(/|$)(.*)
        pathType: ImplementationSpecific
        backend: { service: { name: api, port: { number: 80 } } }
      - path: /(user|team)-[0-9]+/(.*)
        pathType: ImplementationSpecific
        backend: { service: { name: api, port: { number: 80 } } }
