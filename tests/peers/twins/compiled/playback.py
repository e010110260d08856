"""Plays a case at one twin, as its client, its backends and its operator.

Each of them waits for the others, so that everything happens in the same order at both twins.
"""

import asyncio
import re
from collections.abc import Awaitable
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace

from pydantic import TypeAdapter

from meshlb.config import paths
from tests.peers.harness.child import LOOK_S_MAX
from tests.peers.twins.compiled.backends import Arrival, Backend
from tests.peers.twins.compiled.channels import Http1Channel, Message, lines_of, send
from tests.peers.twins.compiled.client import Call, Client
from tests.peers.twins.compiled.configurations import ACCESS_LOG, PREFIX, Document, as_toml
from tests.peers.twins.compiled.stage import Stage
from tests.peers.twins.compiled.traffic import (
    LOGINS,
    REPLIES,
    SWITCHING,
    UNPINNED,
    USUAL_KEYS,
    Content,
    Order,
    Reply,
    Request,
    Step,
)
from tests.peers.twins.compiled.transcript import Transcript
from tests.peers.twins.twin import Twin, port


@dataclass(frozen=True)
class Act:
    """A configuration, and the steps that follow its reload."""

    document: Document
    steps: list[Step]


@dataclass(frozen=True)
class Case:
    """Clients keep their connections and cookies from one act to the next."""

    seed: int
    acts: list[Act]

    @property
    def steps(self) -> list[Step]:
        return [step for act in self.acts for step in act.steps]

    @property
    def has_cookie_rule(self) -> bool:
        rules = (paths.find(act.document, "pool.*.sticky.*.by") for act in self.acts)
        return any(by == "cookie" for each in rules for _, by in each)


CASES = TypeAdapter(list[Case])
"""Writes and reads cases as JSON: the same seed draws another case when the code changes."""

LONG_GZIP_BYTES = 1_000
"""Such a body has reached the compressor in pieces, and its size depends on where they ended."""

_LOGGED_GZIP_SIZE = re.compile(r'(" 200 |"bytes": )1\d{3}\b')


