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
from meshlb.demo.story import Score, Story
from meshlb.records import dataclass
from meshlb.testbed.clients import CONNECTION_ERRORS, ClientSession, another
from meshlb.testbed.judgement import BackendChange, Outages

TIMEOUT_S: Final = 5.0
PAUSE_S: Final = (0.1, 0.4)
"""The range for the random pause between a lost connection and the next attempt."""
ASK_CHANCE: Final = 0.3
"""The probability that a chat message is followed by a request through another node."""
BASKET_ITEMS: Final = (3, 12)
"""The range for the number of items that a client puts into its basket; then it only chats."""


@dataclass(frozen=True, slots=True)
class LastBackend:
    """The backend process that a client was connected to last."""

    backend: str
    boot: str
    """The random id of the backend's process, which changes when it restarts."""
    at: float
    """The time at which the client connected to it, on trio's clock."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SharedByClients:
    """The state that all clients share. A pair of durations is a range for random values."""

    nodes: Mapping[str, str]
    """The address of each node."""
    outages: Outages
    story: Story
    score: Score
    http: httpx.AsyncClient
    speak_s: tuple[float, float] = (0.4, 1.2)
    """The time between two messages of a client."""
    stay_s: tuple[float, float] = (4.0, 12.0)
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
        self._world = shared
        self._visitor = f"{random.getrandbits(32):08x}"
        self._session = ClientSession({VISITOR_COOKIE: self._visitor})
        self._last_backend: LastBackend | None = None
        self._sent = 0
        """The number of this client's messages that its current backend should remember."""
        self._shop_session: Mapping[str, Any] | None = None
        """The session as the shop has last confirmed it."""
        self._items_wanted = random.randint(*BASKET_ITEMS)
        self._node = ""
        """The node of the previous connection attempt."""
        self._lost_at = 0.0
        """The time at which the client lost its connection; 0 once it has connected again."""

    async def run(self) -> None:
        """Connect, chat and switch to another node, for ever."""
        while True:
            node = another(list(self._world.nodes), self._node)
            try:
                await self._visit(node)
            except* (*CONNECTION_ERRORS, ValueError):
                if self._lost_at == 0.0:  # Failed attempts to reconnect are not counted again.
                    self._world.score.dropped += 1
                self._lost_at = self._lost_at or time.monotonic()
                await trio.sleep(random.uniform(*PAUSE_S))
            self._node = node

    async def _visit(self, node: str) -> None:
        """Connect through `node`, check the backend's welcome message, and chat for a while."""
        async with open_chat(self._world.nodes[node], self._session) as socket:
            with trio.fail_after(TIMEOUT_S):
                welcome = json.loads(await socket.get_message())
            await self._check_welcome(node, welcome)
            self._world.score.connected += 1
            try:
                await self._talk(socket, node)
            finally:
                self._world.score.connected -= 1

    async def _talk(self, socket: Any, node: str) -> None:
        """Chat, and listen in between, so that the client notices at once that a node has died."""
        until = time.monotonic() + random.uniform(*self._world.stay_s)
        while time.monotonic() < until:
            await socket.send_message(json.dumps({"text": f"hello from {self.name}"}))
            with trio.fail_after(TIMEOUT_S):
                while not await self._receive_own_echo(socket):
                    pass

            if random.random() < ASK_CHANCE:
                await self._ask_another_node(node)
            if self._shop_session is None or len(self._shop_session["basket"]) < self._items_wanted:
                await socket.send_message(json.dumps({"put": random.choice(GOODS)}))

            # Keep receiving until it is time for the next message.
            with trio.move_on_after(random.uniform(*self._world.speak_s)):
                while True:
                    await self._receive_own_echo(socket)

    async def _receive_own_echo(self, socket: Any) -> bool:
        """Receive one message; return whether it is this client's own, sent back by the backend."""
        message = json.loads(await socket.get_message())
        if message["type"] == "basket":
            self._check_session(message["session"])
        if message.get("who") != self._visitor:
            return False
        self._sent = max(self._sent, message["said"])
        self._world.score.said += 1
        return True

    async def _ask_another_node(self, current_node: str) -> None:
        """Check that a plain request through any node reaches the backend of the open WebSocket."""
        node = another(list(self._world.nodes), current_node)
        url = f"http://{self._world.nodes[node]}/about"
        try:
            response = await self._world.http.get(url, headers=self._session.fields)
            about = response.json()
        except (httpx.HTTPError, ValueError):
            return  # That node may be down, which breaks no guarantee.

        self._session.jar.keep(response.headers.get_list("set-cookie"), time.time())
        if self._last_backend is not None and about.get("boot") == self._last_backend.boot:
            self._world.score.asked += 1
        elif self._last_backend is not None:
            description = f"sent a request through {node} and reached {about.get('backend')}"
            if violation := await self._unexcused_move(self._last_backend, description):
                self._fail(violation)

    async def _check_welcome(self, node: str, welcome: Mapping[str, Any]) -> None:
        """After connecting, check that the backend is still the same, and update the score."""
        shared = self._world
        score = self._world.score
        previous = self._last_backend
        backend = str(welcome["backend"])
        self._last_backend = LastBackend(backend, str(welcome["boot"]), trio.current_time())
        score.connections += 1
        absence_s = time.monotonic() - self._lost_at if self._lost_at else 0.0
        self._lost_at = 0.0
        is_session_intact = self._check_session(welcome["session"])
        if previous is None:  # This is the first connection, so there is nothing to compare.
            return

        score.returns += 1
        if node != self._node:
            score.through_another_node += 1
        score.longest_absence_s = max(score.longest_absence_s, absence_s)

        back = f"{self.name} is back through {node}"
        if previous.boot == self._last_backend.boot:  # It is the same backend process as before.
            if welcome["remembered"] < self._sent:
                self._fail(f"{backend} forgot {self._sent - welcome['remembered']} messages")
                return
            score.kept += 1
            if absence_s:  # A voluntary switch to another node is not logged.
                shared.story.add(
                    f"{back} after {absence_s:.1f} s: still {backend}, which remembers all "
                    f"{self._sent} messages",
                    "good",
                )
        elif violation := await self._unexcused_move(previous, f"came through {node} to {backend}"):
            self._fail(violation)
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
            cause = shared.outages.cause(previous.backend, previous.at, self._last_backend.at)
            why = "was in maintenance" if cause == "maintenance" else "is gone"
            shared.story.add(
                f"{back}: {previous.backend} {why}, now with {backend}{session_note}", tone
            )
        self._sent = int(welcome["remembered"])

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
            self._fail(
                f"was signed in as {previous['name']}, and is {session['name']} now", "SESSION"
            )
        elif session["basket"][: len(previous["basket"])] != previous["basket"]:
            missing = f"had {previous['basket']} in the basket, and now {session['basket']}"
            self._fail(missing, "BASKET")
        else:
            return True
        return False

    @property
    def _basket_summary(self) -> str:
        count = 0 if self._shop_session is None else len(self._shop_session["basket"])
        return f"{count} thing{'' if count == 1 else 's'}"

    async def _unexcused_move(self, former: LastBackend, description: str) -> str:
        """Return a description of the move away from a backend, or "" if an outage excuses it."""
        change = BackendChange(former.backend, former.at, trio.current_time(), description)
        if self._world.outages.fault(change):
            # The client may have noticed the outage before any node has reported it.
            await trio.sleep(self._world.report_delay_s)
        return self._world.outages.fault(change)

    def _fail(self, description: str, what: str = "BACKEND") -> None:
        """Record that the client has lost its backend, session or basket, as `what` says."""
        self._world.score.lose(f"{self.name}: {description}")
        self._world.story.add(f"{self.name} LOST ITS {what}: {description}", "bad")
