"""A drill's access to the nodes' admin APIs, and its override of a backend's state.

Owns the choice of the node to ask, since any of them may be killed, and the promise that the drill
leaves no trace: however it ends, its override is undone. Only SIGKILL can break that promise; then
`meshlb pools` shows the override, and `meshlb ready` undoes it. Must not know the sessions.
What the nodes notice is found by comparing their responses, which works with every release.
"""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import click
import httpx
import trio

from meshlb.admin.view import RANK_OF_COOKIES
from meshlb.cli.client import AdminClient, state_path
from meshlb.cli.drill.report import DrilledCluster, DrilledMember
from meshlb.cli.drill.timeline import TimelineRecorder, states_reported
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.model import Address
from meshlb.testbed.judgement import Outages, ReportedPin

ASK_S_MAX: Final = 3.0
OVERRIDE_S_MAX: Final = 15.0
"""A node waits some seconds for members that do not acknowledge."""
POLL_S: Final = 0.5
ASKED_AT_ONCE: Final = 4
"""The most concurrent requests to one node, so that the drill does not slow its clients."""

REVOKE_S_MAX: Final = 60.0
"""How long to try to take an override back while no node answers."""
TRY_AGAIN_S: Final = 0.5


class DrillNode:
    """The admin API of one node. Requests run in threads, because `AdminClient` blocks."""

    def __init__(self, client: AdminClient) -> None:
        self.address = client.address
        self.answers = True
        """False once a request got no answer; `DrillNodes.run` finds out when the node is back."""
        self.name = ""
        """The node's name; empty until it has answered."""
        self.was_polled = False
        self._client = client
        self.turns = trio.CapacityLimiter(ASKED_AT_ONCE)
        """The sessions' turns to ask for their pins."""

    async def ask(
        self, method: str, path: str, *, timeout_s: float = ASK_S_MAX, **arguments: Any
    ) -> Any:
        """Return the node's response; arguments and errors are those of `AdminClient.send`."""

        def send() -> Any:
            return self._client.send(method, path, timeout_s=timeout_s, **arguments)

        try:
            answer = await trio.to_thread.run_sync(send)
        except NodeRefusedError as error:
            self.answers = bool(error.code)
            raise
        self.answers = True
        return answer


