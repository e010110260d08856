"""A simulated client, which chats and shops through changing nodes, and checks its session.

Like a browser with round-robin DNS, the client knows the nodes' addresses, but not which nodes are
alive. It checks two guarantees. First, every node leads to the same backend, which remembers the
client's messages, unless that backend's process is gone. Second, every backend has the same shop
session, with the whole basket.
"""

import json
import random
import time
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any, Final

import httpx
import trio

from meshlb.demo.backend import VISITOR_COOKIE
from meshlb.demo.shop import GOODS
from meshlb.demo.story import EventLog, Score
from meshlb.records import dataclass
from meshlb.testbed.clients import CONNECTION_ERRORS, ClientSession, pick_other_node
from meshlb.testbed.judgement import BackendChange, Outages

TIMEOUT_S: Final = 5.0
RECONNECT_PAUSE_S: Final = (0.1, 0.4)
"""The range for the random pause between a lost connection and the next attempt."""
CROSS_CHECK_PROBABILITY: Final = 0.3
"""The probability that a chat message is followed by a request through another node."""
BASKET_ITEMS: Final = (3, 12)
"""The range for the number of items that a client puts into its basket; then it only chats."""


@dataclass(frozen=True, slots=True)
class LastBackend:
    """The backend process that a client was connected to last."""

    backend: str
    boot_id: str
    """The random id of the backend's process, which changes when it restarts."""
    connected_at: float
    """The time at which the client connected to it, on trio's clock."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SharedByClients:
    """The state that all clients share. A pair of durations is a range for random values."""

    nodes: Mapping[str, str]
    """The address of each node."""
    outages: Outages
    """The periods in which backends were out of service, which excuse a client's move."""
    story: EventLog
    score: Score
    """The counters of all clients' results, which the demo shows."""
    http: httpx.AsyncClient
    message_interval_s: tuple[float, float] = (0.4, 1.2)
    """The time between two messages of a client."""
    connection_duration_s: tuple[float, float] = (4.0, 12.0)
    """The time on one connection, before the client switches to another node."""
    report_delay_s: float = 3.0
    """How long it may take until a node reports that a backend is out of service."""


def open_chat(address: str, session: ClientSession) -> AbstractAsyncContextManager[Any]:
    """Open a WebSocket to the chat at `address`."""
    return session.open_websocket(address, "/chat", timeout_s=TIMEOUT_S)


