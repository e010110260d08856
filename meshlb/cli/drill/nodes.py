"""A drill's access to the nodes' admin APIs, and its override of a backend's state.

Any node may be killed during a drill, so all are polled, and changes go to the first that answers.
Events are found by comparing a node's successive responses, which works with every release.

A drill that takes a backend out of service undoes that however it ends, except by SIGKILL. Then a
finding names the override, and `meshlb ready` undoes it.
"""

import os
import re
import secrets
from collections.abc import Sequence
from contextlib import suppress
from itertools import product
from typing import Any, Final, TypeVar

import click
import httpx
import trio

from meshlb.cli.client import AdminClient, in_path, state_path
from meshlb.cli.drill.options import SCHEMES, at_path, port_of
from meshlb.cli.drill.redundancy import lost_redundancy, serves
from meshlb.cli.drill.report import DrilledCluster, DrilledMember
from meshlb.cli.drill.timeline import TimelineRecorder, states_reported
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.cli.queries import ask_status
from meshlb.cli.rollout.journal import is_running, process_name
from meshlb.core.affinity.version_pins import pool_named_by
from meshlb.model import Address, BackendName
from meshlb.monitoring.decoded_views import decode, decode_each
from meshlb.monitoring.facts.rollout_record import DRILL, RENEW_S, progress_in
from meshlb.testbed.judgement import Outages, ReportedPin
from meshlb.views import (
    RANK_OF_COOKIES,
    BackendView,
    Explanation,
    ListenerView,
    MemberView,
    OverrideView,
    PoolView,
    SplitView,
    StatusView,
)

V = TypeVar("V")

ASK_S_MAX: Final = 3.0
OVERRIDE_S_MAX: Final = 15.0
"""Time-outs of a query and of an override, for which the node waits for silent members."""
POLL_S: Final = 0.5
ASKED_AT_ONCE: Final = 4
"""The most concurrent requests to one node, so that the drill does not slow its clients."""

REVOKE_S_MAX: Final = 60.0
"""How long to try to take an override back while no node answers."""
TRY_AGAIN_S: Final = 0.5

LISTENER_SCHEMES: Final = {"tcp": ("tcp", "tls"), "udp": ("udp", "udp")}
"""The schemes without and with TLS, for the protocols that are not HTTP."""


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
        """Limits the concurrent look-ups of pins at this node."""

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

    async def listed(self, name: str, view: type[V]) -> list[V]:
        """Return a list of the admin API, such as `pools`."""
        return decode_each(view, (await self.ask("GET", f"/v1/{name}"))[name])


