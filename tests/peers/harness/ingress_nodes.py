"""Nodes that serve the Ingress objects of a `Cluster`, with the role of our manifests."""

import base64
import itertools
import json
import re
import ssl
from collections import defaultdict
from dataclasses import replace
from typing import Any

from tests.peers.harness.child import wait_until
from tests.peers.harness.kubernetes import Cluster
from tests.peers.harness.mesh import WORKERS, Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.harness.visitors import Entrance

ACCESS = """
[kubernetes]
api = "{cluster.url}"
token_file = "{token_file}"
ca_file = "{cluster.ca_file}"
"""

LISTENERS = """
[[listener]]
name = "http"
bind = "{host}:{http_port}"
ingress = true

[[listener]]
name = "https"
bind = "{host}:{https_port}"
ingress = true
http2 = true
tls = {{}}
"""

_ADDRESSES = (f"127.0.2.{number}" for number in range(1, 255))


class IngressNodes(Mesh):
    """A mesh that lives as long as its cluster; each node has a token of its own."""

    def __init__(
        self,
        cluster: Cluster,
        name: str = "nodes",
        *,
        settings: str = 'ingress_class = "nginx"',
        tables: str = LISTENERS,
        size: int = 3,
        workers: int = WORKERS,
    ) -> None:
        """Write the files: `settings` are lines of `[kubernetes]`, and `tables` follow them."""
        self.cluster = cluster
        self.trust = ssl.create_default_context(cafile=cluster.authority.ca)
        """The TLS settings of a client that trusts the certificates in Secrets."""
        self._https_ports: defaultdict[str, int] = defaultdict(free_port)
        # A Gateway has the same port at every node, so each needs an address of its own.
        hosts = _ADDRESSES if "gateway_service" in settings else itertools.repeat("127.0.0.1")
        self._hosts: defaultdict[str, str] = defaultdict(hosts.__next__)

        def tables_of(node: Node) -> str:
            token_file = node.folder / "token"
            token_file.touch(mode=0o600)
            token_file.write_text(cluster.new_token())
            access = ACCESS.format(cluster=cluster, token_file=token_file)
            ports = {"http_port": node.port, "https_port": self._https_ports[node.name]}
            return f"{access}{settings}\n{tables.format(host=self._hosts[node.name], **ports)}"

        plan = Plan(tables=tables_of, secret=new_secret(), workers=workers)
        super().__init__(cluster.folder / name, plan, places=[cluster.place] * size)
        for node in self.nodes:
            cluster.adopt(node)
        if size == 1:  # Without this table it does not wait for other nodes at its start.
            config = self.nodes[0].config
            config.write_text(re.sub(r"(?s)\[cluster\].*(?=\[admin\])", "", config.read_text()))

    @property
    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.is_running]

    @property
    def entrances(self) -> list[Entrance]:
        """Where clients reach the nodes that run."""
        return [self.entrance(node) for node in self.running]

    def entrance(self, node: Node) -> Entrance:
        return Entrance(node.place, node.port, self._https_ports[node.name], self._hosts[node.name])

    def give_workers(self, node: Node, workers: int) -> None:
        """Change the number of one node's workers, from its next start on."""
        node.write_config(replace(self.plan, workers=workers), self.nodes)

    def credential(self, node: Node) -> str:
        """Return the name of a node's token in `Cluster.audit`."""
        claims = (node.folder / "token").read_text().split(".")[1]
        return f"JTI={json.loads(base64.urlsafe_b64decode(claims + '=='))['jti']}"

    def kill(self) -> None:
        for node in self.nodes:
            node.kill()

    def statuses(self, host: str, target: str = "/", *, tls: bool = False) -> set[int]:
        """Return the statuses with which the nodes answer a request."""
        context = self.trust if tls else None
        return {entrance.status(host, target, tls=context) for entrance in self.entrances}

    def wait_for(self, status: int, host: str, target: str = "/", *, tls: bool = False) -> None:
        """Wait until every node answers a request with this status."""
        seen: set[int] = set()

        def has_come() -> bool:
            nonlocal seen
            seen = self.statuses(host, target, tls=tls)
            return seen == {status}

        try:
            wait_until(has_come, f"all nodes answer {host}{target} with {status}")
        except AssertionError as error:
            raise AssertionError(f"{error}; got {seen}") from None

    def wait_for_pods(self, pool: str, *, up: set[str], draining: set[str] | None = None) -> None:
        """Wait until these pods, and no others, serve in the pools whose names begin so."""
        wanted = dict.fromkeys(up, "up") | dict.fromkeys(draining or (), "draining")
        for node in self.running:
            seen: list[dict[str, str]] = []

            def agrees(node: Node = node, seen: list[dict[str, str]] = seen) -> bool:
                seen[:] = [pods for name, pods in pools(node).items() if name.startswith(pool)]
                return bool(seen) and all(pods == wanted for pods in seen)

            try:
                wait_until(agrees, f"{node.name} has {wanted} in {pool}")
            except AssertionError as error:
                raise AssertionError(f"{error}; got {seen}") from None

    def views(self) -> list[dict[str, Any]]:
        """Return what each node's status says about Kubernetes."""
        return [node.status()["kubernetes"] for node in self.running]


def pools(node: Node) -> dict[str, dict[str, str]]:
    """Return the state of each backend that is up or draining, by pool."""
    status, answer = node.ask("/v1/pools")
    assert status == 200, answer
    return {
        pool["name"]: {
            backend["name"]: backend["state"]
            for backend in pool["backends"]
            if backend["state"] in ("up", "draining")
        }
        for pool in answer["pools"]
    }
