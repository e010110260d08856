"""Runs a health check's send and expect steps over TCP or UDP, like HAProxy's `tcp-check`."""

import socket
from collections.abc import Callable
from contextlib import suppress

import trio

from meshlb.config.schema import HealthSettings
from meshlb.config.schema.probes import ProbeStepSettings
from meshlb.core.protocols import mysql
from meshlb.errors import UpstreamError
from meshlb.net.sockets.tcp import send_all
from meshlb.upstream.health.expectations import EXAMINED_BYTES_MAX, difference, missing
from meshlb.upstream.health.http1_probe import receive


class Conversation:
    """The steps of one probe."""

    def __init__(
        self,
        settings: HealthSettings,
        detector: mysql.Detector,
        on_waiting: Callable[[], None] | None,
    ) -> None:
        self._settings = settings
        self._detector = detector
        self._on_waiting = on_waiting
        self.has_passed = False
        """Whether all steps have succeeded, so that a later time-out is not a fault."""
        self.is_mysql = False
        """Whether the probe has read the greeting of MySQL."""
        self._number = 0
        self._awaited = ""
        self._received = b""

    @property
    def fault(self) -> str:
        """What the probe still waits for, and what came instead; empty if it waits for nothing."""
        if not self._awaited:
            return ""
        return f"step {self._number}: {difference(self._awaited, self._received, self._settings)}"

    async def hold(self, sock: socket.socket) -> None:
        """Return once all steps have succeeded; else raise `UpstreamError` or `OSError`."""
        for step in self._settings.steps:
            self._number += 1
            if sent := (step.send or "").encode() + bytes.fromhex(step.send_hex or ""):
                self._received = b""
                await send_all(sock, sent)
            self._awaited = self._missing(step)
            while self._awaited:
                await trio.lowlevel.checkpoint()
                room = EXAMINED_BYTES_MAX - len(self._received)
                if not room or not (piece := await receive(sock, may_end=True)):
                    raise UpstreamError(502, self.fault)
                self._received += piece[:room]
                self.is_mysql |= self._number == 1 and bool(mysql.is_greeting(self._received))
                self._awaited = self._missing(step)
        self.has_passed = True

    async def look_for_mysql(self, sock: socket.socket, port: int) -> None:
        """Set `is_mysql` for a probe without steps; nothing is sent, and nothing is a fault."""
        if not (wait_s := self._detector.next_wait_s(port, self._settings.interval_s)):
            return
        if self._on_waiting is not None:
            self._on_waiting()
        with trio.move_on_after(wait_s), suppress(UpstreamError, OSError):
            while len(self._received) < mysql.GREETING_BYTES_MIN:
                self._received += await receive(sock)
        self.is_mysql = bool(mysql.is_greeting(self._received))
        self._detector.has_greeted |= self.is_mysql

    async def complete_mysql_handshake(self, sock: socket.socket) -> None:
        """Finish MySQL's handshake, so that it counts no connection error; ignore the result."""
        packet = self._received
        is_answered = True
        with suppress(UpstreamError, OSError):
            while is_answered and len(packet) < EXAMINED_BYTES_MAX:
                await trio.lowlevel.checkpoint()
                if mysql.is_whole(packet):
                    reply, is_answered = mysql.reply_to(packet)
                    await send_all(sock, reply)
                    packet = b""
                else:
                    packet += (piece := await receive(sock, may_end=True))
                    is_answered = bool(piece)

    def _missing(self, step: ProbeStepSettings) -> str:
        if bytes.fromhex(step.expect_hex or "") not in self._received:
            return f"the bytes {step.expect_hex}"
        return missing(self._received, step.expect, step.expect_regex)
