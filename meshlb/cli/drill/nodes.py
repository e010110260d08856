"""Gives a drill access to the nodes' admin APIs: to watch them, and to drain a backend.

Any node may be killed during a drill, so all are polled, and changes go to the first that answers.
Events are found by comparing a node's successive responses, which works with every release.

A drill takes a backend out of service with an override, a state that takes precedence over the
configuration. It undoes the override however it ends, except by SIGKILL. In that case
`meshlb status` reports the override, and `meshlb ready` undoes it.
"""

import os
import re
import secrets
from collections.abc import Sequence
from contextlib import suppress
from itertools import product
from typing import Any, Final

import click
import httpx
import trio

from meshlb.cli.client import AdminClient, quote_path_segment, state_path
from meshlb.cli.drill.options import KIND_BY_SCHEME, at_path, port_of
from meshlb.cli.drill.redundancy import can_serve, lost_redundancy
from meshlb.cli.drill.report import DrilledCluster, DrilledMember
from meshlb.cli.drill.timeline import TimelineRecorder, states_reported
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.cli.queries import fetch_status
from meshlb.cli.rollout.journal import is_running, process_name
from meshlb.core.affinity.pins.version_pins import pool_named_by
from meshlb.model import Address, BackendName
from meshlb.monitoring.decoded_views import decode, decode_each
from meshlb.monitoring.facts.rollout_record import DRILL, RENEW_S, unpack_progress
from meshlb.testbed.judgement import Outages, ReportedPin
from meshlb.text.host_port import with_scheme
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

REQUEST_S_MAX: Final = 3.0
"""The time-out of an ordinary request to an admin API."""
OVERRIDE_S_MAX: Final = 15.0
"""The time-out for setting an override, during which the node waits for silent members."""
POLL_S: Final = 0.5
"""The pause between two polls of a node."""
CONCURRENT_LOOKUPS: Final = 4
"""The most concurrent look-ups of pins at one node, so that the drill does not slow its clients."""

REVOKE_S_MAX: Final = 60.0
"""How long to keep trying to undo an override, for example while no node answers."""
REVOKE_RETRY_S: Final = 0.5
"""The pause between those attempts."""

LISTENER_SCHEMES: Final = {"tcp": ("tcp", "tls"), "udp": ("udp", "udp")}
"""The URL schemes, without and with TLS, for each listener protocol other than HTTP."""


class DrillNode:
    """The admin API of one node. Requests run in threads, because `AdminClient` blocks."""

    def __init__(self, client: AdminClient) -> None:
        self.address = client.address
        self.is_responding = True
        """False after a request without a response, until a later one (such as a poll) gets one."""
        self.name = ""
        """The node's name; empty until it has answered."""
        self.was_polled = False
        """Whether the first poll has ended, with or without a response."""
        self._client = client
        self.lookup_limiter = trio.CapacityLimiter(CONCURRENT_LOOKUPS)
        """Limits the concurrent look-ups of pins at this node."""

    async def ask(
        self, method: str, path: str, *, timeout_s: float = REQUEST_S_MAX, **arguments: Any
    ) -> Any:
        """Return the node's response; arguments and errors are those of `AdminClient.send`."""

        def send() -> Any:
            return self._client.send(method, path, timeout_s=timeout_s, **arguments)

        try:
            response = await trio.to_thread.run_sync(send)
        except NodeRefusedError as error:
            self.is_responding = bool(error.code)  # After a time-out, for example, it has no code.
            raise
        self.is_responding = True
        return response

    async def fetch_list[V](self, name: str, view: type[V]) -> list[V]:
        """Fetch a list such as `/v1/pools`, and decode each item as the class `view`."""
        return decode_each(view, (await self.ask("GET", f"/v1/{name}"))[name])