@dataclass
class _Exchange:
    request: Request
    call: Call = field(default_factory=Call.failed)
    arrivals: list[Arrival] = field(default_factory=list)
    may_send: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when the client may send the late part of its body."""
    has_arrived: asyncio.Event = field(default_factory=asyncio.Event)
    may_answer: asyncio.Event = field(default_factory=asyncio.Event)

    async def until_taken(self) -> None:
        """Wait until the backend has the request, or the node has answered it."""
        await _first_of(self.has_arrived.wait(), self.call.responses[0].is_over.wait())


class Playback:
    """One case at one twin.

    Attributes:
        prefix: the beginning of the names of its listener, its pools and its log.
        lines_due: how many lines its access log must have at least.
        is_stuck: whether a step has not ended.
    """

    def __init__(self, case: Case, twin: Twin, stage: Stage, *, number: int) -> None:
        self.case, self._twin, self._stage = case, twin, stage
        self.prefix = f"case{number}-"
        stage.write_users(self.prefix)
        self._network = f"{twin.network}.{1 + number % 250}"
        self._door = (f"{self._network}.1", port("listener"))
        self._document = case.acts[0].document
        self._client = Client(self._listener, self._door, stage)
        self._backends: dict[tuple[str, str], Backend] = {}
        self._latest: Backend | None = None
        self._ordered: Backend | None = None
        self._exchange = _Exchange(Request())
        self._held: _Exchange | None = None
        self.transcript = Transcript(self._network)
        self._has_long_gzip = False
        self.lines_due = 0
        self.is_stuck = False

    def __str__(self) -> str:
        steps = zip(self.case.steps, self.transcript.steps, strict=False)
        files = (f"{as_toml(act.document)}for {len(act.steps)} steps\n" for act in self.case.acts)
        return "".join(files) + "".join(
            f"step {number}: {step}\n" + "".join(f"    {text!r:.1000}\n" for text in texts)
            for number, (step, texts) in enumerate(steps, start=1)
        )

    @property
    def _listener(self) -> Document:
        return self._document["listener"][0]

    def prepare(self, act: int) -> str:
        """Start the backends of an act, and return its tables for the twin's file."""
        self._document = deepcopy(self.case.acts[min(act, len(self.case.acts) - 1)].document)
        self._listener["bind"] = "{}:{}".format(*self._door)
        for pool, table in self._document["pool"].items():
            for each in table["backend"]:
                each["address"] = f"{self._backend(pool, each['name']).host}:{port('backend')}"
            if (old := table.get("old_proxy", {})).get("hash") == "nginx-consistent":
                # The default ring depends on the backends' addresses, in which the twins differ.
                old["server"] = old.get("server") or [{"name": b["name"]} for b in table["backend"]]
                for each in old["server"]:
                    each.setdefault("address", each["name"])
        return as_toml(self._document).replace(PREFIX, self.prefix)

    def _backend(self, pool: str, name: str) -> Backend:
        if (pool, name) not in self._backends:
            backend = Backend(pool, name, self._stage.of_backends, self._answer)
            backend.start(f"{self._network}.{2 + len(self._backends)}", port("backend"))
            self._backends[pool, name] = backend
        return self._backends[pool, name]

    async def play(self, act: int, patience_s: float) -> None:
        self._patience_s = patience_s
        for step in (
            () if self.is_stuck or act >= len(self.case.acts) else self.case.acts[act].steps
        ):
            self.transcript.steps.append([])
            try:
                async with asyncio.timeout(patience_s) as self._timeout:
                    await self._take(step)
            except TimeoutError:
                response = self._exchange.call.responses[0] if isinstance(step, Request) else None
                self.transcript.add("the step does not end", response)
                self.is_stuck = True
                return

    def _renew_patience(self) -> None:
        """Note progress in a step with many messages, each of which waits for all other cases."""
        if not self._timeout.expired():
            self._timeout.reschedule(asyncio.get_running_loop().time() + self._patience_s)

    def disconnect(self) -> None:
        self._client.disconnect()

    async def close(self) -> None:
        self.disconnect()
        for backend in self._backends.values():
            await backend.close()

    def logged(self) -> list[str]:
        """Return the complete lines of requests; when and how a tunnel ends depends on timing."""
        lines = [each for each in self._lines() if "ended_by" not in each]
        if self._has_long_gzip:
            lines = [_LOGGED_GZIP_SIZE.sub(r"\1<size>", each) for each in lines]
        return [*map(self.transcript.comparable, lines)]

    def is_complete(self, log: list[str]) -> bool:
        return len(log) >= self.lines_due

    def series_of(self, metric: str) -> str:
        """Return the series that `metric` is added to: a late answer in a tunnel counts as none."""
        if self._listener.get("protocol") != "tcp":
            return metric
        return re.sub(r'blame="\w*",(.*reason=)"(served|unanswered)"', r'\1"served"', metric)

    def depends_on_timing(self, metric: str) -> bool:
        if "http_bytes_total" in metric and "downstream" in metric:
            return self._has_long_gzip
        # A first visit gets a pin if it happens to take some seconds.
        return "pins_live" in metric and self.case.has_cookie_rule

    def _lines(self) -> list[str]:
        path = self._twin.node.folder / ACCESS_LOG.replace(PREFIX, self.prefix)
        return path.read_text("latin-1").split("\n")[:-1] if path.exists() else []

    async def _take(self, step: Step) -> None:
        """Take a step; then let the backend answer a request that it has held meanwhile."""
        held, self._held = self._held, None
        if isinstance(step, Order):
            await self._obey(step)
        else:
            exchange = self._exchange = _Exchange(step)
            with suppress(OSError):
                exchange.call = await self._client.ask(step, exchange.may_send)
            if held is not None and await self._waits_in_queue(exchange):
                await self._finish(held)
                held = None
            await self._go_on(exchange, may_hold=held is None)
        if held is not None:
            await self._finish(held)

    # The operator ---------------------------------------------------------------------------

    async def _obey(self, order: Order) -> None:
        if order.state != "up":
            self._ordered = self._latest
        if (backend := self._ordered) is None or backend.pool not in self._document["pool"]:
            return
        pool = backend.pool.replace(PREFIX, self.prefix)
        if order.state == UNPINNED:
            for key in USUAL_KEYS:
                await self._twin.ask(f"/v1/pins?pool={pool}&key={key}", "DELETE")
            return
        path = f"/v1/pools/{pool}/backends/{backend.name}/state"
        status, answer = await self._twin.ask(path, "PUT", {"state": order.state})
        assert status == 200, answer

    async def _until_queued(self) -> None:
        await asyncio.sleep(LOOK_S_MAX)  # Most requests need not wait, and a look is expensive.
        await self._twin.until(
            "/v1/pools",
            lambda answer: any(
                backend["waiting"] and pool["name"].startswith(self.prefix)
                for pool in answer["pools"]
                for backend in pool["backends"]
            ),
        )

    # The client -----------------------------------------------------------------------------

    async def _waits_in_queue(self, exchange: _Exchange) -> bool:
        if all(pool.get("max_connections") != 1 for pool in self._document["pool"].values()):
            return False
        return await _first_of(exchange.until_taken(), self._until_queued()) == 1

    async def _go_on(self, exchange: _Exchange, *, may_hold: bool) -> None:
        timing, listener = exchange.request.timing, self._listener
        if timing in ("held", "abandoned"):
            await exchange.until_taken()
        is_noticed = listener.get("abort_on_close", True) and listener.get("protocol") != "tcp"
        if exchange.has_arrived.is_set() and timing == "held" and may_hold:
            self._held = exchange
            return
        if exchange.has_arrived.is_set() and timing == "abandoned" and is_noticed:
            exchange.call.responses[0].end("nothing, because it has left")
            exchange.call.channel.cut()
            await exchange.arrivals[-1].channel.until_cut()
        await self._finish(exchange)

    async def _finish(self, exchange: _Exchange) -> None:
        exchange.may_answer.set()
        await exchange.call.responses[-1].is_over.wait()
        exchange.may_send.set()
        if exchange.call.sending is not None:
            await exchange.call.sending
        for arrival in exchange.arrivals:
            self.transcript.add(self._described(arrival), arrival.message)
        for response in exchange.call.responses:
            self.transcript.add("the client gets", response)
            is_gzip = response.head.get("content-encoding") == "gzip"
            self._has_long_gzip |= is_gzip and len(response.body) >= LONG_GZIP_BYTES
            logs_all = "access_log" in self._listener and "access_log_only" not in self._listener
            sees_requests = self._listener.get("protocol") != "tcp"
            self.lines_due += bool(response.head.start) and logs_all and sees_requests
            self._client.keep_cookies(exchange.request, response)

    # The backends ---------------------------------------------------------------------------

    async def _answer(self, arrival: Arrival) -> None:
        exchange, message = self._exchange, arrival.message
        is_login = bool(message.head.get("x-original-url"))
        if not is_login:
            exchange.may_send.set()
        await message.is_over.wait()
        if message.failure:
            return  # How much arrives of a request that the node aborts depends on timing.
        exchange.arrivals.append(arrival)
        if is_login:
            await _reply(arrival, _login_reply(message), exchange.may_send)
            return
        self._latest = arrival.backend
        exchange.has_arrived.set()
        await exchange.may_answer.wait()
        reply = REPLIES[exchange.request.reply]
        if message.head.get("upgrade") and reply.status.startswith("200"):
            reply = replace(SWITCHING, lines=f"{SWITCHING.lines}\n{reply.lines}".strip())
        if not exchange.call.responses[-1].is_over.is_set():
            await _reply(arrival, reply, exchange.call.responses[-1].has_head)

    def _described(self, arrival: Arrival) -> str:
        text = f"{arrival.backend.pool} {arrival.backend.name} gets{' by TLS' * arrival.has_tls}"
        if (ends := arrival.reported) is None:
            return text
        at = "its port" if ends.source.port in self._client.ports else ends.source.port
        return (
            f"{text} from {ends.source.host} ({at}) to {ends.destination}, secure: {ends.secure},"
        )


async def _reply(arrival: Arrival, reply: Reply, proceed: asyncio.Event) -> None:
    channel = arrival.channel
    if not reply.status:
        channel.cut()
        return
    if reply.interim:
        channel.add_head([reply.interim], ["Link: </a.css>"])
    lines = lines_of(reply.lines.format(backend=arrival.backend.host, port=port("backend")))
    content = reply.content
    if content is not None and arrival.message.head.start.startswith("HEAD "):
        lines, content = [*lines, content.framing_line], None
    await send(channel, [reply.status], lines, content, proceed)
    is_closing = "Connection: close" in (*lines, content and content.framing_line)
    if is_closing and isinstance(channel, Http1Channel):
        channel.cut()


def _login_reply(request: Message) -> Reply:
    if f"Authorization: {request.head.get('authorization')}" in LOGINS:
        return Reply(lines="Remote-User: ann\nSet-Cookie: login=1", content=Content())
    return Reply("401 Unauthorized")


async def _first_of(*waits: Awaitable[object]) -> int:
    """Return the index of the wait that ends first, and cancel the others."""
    tasks = [asyncio.ensure_future(each) for each in waits]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
    return min(map(tasks.index, done))
