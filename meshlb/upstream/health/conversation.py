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
from meshlb.upstream.health.expectations import (
    EXAMINED_BYTES_MAX,
    describe_mismatch,
    describe_missing,
)
from meshlb.upstream.health.http1_probe import receive


class Conversation:
    """Runs the send and expect steps of one probe, and remembers how far they have got."""

    def __init__(
        self,
        settings: HealthSettings,
        detector: mysql.Detector,
        on_waiting: Callable[[], None] | None,
    ) -> None:
        """Prepare the steps in `settings`.

        Args:
            detector: decides how long a probe without steps waits for MySQL's greeting.
            on_waiting: called when that wait begins.
        """
        self._settings = settings
        self._mysql_detector = detector
        self._on_waiting = on_waiting
        self.has_passed = False
        """Whether all steps have succeeded, so that a later time-out does not fail the probe."""
        self.is_mysql = False
        """Whether the probe has read the greeting of MySQL."""
        self._step_number = 0
        self._still_expected = ""
        """A description of what the current step still expects; empty if that is nothing."""
        self._received = b""

    @property
    def fault(self) -> str:
        """The error message for the step that is still waiting; empty if no step is waiting."""
        if not self._still_expected:
            return ""
        mismatch = describe_mismatch(self._still_expected, self._received, self._settings)
        return f"step {self._step_number}: {mismatch}"

    async def run_steps(self, sock: socket.socket) -> None:
        """Run all steps on `sock`; raise `UpstreamError` or `OSError` if one fails."""
        for step in self._settings.steps:
            self._step_number += 1
            payload = (step.send or "").encode() + bytes.fromhex(step.send_hex or "")
            if payload:
                self._received = b""  # Earlier bytes cannot be the reply to these.
                await send_all(sock, payload)

            self._still_expected = self._describe_missing(step)
            while self._still_expected:
                await trio.lowlevel.checkpoint()
                free_bytes = EXAMINED_BYTES_MAX - len(self._received)
                if not free_bytes or not (chunk := await receive(sock, allow_eof=True)):
                    raise UpstreamError(502, self.fault)
                self._received += chunk[:free_bytes]
                self.is_mysql |= self._step_number == 1 and bool(mysql.is_greeting(self._received))
                self._still_expected = self._describe_missing(step)
        self.has_passed = True

    async def look_for_mysql(self, sock: socket.socket, port: int) -> None:
        """Wait for MySQL's greeting in a probe without steps, and set `is_mysql` if it comes.

        Nothing is sent, and no result fails the probe.
        """
        if not (wait_s := self._mysql_detector.next_wait_s(port, self._settings.interval_s)):
            return
        if self._on_waiting is not None:
            self._on_waiting()
        with trio.move_on_after(wait_s), suppress(UpstreamError, OSError):
            while len(self._received) < mysql.GREETING_BYTES_MIN:
                self._received += await receive(sock)
        self.is_mysql = bool(mysql.is_greeting(self._received))
        self._mysql_detector.has_greeted |= self.is_mysql

    async def complete_mysql_handshake(self, sock: socket.socket) -> None:
        """Finish MySQL's handshake, and ignore the result.

        MySQL blocks a host whose connections keep ending in the middle of the handshake.
        """
        packet = self._received
        expects_more = True
        with suppress(UpstreamError, OSError):
            while expects_more and len(packet) < EXAMINED_BYTES_MAX:
                await trio.lowlevel.checkpoint()
                if mysql.is_complete_packet(packet):
                    reply, expects_more = mysql.reply_to(packet)
                    await send_all(sock, reply)
                    packet = b""
                else:
                    chunk = await receive(sock, allow_eof=True)
                    packet += chunk
                    expects_more = bool(chunk)

    def _describe_missing(self, step: ProbeStepSettings) -> str:
        """Describe what `step` expects but has not received yet; empty if it has everything."""
        if bytes.fromhex(step.expect_hex or "") not in self._received:
            return f"the bytes {step.expect_hex}"
        return describe_missing(self._received, step.expect, step.expect_regex)