class DrillNodes:
    """Watches all nodes of `--admin` for one pool, or for the pools of one traffic split.

    A split divides a route's new sessions between several pools. Its backends are called
    `POOL/NAME` here.

    Attributes:
        cluster: the cluster as the first node to answer has described it.
        floating_addresses: the cluster's virtual IPs, without their prefix lengths.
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
        """The periods in which backends were out of service, which excuse a session's move."""
        self._subscribers = [self]
        """The objects that record the results of this object's polls: itself and its children."""
        self._owner_name = DRILL + secrets.token_hex(8)
        """This drill's name in the rollout record; see `register_override`."""

    def child_for(self, pools: Sequence[str]) -> DrillNodes:
        """Return an object that watches the same nodes for other pools.

        It has its own outages and timeline, but gets its data from this object's polls.
        """
        child = DrillNodes([], pools, Outages(), self.recorder.new_child())
        child._nodes = self._nodes
        self._subscribers.append(child)
        return child

    @property
    def pool(self) -> str:
        """The pool's name. This may be used only if there is exactly one pool."""
        (pool,) = self.pools
        return pool

    @property
    def were_polled(self) -> bool:
        """Whether each node has been polled once, so that later changes are noticed."""
        return all(node.was_polled for node in self._nodes)

    async def run(self) -> None:
        """Poll every node for its own state, and for those of the members and the backends."""
        async with trio.open_nursery() as nursery:
            for node in self._nodes:
                nursery.start_soon(self._poll_forever, node)

    async def _poll_forever(self, node: DrillNode) -> None:
        while True:
            polled_at = trio.current_time()
            try:
                await self._poll(node)
            except NodeRefusedError as error:
                if not error.code:  # The node has not responded at all.
                    for subscriber in self._subscribers:
                        subscriber.recorder.record_silence(
                            node.name, polled_at, trio.current_time()
                        )
            node.was_polled = True
            await trio.sleep(POLL_S)

    async def _poll(self, node: DrillNode) -> None:
        pools = await node.fetch_list("pools", PoolView)
        status = decode(StatusView, await node.ask("GET", "/v1/status"))
        members = await node.fetch_list("members", MemberView)
        node.name = status.node
        splits = []
        # Only traffic that goes to a split has several pools.
        if any(len(subscriber.pools) > 1 for subscriber in self._subscribers):
            splits = await node.fetch_list("splits", SplitView)
        for subscriber in self._subscribers:
            subscriber.record_poll(status, members, pools, splits)

    def record_poll(
        self,
        status: StatusView,
        members: Sequence[MemberView],
        pools: Sequence[PoolView],
        splits: Sequence[SplitView],
    ) -> None:
        """Record one node's responses to a poll."""
        backends = self._record_backends(pools)
        states = states_reported(status, members, backends)

        # If the pools form a split, record their weights. An operator may also move the sessions
        # out of one of them, which excuses their change of backend as an outage does.
        for split in splits:
            if {split_pool.name for split_pool in split.pools} != set(self.pools):
                continue
            for split_pool in split.pools:
                states["split", split_pool.name] = str(split_pool.weight)
                for name in backends:
                    if split_pool.moves_sessions and name.startswith(f"{split_pool.name}/"):
                        self.outages.add(name, "its sessions were moved", trio.current_time())
        self.recorder.record_states(status.node, states, trio.current_time())
        if not self.cluster.members:  # This is the first response.
            self.floating_addresses = [cidr.partition("/")[0] for cidr in status.addresses]
            self.cluster = DrilledCluster(
                name=status.cluster,
                members=[
                    DrilledMember(member.name, member.address, member.version, member.state)
                    for member in members
                ],
                backends={name: backend.address for name, backend in backends.items()},
            )

    async def backends(self, node: DrillNode) -> dict[str, BackendView]:
        """Return the pool's backends by their names, as a node sees them now.

        Raises:
            NodeRefusedError: the node does not answer, or has no such pool.
        """
        pools = await node.fetch_list("pools", PoolView)
        if missing := set(self.pools) - {pool.name for pool in pools}:
            raise NodeRefusedError(
                f"{node.address}: there is no pool {min(missing)!r}", code="unknown_pool"
            )
        return self._record_backends(pools)

    def _record_backends(self, pools: Sequence[PoolView]) -> dict[str, BackendView]:
        """Record the outages in a node's list of pools; return the watched backends by name."""
        backends = {
            self._backend_name(pool.name, backend.name): backend
            for pool in pools
            if pool.name in self.pools
            for backend in pool.backends
        }
        backends_json = ({**view.json, "name": name} for name, view in backends.items())
        self.outages.record_report(backends_json, trio.current_time())
        return backends

    def _backend_name(self, pool: str, backend: str) -> str:
        return f"{pool}/{backend}" if len(self.pools) > 1 else backend

    async def look_up_pins(
        self, *keys: str, include_cookies: bool = False
    ) -> list[ReportedPin] | None:
        """Ask all nodes for the pins of a session's keys.

        Return the pin from each node that knows one. Return None if none was found, and for some
        pool and key no node has responded.

        With `include_cookies`, a load-balancer cookie that has no pin yet counts as a pin.
        """
        found_pins: list[tuple[str, Explanation]] = []
        unanswered = set(product(self.pools, keys))

        async def look_up(node: DrillNode, pool: str, key: str) -> None:
            try:
                async with node.lookup_limiter:
                    # The node may have gone silent while this task waited for the limiter. Without
                    # this check, each session would wait for a time-out of its own.
                    if not node.is_responding:
                        return
                    response = await node.ask("GET", "/v1/explain", pool=pool, key=key)
            except NodeRefusedError as error:
                if error.code:  # An error response, such as for an unknown key, is an answer too.
                    unanswered.discard((pool, key))
                return
            unanswered.discard((pool, key))
            pin = decode(Explanation, response)
            # `RANK_OF_COOKIES` marks the answer for a cookie whose pin the node does not have.
            if include_cookies or pin.rank != RANK_OF_COOKIES:
                found_pins.append((pool, pin))

        async with trio.open_nursery() as nursery:
            for node, pool, key in product(self._nodes, self.pools, keys):
                if node.is_responding:
                    nursery.start_soon(look_up, node, pool, key)
        if unanswered and not found_pins:
            return None

        # When a session leaves a pool of a split, its pin there names the new pool. Some nodes may
        # still report the old pin, so ignore all pins of that key.
        moved_keys = {pin.key for _, pin in found_pins if pool_named_by(BackendName(pin.backend))}
        return [
            ReportedPin(
                self._backend_name(pool, pin.backend),
                pin.epoch,
                is_agreed=pin.rank == "quorate",  # Nodes of the majority have agreed on it.
                pool=pool if len(self.pools) > 1 else "",
            )
            for pool, pin in found_pins
            if pin.key not in moved_keys
        ]

    async def responding_node(self) -> DrillNode:
        """Return the first node that answers now, and knows the pools.

        Raises:
            NodeRefusedError: there is no such node; the message is the last node's error.
        """
        last_error = NodeRefusedError(
            "the drill has no node's admin address; give one with --admin"
        )
        for node in self._nodes:
            try:
                await self.backends(node)
            except NodeRefusedError as error:
                last_error = error
            else:
                return node
        raise last_error

    async def lost_redundancy(self) -> str:
        """Describe the redundancy that the cluster or a tested pool has lost; "" if none.

        Raises:
            NodeRefusedError: the nodes cannot be queried.
        """
        node = await self.responding_node()
        tested_pools = {pool for subscriber in self._subscribers for pool in subscriber.pools}
        pools = [
            view for view in await node.fetch_list("pools", PoolView) if view.name in tested_pools
        ]
        members = await node.fetch_list("members", MemberView)
        status = decode(StatusView, await node.ask("GET", "/v1/status"))
        return "; ".join(lost_redundancy(status, members, pools))

    async def register_override(
        self, node: DrillNode, backend: str, override_at: str, *, is_over: bool = False
    ) -> None:
        """Register an override as this drill's, so that the nodes can report it if the drill dies.

        The note goes into the pool's rollout record, in which `meshlb rollout` keeps its progress.
        So nothing is written while a rollout may own that record.

        Args:
            node: the node through which the record is changed.
            backend: the backend that has the override.
            override_at: the override's timestamp; an empty string removes the note.
            is_over: whether the drill is ending, so that the record names no running process.
        """
        path = f"/v1/pools/{quote_path_segment(self.pool)}/rollout"
        with suppress(NodeRefusedError):  # The drill goes on without its record.
            record = await node.ask("GET", path)
            progress = unpack_progress(record)
            # `is_running` returns None if it cannot tell, as for a process on another machine.
            if record["owner"].startswith(DRILL) or is_running(progress.process) is False:
                # `held` lists the overrides that the record's owner has yet to undo, and `DRILL`
                # marks an entry as a drill's.
                progress.held[backend] = [override_at, DRILL]
                if not override_at:
                    del progress.held[backend]
                progress.process = "" if is_over else process_name(os.getpid()) or self._owner_name
                body = {**record, "owner": self._owner_name, "progress": progress.pack()}
                await node.ask("PUT", path, body=body)

    async def set_state(self, node: DrillNode, backend: str, state: str) -> None:
        """Put a backend of the pool into a state, cluster-wide.

        Raises:
            NodeRefusedError: the node refused or cannot be reached; the override may still apply.
        """
        path = state_path(self.pool, backend)
        await node.ask("PUT", path, body={"state": state}, timeout_s=OVERRIDE_S_MAX)