class DemoClient:
    """One client, for as long as the demo runs."""

    def __init__(self, name: str, shared: SharedByClients) -> None:
        self.name = name
        self._shared = shared
        self._visitor = f"{random.getrandbits(32):08x}"
        self._session = ClientSession({VISITOR_COOKIE: self._visitor})
        self._last_backend: LastBackend | None = None
        self._sent_count = 0
        """The number of this client's messages that its current backend should remember."""
        self._shop_session: Mapping[str, Any] | None = None
        """The session as the shop has last confirmed it."""
        self._items_wanted = random.randint(*BASKET_ITEMS)
        self._previous_node = ""
        """The node of the previous connection attempt."""
        self._lost_at = 0.0
        """The time at which the client lost its connection; 0 once it has connected again."""

    async def run(self) -> None:
        """Connect, chat and switch to another node, for ever."""
        while True:
            node = pick_other_node(list(self._shared.nodes), self._previous_node)
            try:
                await self._connect_and_chat(node)
            except* (*CONNECTION_ERRORS, ValueError):
                if self._lost_at == 0.0:  # Failed attempts to reconnect are not counted again.
                    self._shared.score.dropped += 1
                self._lost_at = self._lost_at or time.monotonic()
                await trio.sleep(random.uniform(*RECONNECT_PAUSE_S))
            self._previous_node = node

    async def _connect_and_chat(self, node: str) -> None:
        """Connect through `node`, check the backend's welcome message, and chat for a while."""
        async with open_chat(self._shared.nodes[node], self._session) as socket:
            with trio.fail_after(TIMEOUT_S):
                welcome = json.loads(await socket.get_message())
            await self._check_welcome(node, welcome)
            self._shared.score.connected += 1
            try:
                await self._chat(socket, node)
            finally:
                self._shared.score.connected -= 1

    async def _chat(self, socket: Any, node: str) -> None:
        """Chat, and listen in between, so that the client notices at once that a node has died."""
        until = time.monotonic() + random.uniform(*self._shared.connection_duration_s)
        while time.monotonic() < until:
            await socket.send_message(json.dumps({"text": f"hello from {self.name}"}))
            with trio.fail_after(TIMEOUT_S):
                while not await self._receive_own_echo(socket):
                    pass

            if random.random() < CROSS_CHECK_PROBABILITY:
                await self._cross_check_backend(node)
            if self._shop_session is None or len(self._shop_session["basket"]) < self._items_wanted:
                await socket.send_message(json.dumps({"put": random.choice(GOODS)}))

            # Keep receiving until it is time for the next message.
            with trio.move_on_after(random.uniform(*self._shared.message_interval_s)):
                while True:
                    await self._receive_own_echo(socket)

    async def _receive_own_echo(self, socket: Any) -> bool:
        """Receive one message; return whether it is this client's own, sent back by the backend."""
        message = json.loads(await socket.get_message())
        if message["type"] == "basket":
            self._check_session(message["session"])
        if message.get("who") != self._visitor:
            return False
        # `said` is the backend's count of this client's messages.
        self._sent_count = max(self._sent_count, message["said"])
        self._shared.score.messages += 1
        return True

    async def _cross_check_backend(self, current_node: str) -> None:
        """Check that a plain request through any node reaches the backend of the open WebSocket."""
        node = pick_other_node(list(self._shared.nodes), current_node)
        url = f"http://{self._shared.nodes[node]}/about"
        try:
            response = await self._shared.http.get(url, headers=self._session.header_fields)
            about = response.json()
        except httpx.HTTPError, ValueError:
            return  # That node may be down, which breaks no guarantee.

        self._session.jar.update(response.headers.get_list("set-cookie"), time.time())
        if self._last_backend is not None and about.get("boot") == self._last_backend.boot_id:
            self._shared.score.cross_checks += 1
        elif self._last_backend is not None:
            description = f"sent a request through {node} and reached {about.get('backend')}"
            if violation := await self._unexcused_move(self._last_backend, description):
                self._record_loss(violation)

    async def _check_welcome(self, node: str, welcome: Mapping[str, Any]) -> None:
        """After connecting, check that the backend is still the same, and update the score."""
        shared = self._shared
        score = self._shared.score
        previous = self._last_backend
        backend = str(welcome["backend"])
        self._last_backend = LastBackend(backend, str(welcome["boot"]), trio.current_time())
        score.connections += 1
        absence_s = time.monotonic() - self._lost_at if self._lost_at else 0.0
        self._lost_at = 0.0
        is_session_intact = self._check_session(welcome["session"])
        if previous is None:  # This is the first connection, so there is nothing to compare.
            return

        score.reconnections += 1
        if node != self._previous_node:
            score.through_another_node += 1
        score.longest_absence_s = max(score.longest_absence_s, absence_s)

        back = f"{self.name} is back through {node}"
        if previous.boot_id == self._last_backend.boot_id:  # It is the same backend process.
            # `remembered` is how many of this client's messages the backend has counted.
            if welcome["remembered"] < self._sent_count:
                self._record_loss(
                    f"{backend} forgot {self._sent_count - welcome['remembered']} messages"
                )
                return
            score.kept_backend += 1
            if absence_s:  # A voluntary switch to another node is not logged.
                shared.story.add(
                    f"{back} after {absence_s:.1f} s: still {backend}, which remembers all "
                    f"{self._sent_count} messages",
                    "good",
                )
        elif violation := await self._unexcused_move(previous, f"came through {node} to {backend}"):
            self._record_loss(violation)
        else:  # An outage of the previous backend explains the move.
            score.moved += 1
            if is_session_intact:
                score.moved_with_session += 1
            session_note = (
                f", still signed in, {self._basket_summary} in the basket"
                if is_session_intact
                else ""
            )
            tone = "good" if is_session_intact else "plain"
            cause = shared.outages.cause(
                previous.backend, previous.connected_at, self._last_backend.connected_at
            )
            why = "was in maintenance" if cause == "maintenance" else "is gone"
            shared.story.add(
                f"{back}: {previous.backend} {why}, now with {backend}{session_note}", tone
            )
        self._sent_count = int(welcome["remembered"])

    def _check_session(self, session: Mapping[str, Any] | None) -> bool:
        """Check the shop session that the backend has sent against the previous one, and keep it.

        Return whether it still has the client's name and basket. If it does not, record a failure.
        """
        if session is None:
            return False  # No node could return it just now.
        previous = self._shop_session
        self._shop_session = session
        if previous is None:
            return True
        if session["name"] != previous["name"]:
            self._record_loss(
                f"was signed in as {previous['name']}, and is {session['name']} now", "SESSION"
            )
        elif session["basket"][: len(previous["basket"])] != previous["basket"]:
            missing = f"had {previous['basket']} in the basket, and now {session['basket']}"
            self._record_loss(missing, "BASKET")
        else:
            return True
        return False

    @property
    def _basket_summary(self) -> str:
        count = 0 if self._shop_session is None else len(self._shop_session["basket"])
        return f"{count} thing{'' if count == 1 else 's'}"

    async def _unexcused_move(self, previous: LastBackend, description: str) -> str:
        """Return a description of the move away from a backend, or "" if an outage excuses it."""
        change = BackendChange(
            previous.backend, previous.connected_at, trio.current_time(), description
        )
        if self._shared.outages.describe_violation(change):
            # The client may have noticed the outage before any node has reported it.
            await trio.sleep(self._shared.report_delay_s)
        return self._shared.outages.describe_violation(change)

    def _record_loss(self, description: str, what: str = "BACKEND") -> None:
        """Record that the client has lost its backend, session or basket, as `what` says."""
        self._shared.score.record_loss(f"{self.name}: {description}")
        self._shared.story.add(f"{self.name} LOST ITS {what}: {description}", "bad")