class DrillNodes:
    """Queries all given nodes about one pool, or about the pools of one split.

    The backends of a split are called `POOL/NAME`.

    Attributes:
        cluster: the cluster as the first node to answer has described it.
        floating_addresses: the cluster's floating addresses, without their prefix lengths.
    """

    def __init__(
        self,
        clients: Sequence[AdminClient],
        pools: Sequence[str],
        outages: Outages,
        recorder: TimelineRecorder,
    ) -> None:
        """Record unavailable backends in `outages`, and every reported state in `recorder`."""
        self.pools = pools
        self.cluster = DrilledCluster()
        self.floating_addresses: Sequence[str] = ()
        self.recorder = recorder
        self._nodes = [DrillNode(client) for client in clients]
        self.outages = outages
        self._branches = [self]
        self._owner = DRILL + secrets.token_hex(8)

    def branch(self, pools: Sequence[str]) -> "DrillNodes":
        """Return a view of these nodes for other pools. It shares this object's polling."""
        branch = DrillNodes([], pools, Outages(), self.recorder.branch())
        branch._nodes = self._nodes
        self._branches.append(branch)
        return branch

    @property
    def pool(self) -> str:
        """The only pool."""
        (pool,) = self.pools
        return pool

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
                    for branch in self._branches:
                        branch.recorder.silent(node.name, asked_at, trio.current_time())
            node.was_polled = True
            await trio.sleep(POLL_S)

    async def _poll(self, node: DrillNode) -> None:
        pools = await node.listed("pools", PoolView)
        status = decode(StatusView, await node.ask("GET", "/v1/status"))
        members = await node.listed("members", MemberView)
        node.name = status.node
        splits = []
        if any(len(branch.pools) > 1 for branch in self._branches):
            splits = await node.listed("splits", SplitView)
        for branch in self._branches:
            branch.record(status, members, pools, splits)

    def record(
        self,
        status: StatusView,
        members: Sequence[MemberView],
        pools: Sequence[PoolView],
        splits: Sequence[SplitView],
    ) -> None:
        """Record one node's responses to a poll."""
        backends = self._note_backends(pools)
        states = states_reported(status, members, backends)
        for split in splits:
            if {version.name for version in split.pools} != set(self.pools):
                continue
            for version in split.pools:
                states["split", version.name] = str(version.weight)
                for name in backends:
                    if version.moves_sessions and name.startswith(f"{version.name}/"):
                        self.outages.add(name, "its sessions were moved", trio.current_time())
        self.recorder.reported(status.node, states, trio.current_time())
        if not self.cluster.members:
            self.floating_addresses = [each.partition("/")[0] for each in status.addresses]
            self.cluster = DrilledCluster(
                name=status.cluster,
                members=[
                    DrilledMember(each.name, each.address, each.version, each.state)
                    for each in members
                ],
                backends={name: backend.address for name, backend in backends.items()},
            )

    async def backends(self, node: DrillNode) -> dict[str, BackendView]:
        """Return the pool's backends by their names, as a node sees them now.

        Raises:
            NodeRefusedError: the node does not answer, or has no such pool.
        """
        pools = await node.listed("pools", PoolView)
        if missing := set(self.pools) - {pool.name for pool in pools}:
            raise NodeRefusedError(
                f"{node.address}: there is no pool {min(missing)!r}", code="unknown_pool"
            )
        return self._note_backends(pools)

    def _note_backends(self, pools: Sequence[PoolView]) -> dict[str, BackendView]:
        backends = {
            self._name(pool.name, backend.name): backend
            for pool in pools
            if pool.name in self.pools
            for backend in pool.backends
        }
        named = ({**each.json, "name": name} for name, each in backends.items())
        self.outages.note(named, trio.current_time())
        return backends

    def _name(self, pool: str, backend: str) -> str:
        return f"{pool}/{backend}" if len(self.pools) > 1 else backend

    async def pins(self, *keys: str, or_cookie: bool = False) -> list[ReportedPin] | None:
        """Return the pin of a session from each node that knows one; None if none can be asked.

        With `or_cookie`, a load-balancer cookie that has no pin yet counts as one.
        """
        found: list[tuple[str, Explanation]] = []
        unanswered = set(product(self.pools, keys))

        async def ask(node: DrillNode, pool: str, key: str) -> None:
            try:
                async with node.turns:
                    if not node.answers:  # Or each session would wait for its own time-out.
                        return
                    answer = await node.ask("GET", "/v1/explain", pool=pool, key=key)
            except NodeRefusedError as error:
                if error.code:
                    unanswered.discard((pool, key))
                return
            unanswered.discard((pool, key))
            pin = decode(Explanation, answer)
            if or_cookie or pin.rank != RANK_OF_COOKIES:
                found.append((pool, pin))

        async with trio.open_nursery() as nursery:
            for node, pool, key in product(self._nodes, self.pools, keys):
                if node.answers:
                    nursery.start_soon(ask, node, pool, key)
        if unanswered and not found:
            return None
        # When a session leaves a pool of a split, its pin there names the new pool. Some nodes may
        # still report the old pin, so ignore all pins of that key.
        left = {pin.key for _, pin in found if pool_named_by(BackendName(pin.backend))}
        return [
            ReportedPin(
                self._name(pool, pin.backend),
                pin.epoch,
                agreed=pin.rank == "quorate",
                pool=pool if len(self.pools) > 1 else "",
            )
            for pool, pin in found
            if pin.key not in left
        ]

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

    async def lost_redundancy(self) -> str:
        """Describe which redundancy the cluster or a tested pool has lost; raises like `first`."""
        node, tested = await self.first(), {pool for each in self._branches for pool in each.pools}
        pools = [it for it in await node.listed("pools", PoolView) if it.name in tested]
        members = await node.listed("members", MemberView)
        status = decode(StatusView, await node.ask("GET", "/v1/status"))
        return "; ".join(lost_redundancy(status, members, pools))

    async def sign(
        self, node: DrillNode, backend: str, override_at: str, *, is_over: bool = False
    ) -> None:
        """Record that this drill set an override, so that nodes can report it if the drill dies.

        `override_at` is the override's timestamp; an empty string removes the note. The note goes
        into the pool's rollout record, so nothing is written while a rollout may own that record.
        """
        path = f"/v1/pools/{in_path(self.pool)}/rollout"
        with suppress(NodeRefusedError):  # Releases up to 0.3.2 keep no record.
            record = await node.ask("GET", path)
            progress = progress_in(record)
            if record["owner"].startswith(DRILL) or is_running(progress.process) is False:
                progress.held[backend] = [override_at, DRILL]
                if not override_at:
                    del progress.held[backend]
                progress.process = "" if is_over else process_name(os.getpid()) or self._owner
                body = {**record, "owner": self._owner, "progress": progress.pack()}
                await node.ask("PUT", path, body=body)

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
        pool = self._nodes.pool
        name = self._backend
        if name not in backends:
            raise NodeRefusedError(f"the pool {pool!r} has no backend {name!r}")
        if backends[name].state != "up":
            raise NodeRefusedError(f"{name} is already out of service: {backends[name].state}")
        if not any(serves(each) for other, each in backends.items() if other != name):
            raise NodeRefusedError(f"{name} is the only backend of the pool {pool!r} that is up")

    async def hold(self, seconds: float) -> None:
        """Set the state, wait, and take it back, whatever happens meanwhile.

        Raises:
            NodeRefusedError: the override was refused; nothing is left of it.
        """
        node = await self._nodes.first()
        ours: OverrideView | None = None
        may_apply = True
        try:
            await self._nodes.set_state(node, self._backend, self._state)
            ours = await self._latest(node)
            with trio.move_on_after(seconds):
                while True:
                    await self._sign(node, ours)
                    await trio.sleep(RENEW_S)
        except NodeRefusedError as error:
            may_apply = error.code != "role_needed"
            raise
        finally:
            if may_apply:
                with trio.CancelScope(shield=True):
                    await self._revoke(ours)
                    await self._sign(node, ours, is_over=True)

    async def _sign(
        self, node: DrillNode, ours: OverrideView | None, *, is_over: bool = False
    ) -> None:
        if ours is not None:
            override_at = "" if is_over and not self.problem else ours.at
            await self._nodes.sign(node, self._backend, override_at, is_over=is_over)

    async def _revoke(self, ours: OverrideView | None) -> None:
        reason = ""
        with trio.move_on_after(REVOKE_S_MAX):
            while True:
                try:
                    node = await self._nodes.first()
                    latest = await self._latest(node)
                    # An override that somebody else has made since then is not ours to take back.
                    if ours is None or latest is None or latest.at <= ours.at:
                        await self._nodes.set_state(node, self._backend, "up")
                    return
                except NodeRefusedError as error:
                    reason = error.format_message()
                    await trio.sleep(TRY_AGAIN_S)
        self.problem = (
            f"{self._backend} may still be {self._state}, because the drill could not undo that:"
            f" {reason}; run `meshlb ready {self._backend} --pool {self._nodes.pool}`"
        )

    async def _latest(self, node: DrillNode) -> OverrideView | None:
        return (await self._nodes.backends(node))[self._backend].order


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
            raise click.UsageError(f"--url {public(text)}: {error}") from None
        if url.scheme not in SCHEMES or not url.host or not 0 < port_of(url) < 2**16:
            raise click.UsageError(
                f"--url {public(text)}: expected SCHEME://HOST:PORT, with"
                f" one of {', '.join(SCHEMES)}"
            )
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
    return [at_path(url, path) if url.raw_path == b"/" else url for url in urls]


