"""Ingress objects from public repositories get the answers that ingress-nginx gives.

`public_ingresses.txt` has the objects, and says where the expected answers come from.
"""

import base64
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urljoin, urlsplit

import pytest

from meshlb.config.schema import ListenerSettings, PoolSettings, RouteSettings, TlsSettings
from meshlb.kubernetes.hosts import HostRoutes, HostTranslator, split_by_host
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.secret_files import SecretFiles
from meshlb.kubernetes.translation.annotations import AS_IN_NGINX, PREFIXES
from tests.fakes.certificates import Authority
from tests.unit.kubernetes.translation.cluster import Named, backend
from tests.unit.migration.importing import http_answer

PATH_TYPES = {"": "Prefix", "Exact": "Exact", "Other": "ImplementationSpecific"}
USERS = {"auth": base64.b64encode(b"user:{SHA}qUqP5cyxm6YcTAhz05Hph5gvu9M=").decode()}
IGNORED_BY_BOTH = (
    AS_IN_NGINX,
    "is not an annotation of ingress-nginx",
    "reads only the annotations of ingress-nginx",
    "ssl-passthrough: needs a host",
)
"""Notes about annotations that have no effect in ingress-nginx either."""


@dataclass
class PublicIngress:
    kept: dict[str, Any]
    verdict: str = ""
    answers: dict[str, str] = field(default_factory=dict)


def kept_of(words: list[str]) -> dict[str, Any]:
    rules = []
    for word in words[words[0] == "tls" :]:
        place, _, target = word.rpartition("=")
        (host, slash, path), (service, _, kind) = place.partition("/"), target.partition(":")
        row = {"pathType": PATH_TYPES[kind], "backend": backend(service)}
        paths = [row | ({"path": slash + path} if slash else {})]
        rules.append({"http": {"paths": paths}} | ({"host": f"{host}.test"} if host else {}))
    tls = [{"hosts": [rule["host"] for rule in rules]}] if words[0] == "tls" else []
    return {"class": "nginx", "annotations": {}, "spec": {"rules": rules, "tls": tls}}


def read_sources() -> dict[str, list[PublicIngress]]:
    sources: dict[str, list[PublicIngress]] = {}
    for line in (Path(__file__).parent / "public_ingresses.txt").read_text().splitlines():
        mark, _, rest = line.partition(" ")
        if mark == "=":
            objects = sources[rest] = []
        elif mark == "+":
            objects.append(PublicIngress(kept_of(rest.split())))
        elif mark == "@":
            key, _, value = rest.partition(" ")
            objects[-1].kept["annotations"][key if "/" in key else PREFIXES[0] + key] = value
        elif mark == "!":
            objects[-1].verdict = rest
        elif mark not in ("", "#"):
            request, answer = line.split(" -> ")
            objects[-1].answers[request] = answer
    return sources


SOURCES = read_sources()


def translated(objects: dict[Name, PublicIngress], folder: Path) -> dict[str, HostRoutes]:
    named, parts = Named(), dict[str, list[Any]]()
    named.secrets[Name("shop", "users")] = USERS
    ca = Authority(folder).ca.read_bytes()
    named.secrets[Name("shop", "ca")] = {"ca.crt": base64.b64encode(ca).decode()}
    for name, each in objects.items():
        for host, part in split_by_host(name, each.kept, named):
            parts.setdefault(host, []).append(part)
    translator = HostTranslator(SecretFiles(folder), allows_snippets=True)
    return {host: translator.translate(host, each) for host, each in parts.items()}


def applied(route: RouteSettings, pool: PoolSettings, expected: str) -> set[str]:
    """Return the words for what applies to a request; sizes and times only if they are expected."""
    shares = dict(route.split or ())
    canary = sum(share for name, share in shares.items() if "canary" in name)
    words = {
        "login": route.auth,
        "password": route.users_file,
        "limit": route.limit,
        "cors": route.cors,
        "h2": pool.protocol == "h2",
        "tls": pool.tls,
        "hash": pool.hash_by,
        f"canary={100 * canary / (sum(shares.values()) or 1):g}": canary,
        f"body={(route.max_body_bytes or 0) >> 20}": "body=" in expected,
        f"wait={pool.response_timeout_s:g}": "wait=" in expected,
    }
    for rule in pool.sticky:
        words[f"cookie={rule.name or 'unnamed'}" if rule.by == "cookie" else "hash"] = True
    return {word for word, applies in words.items() if applies}


def answer(hosts: dict[str, HostRoutes], request: str, expected: str) -> set[str]:
    url, _, client = request.partition(" ")
    scheme, host, path, query, _ = urlsplit(url)
    made = hosts.get(f"{host}.test") or hosts.get("") or HostRoutes()
    if scheme == "https" and made.passthrough:
        return {made.passthrough.split("_")[1], "passthrough"}
    routes = made.secure if scheme == "https" else made.plain
    # Each route gets a pool of its own, whose name tells which route has answered.
    numbered = tuple(
        each.model_copy(update={"pool": f"route{number}", "split": None}) if each.pools else each
        for number, each in enumerate(routes)
    )
    listener = ListenerSettings.model_construct(
        name="web",
        routes=numbered,
        first_route_wins=True,
        tls=TlsSettings() if scheme == "https" else None,
    )
    target = path + f"?{query}" * bool(query)
    found = http_answer(listener, f"{host}.test", target, (client or "192.0.2.1").encode())
    if not found.startswith("route"):
        return {urljoin(f"{scheme}://{host}.test", found) if "/" in found else found}
    number, colon, rewritten = found.removeprefix("route").partition(":")
    route = routes[int(number)]
    pool = min(route.pools, key=lambda name: "canary" in name)
    return {pool.split("_")[1] + colon + rewritten, *applied(route, made.pools[pool], expected)}


@pytest.mark.parametrize("source", SOURCES)
def test_an_object_is_served_as_by_ingress_nginx_or_its_owner_is_told(
    source: str, tmp_path: Path
) -> None:
    objects = {Name("shop", f"n{number}"): each for number, each in enumerate(SOURCES[source])}
    hosts = translated(objects, tmp_path)
    for name, each in objects.items():
        reasons = [made.rejected[name] for made in hosts.values() if name in made.rejected]
        notes = [note for made in hosts.values() for note in made.notes.get(name, ())]
        notes = [note for note in notes if not any(text in note for text in IGNORED_BY_BOTH)]
        verdict = "rejected" if reasons else "noted" if notes else ""
        assert verdict == each.verdict.partition(",")[0], (reasons, notes)
        for request, expected in each.answers.items():
            found = answer(hosts, request, expected)
            if reasons:
                assert found in ({"503"}, set(expected.split())), request
            elif each.verdict != "noted, and answered differently":
                assert found == set(expected.split()), request
