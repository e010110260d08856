"""A simulated client: chats, shops, roams through all nodes, and checks that it is still known.

Like a browser with round-robin DNS, the client knows the nodes' addresses but not which are alive.
It checks two promises. Every node leads to the same backend, which remembers the client's messages,
unless that process is gone. And every backend has the same session, with the whole basket.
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
"""The pause between a lost connection and the next attempt."""
ASK_CHANCE: Final = 0.3
BASKET_ITEMS: Final = (3, 12)
"""How many things a client puts into its basket; after that it only chats."""


@dataclass(frozen=True, slots=True)
class LastBackend:
    """The backend process that a client was connected to last."""

    backend: str
    boot: str
    """Distinguishes the process from the next one of that backend."""
    at: float


@dataclass(frozen=True, slots=True, kw_only=True)
class SharedByClients:
    """State that all clients share; durations are drawn from ranges of seconds."""

    nodes: Mapping[str, str]
    """The address of each node."""
    outages: Outages
    story: Story
    score: Score
    http: httpx.AsyncClient
    speak_s: tuple[float, float] = (0.4, 1.2)
    """The time between two messages of a client."""
    stay_s: tuple[float, float] = (4.0, 12.0)
    """The time on one connection, before the client roams to another node."""
    report_delay_s: float = 3.0
    """How long it may take until a node reports that a backend is out of service."""


def open_chat(address: str, session: ClientSession) -> AbstractAsyncContextManager[Any]:
    """Open a WebSocket to the chat at `address`."""
    return session.open_websocket(address, "/chat", timeout_s=TIMEOUT_S)


class DemoClient:
    """One client, for as long as the demo runs."""

    def __init__(self, name: str, world: SharedByClients) -> None:
        self.name = name
        self._world = world
        self._visitor = f"{random.getrandbits(32):08x}"
        self._session = ClientSession({VISITOR_COOKIE: self._visitor})
        self._last_backend: LastBackend | None = None
        self._sent = 0
        self._shop_session: Mapping[str, Any] | None = None
        """The session as the shop has last confirmed it."""
        self._items_wanted = random.randint(*BASKET_ITEMS)
        self._node = ""
        self._lost_at = 0.0

    async def run(self) -> None:
        """Connect, chat and roam for ever."""
        while True:
            node = another(list(self._world.nodes), self._node)
            try:
                await self._visit(node)
            except* (*CONNECTION_ERRORS, ValueError):
                self._world.score.dropped += self._lost_at == 0.0
                self._lost_at = self._lost_at or time.monotonic()
                await trio.sleep(random.uniform(*PAUSE_S))
            self._node = node

    async def _visit(self, node: str) -> None:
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

    async def _ask_another_node(self, current: str) -> None:
        """Check that a plain request through any node reaches the backend of the open WebSocket."""
        node = another(list(self._world.nodes), current)
        url = f"http://{self._world.nodes[node]}/about"
        try:
            answer = await self._world.http.get(url, headers=self._session.fields)
            about = answer.json()
        except (httpx.HTTPError, ValueError):
            return
        self._session.jar.keep(answer.headers.get_list("set-cookie"), time.time())
        if self._last_backend is not None and about.get("boot") == self._last_backend.boot:
            self._world.score.asked += 1
        elif self._last_backend is not None:
            what = f"sent a request through {node} and reached {about.get('backend')}"
            if fault := await self._unexcused_move(self._last_backend, what):
                self._fail(fault)

    async def _check_welcome(self, node: str, welcome: Mapping[str, Any]) -> None:
        """After connecting, check that the backend is still the same, and update the score."""
        world = self._world
        score = self._world.score
        former = self._last_backend
        backend = str(welcome["backend"])
        self._last_backend = LastBackend(backend, str(welcome["boot"]), trio.current_time())
        score.connections += 1
        absence_s = time.monotonic() - self._lost_at if self._lost_at else 0.0
        self._lost_at = 0.0
        has_session = self._check_session(welcome["session"])
        if former is None:
            return
        score.returns += 1
        score.through_another_node += node != self._node
        score.longest_absence_s = max(score.longest_absence_s, absence_s)
        back = f"{self.name} is back through {node}"
        if former.boot == self._last_backend.boot:
            if welcome["remembered"] < self._sent:
                self._fail(f"{backend} forgot {self._sent - welcome['remembered']} messages")
                return
            score.kept += 1
            if absence_s:
                world.story.add(
                    f"{back} after {absence_s:.1f} s: still {backend}, which remembers all "
                    f"{self._sent} messages",
                    "good",
                )
        elif fault := await self._unexcused_move(former, f"came through {node} to {backend}"):
            self._fail(fault)
        else:
            score.moved += 1
            score.moved_with_session += has_session
            kept = f", still signed in, {self._basket_summary} in the basket" if has_session else ""
            tone = "good" if has_session else "plain"
            cause = world.outages.cause(former.backend, former.at, self._last_backend.at)
            why = "was in maintenance" if cause == "maintenance" else "is gone"
            world.story.add(f"{back}: {former.backend} {why}, now with {backend}{kept}", tone)
        self._sent = int(welcome["remembered"])

    def _check_session(self, session: Mapping[str, Any] | None) -> bool:
        """Return whether the session in `session` still has the client's name and basket."""
        if session is None:
            return False  # No node could return it just now.
        before = self._shop_session
        self._shop_session = session
        if before is None:
            return True
        if session["name"] != before["name"]:
            self._fail(
                f"was signed in as {before['name']}, and is {session['name']} now", "SESSION"
            )
        elif session["basket"][: len(before["basket"])] != before["basket"]:
            missing = f"had {before['basket']} in the basket, and now {session['basket']}"
            self._fail(missing, "BASKET")
        else:
            return True
        return False

    @property
    def _basket_summary(self) -> str:
        count = 0 if self._shop_session is None else len(self._shop_session["basket"])
        return f"{count} thing{'s' * (count != 1)}"

    async def _unexcused_move(self, former: LastBackend, what: str) -> str:
        """Describe the move away from `former` if no outage excuses it; otherwise return ""."""
        change = BackendChange(former.backend, former.at, trio.current_time(), what)
        if self._world.outages.fault(change):
            await trio.sleep(self._world.report_delay_s)
        return self._world.outages.fault(change)

    def _fail(self, how: str, what: str = "BACKEND") -> None:
        self._world.score.lose(f"{self.name}: {how}")
        self._world.story.add(f"{self.name} LOST ITS {what}: {how}", "bad")