def site(url: httpx.URL, host: str, path: str) -> str:
    """Return the URL as clients know it, given a `url` with the address of a node.

    `host` (the Host header, perhaps with a port) and `path`, if given, replace those of `url`.
    """
    netloc = host or url.netloc.decode()
    if host and url.port and not host.rpartition("]")[2].count(":"):
        netloc += f":{url.port}"
    return f"{url.scheme}://{netloc}{(at_path(url, path) if path else url).raw_path.decode()}"


def listener_urls(clients: Sequence[AdminClient], name: str = "") -> list[httpx.URL]:
    """Return the URL of each node's listener `name`, or of its only one.

    Raises:
        click.UsageError: a node has several listeners, or none.
        NodeRefusedError: a node does not answer.
    """
    urls = []
    for client in clients:
        status = ask_status(client)
        url = listener(status, client.address, name)
        with suppress(NodeRefusedError):  # A node that does not list them is taken to serve HTTP.
            listed = client.ask("/v1/listeners", limit="1")["listeners"]
            for each in decode_each(ListenerView, listed):
                if each.name == (name or next(iter(status.listeners))):
                    schemes = LISTENER_SCHEMES.get(each.protocol, ("http", "https"))
                    url = url.copy_with(scheme=schemes[each.tls], port=port_of(url))
        urls.append(url)
    return urls


def listener(status: StatusView, admin: str, name: str = "") -> httpx.URL:
    """Return the URL of a node's listener, from its response to `/v1/status`.

    For a listener that is bound to all addresses, the URL gets the host of the address `admin`.
    """
    listeners = status.listeners
    if name not in listeners and (name or len(listeners) != 1):
        known = ", ".join(f"{name} at {bound}" for name, bound in listeners.items()) or "none"
        raise click.UsageError(
            "name a listener with --listener, or give each node's client address with --url;"
            f" listeners of {status.node}: {known}"
        )
    bound = Address.parse(listeners[name or next(iter(listeners))])
    host = bound.host
    if host in ("0.0.0.0", "::"):
        host = "127.0.0.1" if admin.startswith("unix:") else parse_urls([admin])[0].host
    return httpx.URL(f"http://{Address(host, bound.port)}")
