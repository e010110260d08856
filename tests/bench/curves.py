"""Names the curve of each bench with TLS: one handshake with P-384 costs several with X25519."""

import ssl
from contextlib import suppress

OF_BROWSERS = "X25519MLKEM768" if ssl.OPENSSL_VERSION_INFO >= (3, 5) else "X25519"
"""The first choice of `https_client.c`."""

NAMES = {23: "P-256", 24: "P-384", 25: "P-521", 29: "X25519", 0x11EC: "X25519MLKEM768"}
KEY_SHARE = 51
SESSION_ID_AT = 43


def of_machine() -> str:
    """Return the curve of a client that chooses none: the first key share of its ClientHello."""
    sent, context = ssl.MemoryBIO(), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), sent, server_hostname="app.test").do_handshake()

    def take(length_bytes: int) -> bytes:
        return sent.read(int.from_bytes(sent.read(length_bytes)))

    sent.read(SESSION_ID_AT)
    for length_bytes in (1, 2, 1):  # The session id, ciphers and compression methods.
        take(length_bytes)
    sent.read(2)
    while kind := sent.read(2):
        group = int.from_bytes(take(2)[2:4])
        if int.from_bytes(kind) == KEY_SHARE:
            return NAMES.get(group, f"group {group}")
    return "the server's choice"


def announce(clients: str = "", *, others: str = "") -> None:
    """Print the curve of a bench.

    Args:
        clients: the curve that its clients choose; empty if they follow the machine's OpenSSL.
        others: further connections, which follow the machine's OpenSSL.
    """
    preferred = f"{of_machine()}, which this machine's OpenSSL prefers"
    print(f"TLS curve: {clients or preferred}" + f"; {others}: {preferred}" * bool(others))
