"""A translator with objects of the Gateway API, and who then answers a request."""

from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import re2

from meshlb.config import parse
from meshlb.config.schema import KubernetesSettings, RouteSettings
from meshlb.core.protocols.http.request import RequestParser
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.gateway import status
from meshlb.kubernetes.gateway.objects import ObjectId, RouteFindings
from meshlb.kubernetes.kinds import GATEWAY_KINDS, Name
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from tests.peers.harness import gateways
from tests.peers.harness.gateways import (
    exact,
    gateway,
    gateway_class,
    listener,
    prefix,
    ref,
    route,
    to,
)
from tests.unit.kubernetes.cluster import NODE, PORT_80, Cluster, named
from tests.unit.kubernetes.translation.cluster import CHALLENGE

SHARED = "meshlb/meshlb"
"""The Gateway that stands for the file's listeners."""

SETTINGS = KubernetesSettings(
    ingress_class="nginx",
    gateway_controller=gateways.CONTROLLER,
    gateway=SHARED,
    gateway_service=SHARED,
)
CLOSED = {"auth-type": "basic", "auth-secret": "missing"}
TO_HTTPS = {"filters": [{"type": "RequestRedirect", "requestRedirect": {"scheme": "https"}}]}


def for_all(name: str = "http", **more: object) -> Object:
    """Return a listener that accepts the routes of all namespaces."""
    return listener(name, allowedRoutes={"namespaces": {"from": "All"}}, **more)


class GatewayCluster(Cluster):
    """Holds Ingress objects and routes, each newer than the last. Only changes are translated."""

    def __init__(self, folder: Path, **options: Any) -> None:
        super().__init__(folder, settings=SETTINGS, **options)
        self.kept: dict[ObjectId, Object] = {}
        self._times = (f"2026-01-01T{number:08}" for number in count())
        self.put(gateway_class(), gateway(SHARED, for_all()))

    def put(self, *objects: Object) -> None:
        for whole in objects:
            name, now = ObjectId(whole["kind"], Name.of(whole)), next(self._times)
            made = {"uid": str(name), "creationTimestamp": now, "resourceVersion": now}
            whole = {**whole, "metadata": {**made, "generation": 1, **whole["metadata"]}}
            self.kept[name] = GATEWAY_KINDS[name.kind].trim(whole)
            self.translator.gateway.put(name, self.kept[name])

    def delete(self, kind: str, name: str) -> None:
        if kind == "Ingress":
            self.objects.ingresses.pop(named(name), None)
            self.translator.changed.ingresses.add(named(name))
        else:
            self.kept.pop(ObjectId(kind, named(name)), None)
            self.translator.gateway.put(ObjectId(kind, named(name)), None)

    def ingress(
        self, name: str, places: str, says: dict[str, str] | None = None, **spec: Any
    ) -> None:
        super().ingress(name, places, says, **spec)
        self.objects.ingresses[named(name)]["created"] = next(self._times)
        self.translator.changed.ingresses.add(named(name))

    def service(self, name: str) -> None:
        self.objects.services[named(name)] = PORT_80
        self.translator.changed.services.add(named(name))

    def route(self, name: str, place: str = "/", parent: str = SHARED, **spec: Any) -> None:
        """Add a route for `HOST,HOST/PATH`, and a Service of the same name."""
        hosts, _, path = place.partition("/")
        rule = to(named(name).name, *([prefix(f"/{path}")] if path else []))
        self.service(name)
        names = hosts.split(",") if hosts else []
        self.put(route(str(named(name)), parent, rule, hostnames=names, **spec))

    def answer(self, place: str, scope: str = "") -> object:
        """Return the pool or the status for a plain request, judged by host and path alone."""
        taken = self.route_for(place, scope)
        return 404 if taken is None else taken.pool or taken.refuse

    def route_for(self, place: str, scope: str = "") -> RouteSettings | None:
        self.translator.translate()
        host, _, path = place.partition("/")
        sites = self.translator.routes.sites.in_scope(scope)
        for key in sites.keys_to_try(host, has_tls=False):
            for each in sites.hosts[key].plain:
                beginning = re2.escape((each.path or "").rstrip("*"))
                if re2.match(each.path_regex or beginning, f"/{path}"):
                    return each
        return None

    def found(self, name: str, kind: str = "HTTPRoute") -> RouteFindings:
        self.translator.translate()
        return self.translator.findings.gateway.routes[ObjectId(kind, named(name))]

    def reasons(self, name: str, kind: str = "HTTPRoute") -> list[str]:
        """Return what each parent says about a route."""
        parents = self.found(name, kind).parents
        return [each.refusal.reason if each.refusal else "Accepted" for each in parents]

    def rule(self, name: str, *matches: Any, kind: str = "HTTPRoute", **more: Any) -> None:
        self.service(name)
        rule = to(named(name).name, *matches, **more)
        self.put(route(str(named(name)), SHARED, rule, kind=kind, hostnames=["a.test"]))

    def solver(self, kind: str, name: str) -> None:
        if kind == "route":
            self.rule(name, exact(CHALLENGE))
        else:
            says = {"whitelist-source-range": "0.0.0.0/0,::/0"}
            self.ingress(name, f"a.test{CHALLENGE}=solver", says)

    def add_https(self, host: str = "a.test") -> None:
        self.certificate("meshlb/tls", host)
        self.translator.changed.secrets.add(named("meshlb/tls"))
        self.put(gateway(SHARED, for_all(), for_tls("tls")))

    def ask(
        self, path: str, field: str = "A: b", *, host: str = "a.test", tls: bool = False
    ) -> object:
        """Return the Service or the status that answers."""
        self.translator.translate()
        whole = self.translator.routes.add_to(parse(NODE.format(more=""), directory=self.folder))
        pools: Any = {
            name: SimpleNamespace(name=name, connector=name, cookie_name=None, settings=each)
            for name, each in whole.pools.items()
        }
        head = f"GET {path} HTTP/1.1\r\nHost: {host}\r\n{field}\r\n\r\n"
        request = RequestParser().parse(head.encode())
        assert request is not None
        table = ListenerPools(whole.listeners[tls], pools, sites=whole.sites).routes
        found = table.select_route(request, client=b"192.0.2.1", secure=tls)
        return found.pool.name.split("_")[1] if found.pool else found.action.status

    def status_message(self, name: str) -> str:
        """Return the message of a route's first condition."""
        return str(status.route_status(self.found(name))["parents"][0]["conditions"][0]["message"])


def ca_refs(*names: str, kind: str = "ConfigMap") -> dict:
    return {"caCertificateRefs": [{"group": "", "kind": kind, "name": each} for each in names]}


def policy(created: str, section: str = "", **validation: object) -> dict:
    target = {"group": "", "kind": "Service", "name": "app", "sectionName": section}
    validation = {"hostname": f"of-{created}.test", **ca_refs("good"), **validation}
    return {"created": created, "spec": {"targetRefs": [target], "validation": validation}}


def for_tls(secret: str, **more: object) -> Object:
    tls = {"certificateRefs": [ref(secret)]}
    return for_all("https", protocol="HTTPS", port=443, tls=tls, **more)
