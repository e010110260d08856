"""A real SMTP server that keeps its mails.

It refuses the recipient nobody@example.test, and defers grey@example.test once. It takes a
moment to confirm a mail to slow@example.test.
"""

import asyncio
import contextlib
import email
import email.policy
from collections.abc import Iterator
from email.message import Message

import pytest

from tests.fakes.certificates import Files
from tests.peers.harness.ports import free_port

LOGINS = ((b"me@x", b"s3cret"), (b"me@x", "Größe".encode()))


@contextlib.contextmanager
def relaying(scheme: str = "smtp", tls: Files | None = None) -> Iterator[tuple[str, list[Message]]]:
    """Yield the URL and the mails; with `tls`, the URL has the first of `LOGINS`."""
    pytest.importorskip("aiosmtpd")
    from aiosmtpd.controller import Controller
    from aiosmtpd.smtp import AuthResult

    mails: list[Message] = []
    greylist = {"grey@example.test"}

    class Handler:
        async def handle_RCPT(self, server, session, envelope, address, options):  # noqa: N802 - a hook
            if address == "nobody@example.test":
                return "550 unknown"
            if address in greylist:
                greylist.remove(address)
                return "450 later"
            envelope.rcpt_tos.append(address)
            return "250 OK"

        async def handle_DATA(self, server, session, envelope):  # noqa: N802 - a hook
            mail = email.message_from_bytes(envelope.content, policy=email.policy.default)
            mail["Delivered-To"] = ",".join(envelope.rcpt_tos)
            mails.append(mail)
            await asyncio.sleep(1.2 * ("slow@example.test" in envelope.rcpt_tos))
            return "250 OK"

    def check(server, session, envelope, mechanism, login):
        return AuthResult(success=login in LOGINS, handled=False)

    how = {"authenticator": check, "auth_require_tls": scheme != "smtps"}
    if tls is not None:
        how["ssl_context" if scheme == "smtps" else "tls_context"] = tls.server_context()
    port, login = free_port(), "me%40x:s3cret@" if tls else ""
    relay = Controller(Handler(), "127.0.0.1", port, server_hostname="r", ready_timeout=60, **how)
    relay.start()
    try:
        yield f"{scheme}://{login}localhost:{port}?from=lb@example.test&to=a+b@example.test", mails
    finally:
        asyncio.run_coroutine_threadsafe(_abort_connections(), relay.loop).result()
        relay.stop()


async def _abort_connections() -> None:
    """Close what `Controller.stop` would leave to the garbage collector during a later test."""
    for transport in list(asyncio.get_running_loop()._transports.values()):
        if transport.get_extra_info("socket").fileno() >= 0:
            transport.abort()
    await asyncio.sleep(0)
