"""Ingress objects for one host in tests, and what they become."""

import re
from pathlib import Path
from typing import Any

from meshlb.config.schema import ListenerSettings, RouteSettings
from meshlb.kubernetes.hosts import HostRoutes, HostTranslator, split_by_host
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.secret_files import SecretFiles
from meshlb.kubernetes.translation.annotations import PREFIXES
from tests.unit.migration.importing import http_answer

OFFICE = {"allowlist-source-range": "10.0.0.0/8"}
LOGIN = {"auth-url": "http://login.test/verify"}
PATTERN = {"use-regex": "true"}
TLS = [{"hosts": ["a.test"]}]
CHALLENGE = "/.well-known/acme-challenge/token"
COOKIE = {"affinity": "cookie"}
Ingress = tuple[Name, dict[str, Any]]


class Named:
    """The Services and Secrets that objects may name."""

    def __init__(self, **services: Any) -> None:
        self.secrets: dict[Name, Any] = {}
        self.services = {Name("shop", name): kept for name, kept in services.items()}


def backend(service: str) -> dict[str, Any]:
    return {"service": {"name": service, "port": {"number": 80}}}


def ingress(name: str, paths: str, says: dict[str, str] | None = None, **spec: Any) -> Ingress:
    """An object for a.test and the Service of its name; a path may end with `:TYPE`."""
    namespace, _, name = name.rpartition("/")
    listed = [
        {"path": text, "pathType": kind or "Prefix", "backend": backend(name)}
        for text, _, kind in (each.partition(":") for each in paths.split())
    ]
    rules = [{"host": "a.test", "http": {"paths": listed}}] * bool(listed)
    annotations = {PREFIXES[0] + key: value for key, value in (says or {}).items()}
    kept = {"class": "nginx", "annotations": annotations, "spec": {"rules": rules, **spec}}
    return Name(namespace or "shop", name), kept


def translated(*objects: Ingress, named: Named | None = None, **options: Any) -> HostRoutes:
    parts = [dict(split_by_host(*each, named or Named()))["a.test"] for each in objects]
    return HostTranslator(SecretFiles(Path("/absent")), **options).translate("a.test", parts)


def answers(made: HostRoutes, *paths: str, **request: Any) -> list[str]:
    """The Service, status or redirect for each path, by plain HTTP."""
    listener = ListenerSettings.model_construct(
        name="web", routes=tuple(made.plain), first_route_wins=True
    )
    return [
        re.sub(r"\w+_(\w+)_80", r"\1", http_answer(listener, "a.test", p, **request)) for p in paths
    ]


def told(made: HostRoutes) -> dict[str, str]:
    notes = {name.name: " ".join(each) for name, each in made.notes.items()}
    return notes | {name.name: f"rejected: {why}" for name, why in made.rejected.items()}


def canary(name: str = "new", paths: str = "/", **says: str) -> Ingress:
    annotations = {f"canary-{key.replace('_', '-')}": value for key, value in says.items()}
    return ingress(name, paths, {"canary": "true", **annotations})


def shown(route: RouteSettings) -> str:
    """A route such as `X-Beta ^always$: new`, with the Services in place of their pools."""
    conditions = [pair for each in route.also for pair in (*each.header_regex, *each.cookie_regex)]
    target = str(route.split or route.pool or route.refuse or route.redirect)
    target = target.replace("shop_", "").replace("_80", "").replace("_MESHLB", "")
    return "".join(f"{name} {expression}: " for name, expression in conditions) + target


def table(made: HostRoutes) -> list[str]:
    return [shown(route) for route in made.secure]


def note(made: HostRoutes, name: str) -> str:
    return " ".join(made.notes[Name(*name.split("/"))])


def numbered_paths(count: int) -> str:
    return " ".join(f"/new/{number}" for number in range(count))
