"""Files of keepalived, HAProxy, nginx and ingress controllers to import."""

import json

from meshlb.migration.convert import Conversion
from tests.unit.migration.importing import imported

VRRP_INSTANCE = """
! Comments begin so too.
vrrp_script alive { script "killall -0 haproxy" }
$VIP=10.0.0.101
vrrp_instance web
{
    state MASTER   # here
    interface eth0
    authentication {
        auth_type PASS
        auth_pass x
    }
    virtual_ipaddress {
        $VIP/24 dev eth0 label eth0:1
        2001:db8::1/64
    }
    virtual_ipaddress_excluded { 10.0.0.102 }
    %s
}
"""
VIRTUAL_SERVER = """
virtual_server 10.0.0.101 3306 {
    delay_loop 6
    lb_algo wlc
    lb_kind DR
    persistence_timeout 50
    protocol TCP
    %s
    real_server 10.0.1.1 3306 {
        weight 3
        %s
    }
    real_server 10.0.1.2 3306 { weight 0 }
}
"""
NGINX_ANNOTATION = "nginx.ingress.kubernetes.io/"
"""The prefix of the annotations of ingress-nginx."""

PUBLIC_ALB = "alb.ingress.kubernetes.io/scheme: internet-facing"
INGRESS = """
kind: Ingress
metadata:
  name: shop
  annotations:
    %s: '%s'
spec:
  rules:
  - host: shop.example
    http:
      paths:
      - {path: /*, backend: {service: {name: %s, port: {%s}}}}
"""
SYSLOG = "syslog:server=192.0.2.1:514,facility=local0"

NGINX_SERVER = """
server {
    listen 80;
    location / { proxy_pass http://10.0.0.1; }
    %s
}
"""


def haproxy(lines: str, name: str = "a", port: int = 80, hosts: str = "12") -> str:
    servers = "".join(f" server {name}{n} 10.0.0.{n}:{port} cookie c{n}\n" for n in hosts)
    lines = lines.replace(" | ", "\n ")
    return f"listen {name}\n bind :{port}\n mode http\n option originalto\n {lines}\n{servers}"


def nginx(line: str, name: str = "a", port: int = 80) -> str:
    return (
        f"server {{ listen {port}; userid on; location / {{ proxy_pass http://{name}; }} }}\n"
        f"upstream {name} {{ {line}; server 10.0.0.1:{port}; server 10.0.0.2:{port}; }}\n"
    )


def ingress(key: str, value: str, *, on_service: bool = False, **spec: str) -> str:
    plain, with_annotation = {"name": "a"}, {"name": "a", "annotations": {key: value}}
    if key.startswith("alb."):
        with_annotation["annotations"] = {key: value, **dict([PUBLIC_ALB.split(": ")])}
    backend = {"service": {"name": "a", "port": {"number": 80}}}
    service = {"clusterIP": "None", "ports": [{"port": 80}], **spec}
    return (
        f"apiVersion: networking.k8s.io/v1\nkind: Ingress\n"
        f"metadata: {json.dumps(plain if on_service else with_annotation)}\n"
        f"spec: {json.dumps({'defaultBackend': backend})}\n---\napiVersion: v1\nkind: Service\n"
        f"metadata: {json.dumps(with_annotation if on_service else plain)}\n"
        f"spec: {json.dumps(service)}\n"
    )


def annotated(key: str, value: str, service: str = "shop", port: str = "number: 80") -> Conversion:
    """Import an Ingress object that has one annotation; an ALB is public unless that says no."""
    text = INGRESS % (key, value, service, port)
    if key.startswith("alb."):
        text = text.replace("annotations:", f"annotations:\n    {PUBLIC_ALB}")
    return imported(text)
