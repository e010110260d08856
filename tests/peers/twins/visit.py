"""A story, and its course at one twin: clients, backends, and a record of all that they see.

Time is a row of gates, which a trial opens one after the other. A story calls `hold` in each of
its phases, and the seed decides whether it waits there for a later gate. So both twins are in the
same phases whenever one of them is disturbed, however fast the machine is.
"""

import asyncio
import hashlib
import random
import re
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache

from tests.fakes.certificates import Files, with_fast_curve
from tests.peers.harness.child import PATIENCE_S
from tests.peers.twins.clients import Client, Http1Client, Http2Client, Response
from tests.peers.twins.http1 import Head, Streams
from tests.peers.twins.origins import PROBE_PATH, Arrival, Condition, Origin
from tests.peers.twins.twin import Twin, port

HOLD_CHANCE = 0.3
"""How likely a story waits in a phase."""

GATES_PER_DISTURBANCE = 3
"""One before it, one in its middle, and one at its end."""

GATES_HELD = (1, 1, 2, 3, 3, 4, 6)
"""For how many gates it then waits."""

SHOWN_BYTES_MAX = 80
"""Longer data is recorded as its size and hash."""

RANDOM_VALUES = re.compile(
    r"(?<=^date: ).*|(?<=^retry-after: )\d+|(?<=^sec-websocket-key: ).*|(?<==)[\w-]{60,}"
)
"""The parts of header fields that differ between any two nodes; the last is meshlb's cookie."""


@dataclass(frozen=True, kw_only=True)
class Story:
    """What some clients and backends do, and the listener and the pool that they have for it.

    The settings are lines of TOML. `{name}` in them stands for the name of the listener and pool.
    """

    title: str
    play: Callable[[Visit], Awaitable[None]]
    protocol: str = "HTTP/1.1"
    """One of HTTP/1.1, HTTP/2 and TCP; or Redis, which needs no listener and no pool."""
    has_tls: bool = False
    listener: str = 'pool = "{name}"'
    pool: str = ""
    health: str = ""
    backends: Mapping[str, Condition] = field(default_factory=lambda: {"a": "well"})
    """Their names, and how they answer the probes of the node's start."""
    ignored: str = ""
    """A part of those names in `Twin.view` whose values this story leaves to chance."""

    def __str__(self) -> str:
        return f"{self.title}, {self.protocol}{' with TLS' * self.has_tls}"


class StoryError(Exception):
    """A story cannot continue."""