class TemporaryOverride:
    """Puts one backend into the state `draining` or `maintenance` for a limited time.

    Attributes:
        problem: why the override could not be undone; empty if it was.
    """

    def __init__(self, nodes: DrillNodes, backend: str, state: str) -> None:
        self.problem = ""
        self._nodes = nodes
        self._backend = backend
        self._state = state

    async def check(self) -> None:
        """Check that another backend can serve meanwhile, and that this one is up now.

        Undoing the override sets the state `up`, so any other state would not be restored.

        Raises:
            NodeRefusedError: the backend is unknown, out of service, or the only one that is up.
        """
        backends = await self._nodes.backends(await self._nodes.responding_node())
        pool = self._nodes.pool
        name = self._backend
        if name not in backends:
            raise NodeRefusedError(f"the pool {pool!r} has no backend {name!r}")
        if backends[name].state != "up":
            raise NodeRefusedError(f"{name} is already out of service: {backends[name].state}")
        if not any(
            can_serve(backend) for other_name, backend in backends.items() if other_name != name
        ):
            raise NodeRefusedError(f"{name} is the only backend of the pool {pool!r} that is up")

    async def hold(self, seconds: float) -> None:
        """Set the state, wait for `seconds`, and undo it, even after cancellation.

        Raises:
            NodeRefusedError: a node has refused or failed to answer. The override is undone as
                usual.
        """
        node = await self._nodes.responding_node()
        own_override: OverrideView | None = None
        may_be_set = True
        try:
            await self._nodes.set_state(node, self._backend, self._state)
            own_override = await self._current_override(node)
            with trio.move_on_after(seconds):
                # Keep renewing the note, or the nodes would take the drill for dead.
                while True:
                    await self._register(node, own_override)
                    await trio.sleep(RENEW_S)
        except NodeRefusedError as error:
            # A token without the role has changed nothing, and could not undo anything either.
            # After any other error, the override may have been set.
            may_be_set = error.code != "role_needed"
            raise
        finally:
            if may_be_set:
                with trio.CancelScope(shield=True):
                    await self._revoke(own_override)
                    await self._register(node, own_override, is_over=True)

    async def _register(
        self, node: DrillNode, own_override: OverrideView | None, *, is_over: bool = False
    ) -> None:
        """Call `DrillNodes.register_override`, unless the drill's override is unknown."""
        if own_override is not None:
            # If the override could not be undone, leave the note, so that the nodes report it.
            override_at = "" if is_over and not self.problem else own_override.at
            await self._nodes.register_override(node, self._backend, override_at, is_over=is_over)

    async def _revoke(self, own_override: OverrideView | None) -> None:
        """Undo the override through any node; set `problem` if that keeps failing.

        `own_override` is None if the drill has not been able to read its override back.
        """
        last_error = ""
        with trio.move_on_after(REVOKE_S_MAX):
            while True:
                try:
                    node = await self._nodes.responding_node()
                    current_override = await self._current_override(node)
                    # Leave an override alone that somebody else has set since then.
                    if (
                        own_override is None
                        or current_override is None
                        or current_override.at <= own_override.at
                    ):
                        await self._nodes.set_state(node, self._backend, "up")
                    return
                except NodeRefusedError as error:
                    last_error = error.format_message()
                    await trio.sleep(REVOKE_RETRY_S)
        self.problem = (
            f"{self._backend} may still be {self._state}, because the drill could not undo that:"
            f" {last_error}; run `meshlb ready {self._backend} --pool {self._nodes.pool}`"
        )

    async def _current_override(self, node: DrillNode) -> OverrideView | None:
        """Return the backend's current override, which the admin API calls `order`."""
        backend = (await self._nodes.backends(node)).get(self._backend)
        if backend is None:  # A reload or discovery has removed it.
            raise NodeRefusedError(
                f"the pool {self._nodes.pool!r} no longer has the backend {self._backend!r}"
            )
        return backend.order


