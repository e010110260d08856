"""The first packets of MQTT and RDP clients."""

SESSION_EXPIRY = b"\x11\xff\xff\xff\xff"
"""The property of MQTT 5 by which a session outlives its connection."""


def _variable_integer(number: int) -> bytes:
    rest, low = divmod(number, 128)
    return bytes([low + 128]) + _variable_integer(rest) if rest else bytes([low])


def _field(text: bytes) -> bytes:
    return len(text).to_bytes(2) + text


def user_property(size_bytes: int) -> bytes:
    """Return a property of MQTT 5 that has this size."""
    return b"\x26" + _field(b"k") + _field(b"v" * (size_bytes - 6))


def mqtt_connect(
    client_id: str, level: int = 4, *, password: bytes = b"", properties: bytes = SESSION_EXPIRY
) -> bytes:
    """Return a CONNECT for a persistent session; the levels 3 and 4 are MQTT 3.1 and 3.1.1."""
    flags = (0xC0 if password else 0) | (0 if client_id else 2)
    body = _field(b"MQIsdp" if level & 0x7F == 3 else b"MQTT") + bytes([level, flags, 0, 0])
    if level == 5:
        body += _variable_integer(len(properties)) + properties
    body += _field(client_id.encode())
    if password:
        body += _field(b"fleet") + _field(password)
    return b"\x10" + _variable_integer(len(body)) + body


def rdp_request(user: str = "", *, line: str = "") -> bytes:
    """Return a Connection Request as FreeRDP writes it, with a user's name or another line."""
    line = f"Cookie: mstshash={user}" if user else line
    negotiation = b"\x01\x00\x08\x00\x03\x00\x00\x00"
    body = b"\xe0\0\0\0\0\0" + (line.encode() + b"\r\n" if line else b"") + negotiation
    return b"\x03\x00" + (5 + len(body)).to_bytes(2) + bytes([len(body)]) + body
