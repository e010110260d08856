"""The objects for `ingresses`: many ordinary ones, and the largest that the API server accepts."""

import base64
import os
from collections.abc import Callable, Mapping
from functools import partial

from tests.peers.harness.kubernetes import Cluster, Object
from tests.peers.harness.workloads import (
    POD_PORT,
    App,
    backend,
    ingress,
    metadata,
    path,
    rule,
    secret,
    service,
    site,
    tls_secret,
)

SLICE_ENDPOINTS_MAX = 1_000


def addresses_of(app: App) -> Mapping[str, str]:
    """Wait for the pods of `app`, and return their addresses by their names."""
    app.wait_settled()
    return {name: pod["status"]["podIP"] for name, pod in app.pods().items()}


def endpoint_slice(name: str, pods: Mapping[str, str]) -> Object:
    """Return the pods of the Service `name`; the cluster's own controller makes 20 a second."""
    labels = {"kubernetes.io/service-name": name.split("/")[1]}
    return {
        "kind": "EndpointSlice",
        "metadata": {**metadata(name), "labels": labels},
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": POD_PORT}],
        "endpoints": [
            {"addresses": [ip], "targetRef": {"kind": "Pod", "name": pod}}
            for pod, ip in pods.items()
        ],
    }


def served_by(name: str, pods: Mapping[str, str]) -> tuple[Object, Object]:
    """Return a Service without a selector and without an address, and its EndpointSlice."""
    own = service(name, "")
    own["spec"] = {"ports": own["spec"]["ports"], "clusterIP": "None"}
    return own, endpoint_slice(name, pods)


def own_site(cluster: Cluster, name: str, pods: Mapping[str, str]) -> tuple[Object, ...]:
    """Return an Ingress with TLS, behind all that it needs."""
    own = site(name, name.split("/")[1], tls=True)
    return *served_by(name, pods), tls_secret(name, cluster.authority), own


def heavy_objects(
    cluster: Cluster, space: str, pods: Mapping[str, str], count: int
) -> dict[str, Callable[[], object]]:
    """Return what a namespace may do to a controller, by its description."""
    networks = ",".join(f"10.{n // 250}.{n % 250}.0/24" for n in range(15_000))
    aliases = ",".join(f"a{n}.heavy.test" for n in range(10_000))
    paths = [path(f"/p{n}", backend(f"s{n}")) for n in range(10_000)]
    hosts = [rule(f"h{n}.heavy.test", path("/", backend("app"))) for n in range(8_000)]
    files = cluster.authority.sign("heavy.test")
    chain = {"tls.crt": files.cert.read_bytes() * 1_200, "tls.key": files.key.read_bytes()}
    users = b"".join(
        b"u%d:{SHA}%b\n" % (n, base64.b64encode(os.urandom(20))) for n in range(20_000)
    )
    login = {"auth-type": "basic", "auth-secret": "users"}
    (ip, *_) = pods.values()
    crowd = {f"pod{n}": ip for n in range(SLICE_ENDPOINTS_MAX)}

    def create(*objects: Object) -> Callable[[], object]:
        return partial(cluster.create, *objects)

    def change_rapidly() -> None:
        cluster.create(site(f"{space}/rapid", "app"))
        for number in range(count // 2):
            spec = {"rules": [rule("rapid.heavy.test", path(f"/{number}", backend("app")))]}
            cluster.patch("Ingress", f"{space}/rapid", {"spec": spec})

    def create_many() -> None:
        for number in range(count):
            cluster.create(*own_site(cluster, f"{space}/many{number}", pods))

    return {
        "annotations of 256 KiB": create(
            *served_by(f"{space}/app", pods),
            site(f"{space}/networks", "app", {"allowlist-source-range": networks}),
            site(f"{space}/aliases", "app", {"server-alias": aliases}),
        ),
        "a chain and users of 1 MB": create(
            secret(f"{space}/chain", chain),
            site(f"{space}/chain", "app", tls=True),
            secret(f"{space}/users", {"auth": users}),
            site(f"{space}/login", "app", login),
        ),
        "20 Services with 1,000 pods each": create(
            *(each for n in range(20) for each in served_by(f"{space}/s{n}", crowd)),
            ingress(f"{space}/crowds", rules=[rule("crowds.heavy.test", *paths[:20])]),
        ),
        f"{count // 2:,} rapid changes": change_rapidly,
        f"{count:,} new objects": create_many,
        "900 and 10,000 paths of a host": create(
            ingress(f"{space}/paths", rules=[rule("paths.heavy.test", *paths[20:920])]),
            ingress(f"{space}/all-paths", rules=[rule("all.heavy.test", *paths)]),
        ),
        "8,000 hosts of an object": create(
            *served_by(f"{space}-2/app", pods), ingress(f"{space}-2/hosts", rules=hosts)
        ),
    }