class Visit:
    """A story at one twin.

    Attributes:
        name: the name of its listener and its pool.
        chance: gives the same numbers at both twins.
        seen: each step, and what a client or a backend saw in it.
        holds: the phases in which it has waited: the number of steps before, the phase, and the
            gates from and until which it waited.
        gate: the gate that it has last passed, or waits for.
    """

    def __init__(
        self,
        story: Story,
        twin: Twin,
        *,
        seed: int,
        number: int,
        gates: Sequence[asyncio.Event],
    ) -> None:
        self.story, self.twin, self.seed = story, twin, seed
        self.name = f"seed{seed}-story{number}"
        self.host = f"{twin.network}.{1 + seed % 250}.{number}"
        self.chance = random.Random(self.name)
        self.seen: list[tuple[str, object]] = []
        self.holds: list[tuple[int, str, int, int]] = []
        self.gate = self.chance.randrange(max(1, len(gates) // 2))
        self.steps_begun = 0
        self.failure = ""
        self._gates = gates
        self._timeout: asyncio.Timeout | None = None
        self._is_over = self._had_long_exchange = False
        self._arrivals: asyncio.Queue[Arrival] = asyncio.Queue()
        self._connections: list[Streams] = []
        self.origins = {
            name: Origin(name, self._arrivals, is_http=story.protocol != "TCP")
            for name in story.backends
        }

    def tables(self, certificate: Files) -> str:
        story = self.story
        if story.protocol == "Redis":
            return ""
        tls = f'tls = {{ cert = "{certificate.cert}", key = "{certificate.key}" }}'
        backends = (
            f'{{ name = "{name}", address = "{self.host}:{port(name)}" }}' for name in self.origins
        )
        return f"""
[[listener]]
name = "{self.name}"
bind = "{self.host}:{port("listener")}"
{'protocol = "tcp"' if story.protocol == "TCP" else "http2 = true"}
max_connections = {1_000 + self.twin.padding}
timeouts = {{ head = "10m", idle = "1h" }}
{tls * story.has_tls}
{story.listener}

[pool.{self.name}]
connect_timeout = "1m"
response_timeout = "{3_000 + self.twin.padding}s"
backend = [{", ".join(backends)}]
{story.pool}

[pool.{self.name}.health]
path = "{PROBE_PATH}"
interval = "10m"
timeout = "1m"
{story.health}
""".replace("{name}", self.name)

    async def start_backends(self) -> None:
        for name, origin in self.origins.items():
            origin.condition = self.story.backends[name]
            await origin.start(self.host, port(name))

    @property
    def is_at_rest(self) -> bool:
        """Whether it has ended, or waits for a gate."""
        return self._is_over or not self._gates[self.gate].is_set()

    async def play(self) -> None:
        await self._gates[self.gate].wait()
        try:
            await self.story.play(self)
        except StoryError as error:
            self.failure = str(error)
        finally:
            self._is_over = True
            self.hang_up()

    def give_up(self) -> None:
        """Stop waiting for the result of the current step."""
        if self._timeout is not None:
            with suppress(RuntimeError):  # The step has just ended.
                self._timeout.reschedule(0)

    def hang_up(self) -> None:
        """Close the connections of all clients."""
        for _, writer in self._connections:
            writer.transport.abort()
        self._connections.clear()

    def close(self) -> None:
        self.hang_up()
        for origin in self.origins.values():
            origin.close()

    async def hold(self, phase: str, *, chance: float = HOLD_CHANCE) -> None:
        """Stay in this phase for some gates, if the seed says so."""
        until = min(self.gate + self.chance.choice(GATES_HELD), len(self._gates) - 1)
        if self.chance.random() < chance and until > self.gate:
            self.holds.append((len(self.seen), phase, self.gate, until))
            self.gate = until
            await self._gates[until].wait()

    async def until_calm(self) -> None:
        """Wait for a gate between two disturbances."""
        self.gate += -self.gate % GATES_PER_DISTURBANCE
        await self._gates[self.gate].wait()

    async def hold_exchange(self, phase: str, *, chance: float = HOLD_CHANCE) -> bool:
        """Hold within an exchange, which then cannot move; return whether the story has waited."""
        before = self.gate
        await self.hold(phase, chance=chance)
        self._had_long_exchange |= self.gate != before
        return self.gate != before

    async def wait[T](self, step: str, result: Awaitable[T]) -> T:
        """Return the result of a step; if there is none, record why and end the story."""
        self.steps_begun += 1
        try:
            async with asyncio.timeout(None) as self._timeout:
                return await result
        except TimeoutError:
            outcome = "nothing, however long it waits"
        except EOFError:
            outcome = "a closed connection"
        except OSError as error:
            outcome = f"a broken connection ({error})"
        except StoryError as error:
            outcome = str(error)
        self.seen.append((step, outcome))
        raise StoryError(f"{step}: {outcome}")

    async def see[T](self, step: str, result: Awaitable[T]) -> T:
        """Wait for the result of a step, and record it."""
        value = await self.wait(step, result)
        self.note(step, value)
        return value

    def note(self, step: str, value: object) -> None:
        if isinstance(value, Head):
            self.seen.append((step, value.start))
            lines = [RANDOM_VALUES.sub("…", f"{name}: {text}") for name, text in value.fields]
            is_hop = re.compile("connection: ").match
            self.seen.append((f"{step}: fields", [line for line in lines if not is_hop(line)]))
            self.seen.append((f"{step}: Connection of {self.transport}", value.get("connection")))
        elif isinstance(value, bytes) and len(value) > SHOWN_BYTES_MAX:
            digest = hashlib.sha256(value).hexdigest()[:8]
            self.seen.append((step, f"{len(value)} bytes with the hash {digest}"))
        else:
            self.seen.append((step, value))

    def expect(self, step: str, found: object, expected: object) -> None:
        """End the story unless it goes as it is meant to: twins that fail alike prove nothing."""
        if found != expected:
            self.seen.append((step, f"{found!r:.200} in place of {expected!r:.200}"))
            raise StoryError(f"{step}: expected {expected!r:.200}, got {found!r:.200}")

    @property
    def transport(self) -> str:
        """How the clients are connected, for the names of steps that only some may differ in."""
        text = self.story.protocol + " with TLS" * self.story.has_tls
        return text + " after a long exchange" * self._had_long_exchange

    async def connect(self) -> Streams:
        if self.story.protocol == "Redis":
            streams = await asyncio.open_connection(self.twin.host, port("redis"))
        else:
            tls = client_tls(self.story.protocol) if self.story.has_tls else None
            streams = await asyncio.open_connection(
                self.host, port("listener"), ssl=tls, ssl_handshake_timeout=tls and PATIENCE_S
            )
        self._connections.append(streams)
        return streams

    def client(self) -> Client:
        if self.story.protocol == "HTTP/2":
            return Http2Client(self.connect, scheme="https" if self.story.has_tls else "http")
        return Http1Client(self.connect)

    async def next_arrival(self, response: Response | None) -> Arrival:
        """Wait until a backend gets a request, which it will not if the client has a `response`."""
        arriving = asyncio.create_task(self._arrivals.get())
        try:
            awaited = [arriving] if response is None else [arriving, response]
            await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
            if response is not None and not arriving.done():
                raise StoryError(f"no request, and the client got {response.result()[0].start}")
            return arriving.result()
        finally:
            arriving.cancel()

    async def arrival(self, step: str, response: Response | None = None) -> Arrival:
        """Wait for the next request at a backend, and record it."""
        arrival = await self.wait(step, self.next_arrival(response))
        self.note(step, f"backend {arrival.backend}")
        self.note(f"{step}, its head", arrival.head)
        return arrival

    async def set_state(self, backend: str, state: str) -> None:
        step = f"the operator sets backend {backend} to {state}"
        path = f"/v1/pools/{self.name}/backends/{backend}/state"
        status, _ = await self.wait(step, self.twin.ask(path, "PUT", {"state": state}))
        self.expect(step, status, 200)

    async def until_backend(self, backend: str, key: str, value: object) -> None:
        """Wait until the admin API shows this value for a backend."""

        def holds(answer: dict[str, list[dict]]) -> bool:
            (pool,) = (each for each in answer["pools"] if each["name"] == self.name)
            return any(each["name"] == backend and each[key] == value for each in pool["backends"])

        step = f"the admin API shows {key} = {value} for backend {backend}"
        await self.wait(step, self.twin.until("/v1/pools", holds))


@cache
def client_tls(protocol: str) -> ssl.SSLContext:
    context = with_fast_curve(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2" if protocol == "HTTP/2" else "http/1.1"])
    return context
