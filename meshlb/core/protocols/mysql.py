"""As much of MySQL's protocol as a health check needs: a login without a password.

MySQL and MariaDB block a host whose connections end within the handshake `max_connect_errors` times
in a row. A login that they refuse does not count as such an error.

A standby database gets no successful logins that reset the count, so probes could make it block the
proxy's nodes before a failover. The server never sees a plain TCP probe, unless the node stalls.
But it accepts such a late probe, and one with a PROXY header. A probe that gets MySQL's greeting
therefore completes the handshake. At port 3306 an accepted probe waits up to 1 s for the greeting.
At other ports, if a TCP listener uses the pool, the second accepted probe, and every 32nd after it,
waits up to 0.2 s. Once a server has sent a greeting, all its accepted probes wait.
"""

import math
import re
import struct
from typing import Final

PORT: Final = 3306

MYSQL_PORT_WAIT_S_MAX: Final = 1.0
"""How long a probe waits at `PORT` for a server that has never greeted: it may not be MySQL."""

OTHER_PORT_WAIT_S_MAX: Final = 0.2
"""How long a probe waits for a greeting at other ports, where most servers never send one."""

WAIT_EVERY: Final = 32
"""At other ports, one in this many probes waits for a greeting. So four probes have waited before
MySQL would block the node, by default after 100 errors.
"""

_PROTOCOL_41: Final = 0x200
_SECURE_CONNECTION: Final = 0x8000
_PLUGIN_AUTH: Final = 0x80000
_PACKET_BYTES_MAX: Final = 1 << 24
_UTF8_CHARSET: Final = 33
_COM_QUIT: Final = b"\x01"
_GREETING: Final = r"(?s)^.\x00\x00\x00\x0a\d"
"""Matches the start of a greeting: a length below 256, sequence number 0, protocol version 10, and
the first digit of the server's version.
"""

GREETING_BYTES_MIN: Final = 6
"""How many bytes `is_greeting` needs."""

is_greeting: Final = re.compile(_GREETING.encode()).match


class Detector:
    """Decides how long each accepted probe of one backend waits for MySQL's greeting."""

    def __init__(self) -> None:
        self.has_greeted = False
        self._connections = 0

    def next_wait_s(self, port: int, interval_s: float) -> float:
        """Count a probe's connection, and return how long it should wait for a greeting.

        `port` is the backend's port, and `interval_s` is the time between its probes.
        """
        self._connections += 1
        if self.has_greeted:
            return math.inf
        if port == PORT:
            return MYSQL_PORT_WAIT_S_MAX
        # The first probe does not wait for a greeting, because the node's start waits for it.
        should_wait = self._connections % WAIT_EVERY == 2
        return min(OTHER_PORT_WAIT_S_MAX, interval_s) if should_wait else 0.0


def login_steps(user: str = "") -> list[dict[str, str]]:
    """Return the steps of a send/expect health check that awaits a greeting, and logs in `user`.

    They have the form of the option `health.step`. Without a `user`, there is no login.
    """
    # The reply has to have the sequence number 2, and must not be an error packet (0xFF).
    login = {"send_hex": _login(user).hex(), "expect_regex": r"(?s)^...\x02[^\xff]"}
    return [{"expect_regex": _GREETING}, *([login] if user else [])]


def is_complete_packet(packet: bytes) -> bool:
    """Return whether all of a packet has arrived."""
    # The header has 4 bytes: the length of the payload in three, and the sequence number.
    return len(packet) >= 4 + int.from_bytes(packet[:3], "little")


def reply_to(packet: bytes) -> tuple[bytes, bool]:
    """Return the reply to a packet of the handshake, and whether the server will answer it."""
    sequence_number = packet[3]
    packet_type = packet[4:5]
    match sequence_number, packet_type:
        case 0, b"\x0a":  # the greeting
            return _login("meshlb"), True
        case 2, b"\xfe":
            # The server asks for another authentication method, which it does for unknown users
            # too. Send an empty password, or for ed25519 a dummy signature.
            return _packet(3, b"\xff" * 64 if b"client_ed25519" in packet else b""), True
        case 2 | 4, b"\x00":  # OK: the login has succeeded.
            return _packet(0, _COM_QUIT), False
    return b"", False


def _login(user: str) -> bytes:
    """Return the HandshakeResponse41 packet for `user`, with an empty password."""
    flags = _PROTOCOL_41 | _SECURE_CONNECTION | _PLUGIN_AUTH
    head = struct.pack("<IIB23x", flags, _PACKET_BYTES_MAX, _UTF8_CHARSET)
    return _packet(1, head + user.encode(errors="replace") + b"\0\0mysql_native_password\0")


def _packet(sequence_number: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "little") + bytes([sequence_number]) + payload