# Where clients reach the nodes -------------------------------------------------------------


def parse_urls(texts: Sequence[str]) -> list[httpx.URL]:
    """Parse the values of `--url`.

    Raises:
        click.UsageError: one of them is not a valid URL.
    """
    urls = []
    for text in texts:
        try:
            url = httpx.URL(with_scheme(text, "http"))
        except httpx.InvalidURL as error:
            raise click.UsageError(f"--url {redact_url(text)}: {error}") from None
        if url.scheme not in KIND_BY_SCHEME or not url.host or not 0 < port_of(url) < 2**16:
            raise click.UsageError(
                f"--url {redact_url(text)}: expected SCHEME://HOST:PORT, with"
                f" one of {', '.join(KIND_BY_SCHEME)}"
            )
        urls.append(url)
    return urls


def redact_url(address: str) -> str:
    """Return a URL or an admin address without its login, parameters and query.

    Those parts may hold secrets.
    """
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


def site_url(url: httpx.URL, host: str, path: str) -> str:
    """Return the URL as clients know it, given a `url` with the address of a node.

    `host` (the Host header, perhaps with a port) and `path`, if given, replace those of `url`.
    """
    netloc = host or url.netloc.decode()
    # If `host` has no port, keep that of `url`. Colons before a `]` belong to an IPv6 address.
    if host and url.port and not host.rpartition("]")[2].count(":"):
        netloc += f":{url.port}"
    return f"{url.scheme}://{netloc}{(at_path(url, path) if path else url).raw_path.decode()}"