class DrillNodes:
    """All nodes that can be asked, about one pool.

    Attributes:
        cluster: the cluster as the first node to answer has described it.
    """

    def __init__(
        self,
        clients: Sequence[AdminClient],
        pool: str,
        outages: Outages,
        recorder: TimelineRecorder,
    ) -> None:
        """Record the nodes' reports on their backends in `outages`, and all in `recorder`."""
        self.pool = pool
        self.cluster = DrilledCluster()
        self._recorder = recorder
        self._nodes = [DrillNode(client) for client in clients]
        self._outages = outages

    @property
    def were_polled(self) -> bool:
        """Whether each node has been asked once, so that later changes are noticed."""
        return all(node.was_polled for node in self._nodes)

    async def run(self) -> None:
        """Poll every node for its own state, and for those of the members and the backends."""
        async with trio.open_nursery() as nursery:
            for node in self._nodes:
                nursery.start_soon(self._follow, node)

    async def _follow(self, node: DrillNode) -> None:
        while True:
            asked_at = trio.current_time()
            try:
                await self._poll(node)
            except NodeRefusedError as error:
                if not error.code:
                    self._recorder.silent(node.name, asked_at, trio.current_time())
            node.was_polled = True
            await trio.sleep(POLL_S)

    async def _poll(self, node: DrillNode) -> None:
        backends = await self.backends(node)
        status = await node.ask("GET", "/v1/status")
        members = (await node.ask("GET", "/v1/members"))["members"]
        node.name = status["node"]
        states = states_reported(status, members, backends)
        self._recorder.reported(node.name, states, trio.current_time())
        if not self.cluster.members:
            self.cluster = DrilledCluster(
                name=status["cluster"],
                members=[
                    DrilledMember(each["name"], each["address"], each["version"], each["state"])
                    for each in members
                ],
                backends={name: backend["address"] for name, backend in backends.items()},
            )

    async def backends(self, node: DrillNode) -> dict[str, Any]:
        """Return the pool's backends by their names, as a node sees them now.

        Raises:
            NodeRefusedError: the node does not answer, or has no such pool.
        """
        pools = (await node.ask("GET", "/v1/pools"))["pools"]
        found = next((pool for pool in pools if pool["name"] == self.pool), None)
        if found is None:
            raise NodeRefusedError(
                f"{node.address}: there is no pool {self.pool!r}", code="unknown_pool"
            )
        self._outages.note(found["backends"], trio.current_time())
        return {str(backend["name"]): backend for backend in found["backends"]}

    async def pins(self, key: str, *, or_cookie: bool = False) -> list[ReportedPin] | None:
        """Return the pin of a session from each node that knows one; None if none can be asked.

        With `or_cookie`, a load-balancer cookie that has no pin yet counts as one.
        """
        found: list[ReportedPin] = []

        async def ask(node: DrillNode) -> None:
            with suppress(NodeRefusedError):
                async with node.turns:
                    if not node.answers:  # Or each session would wait for its own time-out.
                        return
                    answer = await node.ask("GET", "/v1/explain", pool=self.pool, key=key)
                if answer["rank"] == RANK_OF_COOKIES and not or_cookie:
                    return
                found.append(
                    ReportedPin(
                        answer["backend"], answer["epoch"], agreed=answer["rank"] == "quorate"
                    )
                )

        async with trio.open_nursery() as nursery:
            for node in self._nodes:
                if node.answers:
                    nursery.start_soon(ask, node)
        return found if any(node.answers for node in self._nodes) else None

    async def first(self) -> DrillNode:
        """Return a node that answers now.

        Raises:
            NodeRefusedError: no node answers; the reason is that of the last node.
        """
        refusal = NodeRefusedError("the drill has no node's admin address; give one with --admin")
        for node in self._nodes:
            try:
                await self.backends(node)
            except NodeRefusedError as error:
                refusal = error
            else:
                return node
        raise refusal

    async def set_state(self, node: DrillNode, backend: str, state: str) -> None:
        """Put a backend of the pool into a state, cluster-wide.

        Raises:
            NodeRefusedError: the node refused or cannot be reached; the override may still apply.
        """
        path = state_path(self.pool, backend)
        await node.ask("PUT", path, body={"state": state}, timeout_s=OVERRIDE_S_MAX)


class Override:
    """The state `draining` or `maintenance` for one backend, for a limited time.

    Attributes:
        problem: why the override could not be undone; empty if it was.
    """

    def __init__(self, nodes: DrillNodes, backend: str, state: str) -> None:
        self.problem = ""
        self._nodes = nodes
        self._backend = backend
        self._state = state

    async def check(self) -> None:
        """Check that the override leaves a backend up, and that undoing it restores the state.

        Raises:
            NodeRefusedError: the backend is unknown, out of service, or the only one that is up.
        """
        backends = await self._nodes.backends(await self._nodes.first())
        pool, name = self._nodes.pool, self._backend
        if name not in backends:
            raise NodeRefusedError(f"the pool {pool!r} has no backend {name!r}")
        if backends[name]["state"] != "up":
            raise NodeRefusedError(f"{name} is already out of service: {backends[name]['state']}")
        others = [other for other in backends.values() if other["name"] != name]
        if not any(other["state"] == "up" for other in others):
            raise NodeRefusedError(f"{name} is the only backend of the pool {pool!r} that is up")

    async def hold(self, seconds: float) -> None:
        """Set the state, wait, and take it back, whatever happens meanwhile.

        Raises:
            NodeRefusedError: the override was refused; nothing is left of it.
        """
        node = await self._nodes.first()
        ours: dict[str, Any] | None = None
        try:
            await self._nodes.set_state(node, self._backend, self._state)
            ours = await self._latest(node)
            await trio.sleep(seconds)
        finally:
            with trio.CancelScope(shield=True):
                await self._revoke(ours)

    async def _revoke(self, ours: dict[str, Any] | None) -> None:
        reason = ""
        with trio.move_on_after(REVOKE_S_MAX):
            while True:
                try:
                    node = await self._nodes.first()
                    latest = await self._latest(node)
                    # An override that somebody else has made since then is not ours to take back.
                    if ours is None or latest is None or latest["at"] <= ours["at"]:
                        await self._nodes.set_state(node, self._backend, "up")
                    return
                except NodeRefusedError as error:
                    reason = error.format_message()
                    await trio.sleep(TRY_AGAIN_S)
        self.problem = (
            f"{self._backend} may still be {self._state}, because the drill could not undo that:"
            f" {reason}; run `meshlb ready {self._backend} --pool {self._nodes.pool}`"
        )

    async def _latest(self, node: DrillNode) -> dict[str, Any] | None:
        override = (await self._nodes.backends(node))[self._backend]["order"]
        return None if override is None else dict(override)


