"""What a client and its backend send each other on one stream, whatever its protocol."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from itertools import count
from random import Random

from tests.peers.site.numbered import NumberedFlow

PAUSES_S = (0.02, 0.05, 0.1, 0.3, 2.0, 6.0)
BRISK_PAUSES_S = (0.05, 0.1, 0.15)
MESSAGE_BYTES = (70, 130, 200, 450, 3_000)
PIECE_BYTES = 16_000
BURST_PIECES = (30, 30, 90)
"""A burst fills the buffers on its way. The largest is enough for a node to begin splicing."""
STALL_S_MAX = 8.0
LOOK_S = 0.25

_numbers = count(1)


class Habit(StrEnum):
    CHATTY = "chatty"
    BRISK = "brisk"
    """It never pauses, so some message is unacknowledged whenever a link fails."""
    SLOW = "slow"
    """It ends with a burst, which is read slowly."""
    IDLE = "idle"
    """It is silent between its first and its last message."""
    BROKEN = "broken"
    """A sender resets its connection, which the receiver must not see as a clean end."""


class PlannedResetError(Exception):
    pass


@dataclass(frozen=True)
class StreamEnd:
    """The client's or the backend's side of an open stream; a direction may be absent.

    Attributes:
        pieces: stops at an end that the protocol calls clean, and raises at any other.
        can_half_close: whether `finish` leaves the other direction open.
    """

    pieces: AsyncIterator[bytes] | None = None
    send: Callable[[bytes], Awaitable[object]] | None = None
    finish: Callable[[], Awaitable[object]] | None = None
    can_half_close: bool = True


class Stream:
    """The plan and the record of one stream.

    Attributes:
        proxy: the name of the node or other proxy that carries it.
        backend: the address and port at which it has arrived.
        errors: what has gone wrong at the "client" and at the "backend".
        tasks: those of both sides.
    """

    def __init__(
        self, kind: str, proxy: str, habit: Habit, *, has_tls: bool, lasts_s: float, seed: float = 0
    ) -> None:
        self.kind, self.proxy, self.habit, self.has_tls = kind, proxy, habit, has_tls
        self.name, self.backend = f"stream-{next(_numbers)}", ""
        self.up, self.down = NumberedFlow(f"{self.name} up"), NumberedFlow(f"{self.name} down")
        self.began_at = self.failed_at = time.monotonic()
        self._read_at: dict[NumberedFlow, float] = {}
        self.lasts_s = lasts_s
        self.errors: dict[str, Exception] = {}
        self.tasks: list[asyncio.Task[None]] = []
        self.must_end = asyncio.Event()
        self._chance = Random(seed)
        self._leading = self._chance.choice([self.up, self.down])

    def __str__(self) -> str:
        return f"{self.kind}{' with TLS' * self.has_tls} ({self.name}, {self.habit})"

    @property
    def progress_at(self) -> float:
        """When the slower of the unfinished directions has last delivered a byte."""
        latest = max(self._read_at.values(), default=self.began_at)
        return min((at for it, at in self._read_at.items() if not it.is_delivered), default=latest)

    async def run_side(self, side: str, work: Awaitable[None]) -> None:
        self.tasks.append(asyncio.current_task())
        try:
            await work
        except* Exception as errors:
            self.fail(side, errors.exceptions[0])

    def fail(self, side: str, error: Exception) -> None:
        if all(isinstance(each, PlannedResetError) for each in self.errors.values()):
            self.failed_at = time.monotonic()
        self.errors[side] = error

    async def at_client(self, end: StreamEnd) -> None:
        await self._converse(end, self.up, self.down)

    async def at_backend(self, end: StreamEnd) -> None:
        await self._converse(end, self.down, self.up)

    async def _converse(self, end: StreamEnd, sent: NumberedFlow, read: NumberedFlow) -> None:
        async with asyncio.TaskGroup() as tasks:
            if end.pieces:
                tasks.create_task(self._read(end.pieces, read))
            if end.send:
                tasks.create_task(self._write(end, sent, read))

    async def _read(self, pieces: AsyncIterator[bytes], flow: NumberedFlow) -> None:
        stall_s = self._chance.uniform(0, STALL_S_MAX)
        async for piece in pieces:
            flow.check(piece)
            self._read_at[flow] = time.monotonic()
            if self.habit is Habit.SLOW and flow.sent_bytes > flow.received_bytes + PIECE_BYTES:
                await asyncio.sleep(stall_s + len(piece) / 200_000)
                stall_s = 0
        flow.check_end()

    async def _write(self, end: StreamEnd, flow: NumberedFlow, opposite: NumberedFlow) -> None:
        chance, leads = self._chance, flow is self._leading or not end.pieces
        await end.send(flow.next_piece(chance.choice(MESSAGE_BYTES)))
        while time.monotonic() < self.began_at + self.lasts_s and not self.must_end.is_set():
            pauses_s = {Habit.IDLE: [self.lasts_s], Habit.BRISK: BRISK_PAUSES_S}
            pause_s = chance.choice(pauses_s.get(self.habit, PAUSES_S))
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self.must_end.wait()
            await end.send(flow.next_piece(chance.choice(MESSAGE_BYTES)))
        if leads and self.habit is Habit.BROKEN:
            raise PlannedResetError
        if leads and self.habit is Habit.SLOW:
            for _ in range(chance.choice(BURST_PIECES)):
                await end.send(flow.next_piece(PIECE_BYTES))
        flow.is_finished = True
        if end.can_half_close:
            await end.finish()
        elif leads:
            while not opposite.is_delivered:  # noqa: ASYNC110 - it depends on both sides
                await asyncio.sleep(LOOK_S)
            await end.finish()