def listener_urls(admin_clients: Sequence[AdminClient], name: str = "") -> list[httpx.URL]:
    """Return the URL of each node's listener `name`, or of its only listener if that is empty.

    Raises:
        click.UsageError: a node has no such listener, or has several and `name` is empty.
        NodeRefusedError: a node does not answer.
    """
    urls = []
    for client in admin_clients:
        status = fetch_status(client)
        url = listener_url(status, client.address, name)
        # Correct the scheme. A node that does not list its listeners is assumed to serve HTTP.
        with suppress(NodeRefusedError):
            listeners_json = client.get("/v1/listeners", limit="1")["listeners"]
            for view in decode_each(ListenerView, listeners_json):
                if view.name == (name or next(iter(status.listeners))):
                    plain_scheme, tls_scheme = LISTENER_SCHEMES.get(
                        view.protocol, ("http", "https")
                    )
                    scheme = tls_scheme if view.tls else plain_scheme
                    url = url.copy_with(scheme=scheme, port=port_of(url))
        urls.append(url)
    return urls


def listener_url(status: StatusView, admin_address: str, name: str = "") -> httpx.URL:
    """Return the `http://` URL of a node's listener, from its response to `/v1/status`.

    If `name` is empty, the node must have exactly one listener. For a listener that is bound to all
    addresses, the URL gets the host of `admin_address`, the address of the node's admin API.
    """
    listeners = status.listeners
    if name not in listeners and (name or len(listeners) != 1):
        listing = ", ".join(f"{name} at {bound}" for name, bound in listeners.items()) or "none"
        raise click.UsageError(
            "name a listener with --listener, or give each node's client address with --url;"
            f" listeners of {status.node}: {listing}"
        )
    bound = Address.parse(listeners[name or next(iter(listeners))])
    host = bound.host
    if host in ("0.0.0.0", "::"):
        host = (
            "127.0.0.1"
            if admin_address.startswith("unix:")
            else parse_urls([admin_address])[0].host
        )
    return httpx.URL(f"http://{Address(host, bound.port)}")