# Where clients reach the nodes -------------------------------------------------------------


def parse_urls(texts: Sequence[str]) -> list[httpx.URL]:
    """Parse the values of `--url`.

    Raises:
        click.UsageError: one of them is not a valid URL.
    """
    urls = []
    for text in texts:
        try:
            url = httpx.URL(text if "://" in text else f"http://{text}")
        except httpx.InvalidURL as error:
            raise click.UsageError(f"--url {text}: {error}") from None
        if url.scheme not in ("http", "https") or not url.host:
            raise click.UsageError(f"--url {text}: expected http://HOST:PORT or https://HOST:PORT")
        urls.append(url)
    return urls


def public(address: str) -> str:
    """Return a URL or an admin address without its login, parameters and query."""
    return re.split("[;?#]", re.sub(r"^(\w+://)?[^/?#]*@", r"\1", address))[0]


def with_path(urls: Sequence[httpx.URL], path: str) -> list[httpx.URL]:
    """Return `urls`, with `path` added to those that have none.

    Raises:
        click.UsageError: `path` does not begin with a slash.
    """
    if path and not path.startswith("/"):
        raise click.UsageError(f"--path {path}: the path must begin with /")
    if not path:
        return list(urls)
    return [_at(url, path) if url.raw_path == b"/" else url for url in urls]


def _at(url: httpx.URL, path: str) -> httpx.URL:
    """Return `path`, which may have a query, at the host of `url`."""
    return url.copy_with(raw_path=httpx.URL(f"http://host{path}").raw_path)


def site(url: httpx.URL, host: str, path: str) -> str:
    """Return the URL as clients know it, given a `url` with the address of a node.

    `host` is the Host field, perhaps with a port, and `path` the path; empty: those of `url`.
    """
    netloc = host or url.netloc.decode()
    if host and url.port and not host.rpartition("]")[2].count(":"):
        netloc += f":{url.port}"
    return f"{url.scheme}://{netloc}{(_at(url, path) if path else url).raw_path.decode()}"


def listener_urls(clients: Sequence[AdminClient]) -> list[httpx.URL]:
    """Return the URL of each node's listener, as its admin API reports it.

    Raises:
        click.UsageError: a node has several listeners, or none.
        NodeRefusedError: a node does not answer.
    """
    return [listener(client.ask("/v1/status"), client.address) for client in clients]


def listener(status: Mapping[str, Any], admin: str) -> httpx.URL:
    """Return the URL of a node's only listener, from its response to `/v1/status`.

    The host of its `admin` API stands for a listener that is bound to all addresses.
    """
    listeners = status["listeners"]
    if len(listeners) != 1:
        known = ", ".join(f"{name} at {bound}" for name, bound in listeners.items()) or "none"
        raise click.UsageError(
            f"give each node's client address with --url; listeners of {status['node']}: {known}"
        )
    bound = Address.parse(next(iter(listeners.values())))
    host = bound.host
    if host in ("0.0.0.0", "::"):
        host = "127.0.0.1" if admin.startswith("unix:") else parse_urls([admin])[0].host
    return httpx.URL(f"http://{Address(host, bound.port)}")
