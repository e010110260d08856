"""Ingress objects, Services and Secrets in memory, and the settings that a node makes of them."""

import base64
from pathlib import Path
from typing import Any

from meshlb.config import parse
from meshlb.config.schema import Settings
from meshlb.kubernetes.hosts import HostTranslator
from meshlb.kubernetes.ingresses import IngressTranslator
from meshlb.kubernetes.kinds import INGRESSES, SECRETS, SERVICES, Name
from meshlb.kubernetes.secret_files import SecretFiles
from meshlb.proxy.routing.routes_from_settings import all_routes
from tests.fakes.certificates import Authority

NODE = """
node.data_dir = "state"
kubernetes.ingress_class = "nginx"
[[listener]]
name = "http"
bind = "127.0.0.1:8080"
ingress = true
{more}
[[listener]]
name = "https"
bind = "127.0.0.1:8443"
ingress = true
tls = {{}}
"""
USER = b"ann:{SHA}qUqP5cyxm6YcTAhz05Hph5gvu9M="
NAMED_COOKIE = {"affinity": "cookie", "session-cookie-name": "route"}
PORT_80 = SERVICES.trim({"spec": {"ports": [{"port": 80}]}})


class Cluster:
    """Objects as the API server sends them, each newer than the one before."""

    def __init__(self, folder: Path, *, allows_snippets: bool = False, **options: Any) -> None:
        self.folder, self.files = folder, SecretFiles(folder / "secrets")
        self.hosts = HostTranslator(self.files, allows_snippets, [7900])
        self.translator = IngressTranslator(self.hosts, **options)
        self.objects = self.translator.objects

    def ingress(
        self, name: str, places: str, says: dict[str, str] | None = None, **spec: Any
    ) -> None:
        """Add an object; `places` are words such as `shop.test/api=SERVICE`."""
        rules = []
        for place in places.split():
            where, _, service = place.partition("=")
            host, _, path = where.partition("/")
            backend = {"service": {"name": service or "app", "port": {"number": 80}}}
            self.objects.services.setdefault(Name(named(name).namespace, service or "app"), PORT_80)
            paths = [{"path": f"/{path}", "pathType": "Prefix", "backend": backend}]
            rules.append({**({"host": host} if host else {}), "http": {"paths": paths}})
        notes = {f"nginx.ingress.kubernetes.io/{key}": text for key, text in (says or {}).items()}
        created = f"2026-01-01T{len(self.objects.ingresses):08}"
        whole = {
            "metadata": {"uid": name, "creationTimestamp": created, "annotations": notes},
            "spec": {"ingressClassName": "nginx", "rules": rules, **spec},
        }
        self.objects.ingresses[named(name)] = INGRESSES.trim(whole)

    def secret(self, name: str, content: dict[str, bytes]) -> None:
        encoded = {key: base64.b64encode(value).decode() for key, value in content.items()}
        self.objects.secrets[named(name)] = SECRETS.trim({"data": encoded})

    def certificate(self, name: str, host: str) -> None:
        files = Authority(self.folder).sign(host)
        self.secret(name, {"tls.crt": files.cert.read_bytes(), "tls.key": files.key.read_bytes()})

    def settings(self, more: str = "") -> Settings:
        """The settings after all objects have been read again, with sites among the routes."""
        translator = self.translator
        translator.changed.ingresses.update(translator.findings.objects, self.objects.ingresses)
        translator.translate()
        translator.check_certificates(100)
        self.routes, found = translator.routes, translator.findings
        self.rejected = {str(name): why for name, why in found.rejected.items()}
        self.notes = {str(name): " ".join(notes) for name, notes in found.notes.items()}
        whole = self.routes.add_to(parse(NODE.format(more=more), directory=self.folder))
        flat = (
            each.model_copy(update={"routes": all_routes(each, whole.sites)})
            for each in whole.listeners
        )
        return whole.model_copy(update={"listeners": tuple(flat)})

    def table(self, listener: int = 0, more: str = "") -> list[str]:
        """The routes in their order, such as `shop.test/api shop_app_80`."""
        return [
            f"{'https ' * bool(r.scheme)}{r.host or ''}{r.path or ''}"
            f" {r.pool or r.refuse or r.redirect}"
            for r in self.settings(more).listeners[listener].routes
        ]


def named(text: str) -> Name:
    return Name(*text.split("/")) if "/" in text else Name("shop", text)
