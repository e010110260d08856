"""Sends one mail to an SMTP relay. Every call blocks, so it belongs in a thread."""

import base64
import contextlib
import re
import smtplib
import socket
import ssl
from email.message import EmailMessage
from email.utils import formatdate, make_msgid
from typing import Any, Final
from urllib.parse import SplitResult, parse_qs, unquote, urlsplit

DEFAULT_PORTS: Final = {"smtp": 25, "smtp+starttls": 587, "smtps": 465}

REPLY_TIMEOUT_S: Final = 300.0
"""How long a relay may take to greet or to answer a command (RFC 5321, 4.5.3.2)."""

CONFIRM_TIMEOUT_S: Final = 600.0
"""How long a relay may take to confirm the mail's content (same section). A client that gives up
sooner sends duplicates."""

AUTHENTICATED: Final = 235
"""The reply code for an accepted login (RFC 4954)."""

HEAD_BYTES_MAX: Final = 8_192
"""The longest response of a proxy to CONNECT."""


class MailError(Exception):
    """A refusal by the relay or the proxy.

    The message does not quote the server's reply, because that may repeat the credentials.

    Attributes:
        is_about_content: whether the relay has permanently rejected the content of the mail.
    """

    def __init__(self, reason: str, *, is_about_content: bool = False) -> None:
        super().__init__(reason)
        self.is_about_content = is_about_content


class _LongDataTimeoutClient(smtplib.SMTP):
    """An SMTP client with a longer time-out for the reply to the mail's content."""

    def data(self, msg: Any) -> tuple[int, bytes]:
        """Send the content, and wait up to `CONFIRM_TIMEOUT_S` for the relay to confirm it."""
        assert self.sock is not None
        self.sock.settimeout(CONFIRM_TIMEOUT_S)
        reply = super().data(msg)
        self.sock.settimeout(self.timeout)  # Nothing depends on later replies.
        return reply


def send(
    url: str,
    text: str,
    only: tuple[str, ...],
    *,
    proxy: str | None,
    tls: ssl.SSLContext,
    timeout_s: float,
) -> dict[str, int]:
    """Send `text` as a mail, with its first line as the subject.

    Args:
        url: the relay and its login; the query has the addresses `from` and `to`.
        only: if not empty, the other recipients in the URL are left out.
        proxy: the URL of an HTTP proxy to connect through, if any.
        timeout_s: the limit for connecting.

    Returns:
        The SMTP reply code for each recipient that the relay has refused.

    Raises:
        MailError: the relay or the proxy refuses.
        OSError: the connection fails.
    """
    relay = urlsplit(url)
    mail = _build_mail(relay.query, text)
    recipients = [
        address.addr_spec
        for address in mail["To"].addresses
        if not only or address.addr_spec in only
    ]

    class Client(_LongDataTimeoutClient):
        def _get_socket(self, host: str, port: int, timeout: float) -> socket.socket:
            if proxy:
                sock = _connect_through_proxy(urlsplit(proxy), host, port, timeout)
            else:
                sock = socket.create_connection((host, port), timeout)
            sock.settimeout(REPLY_TIMEOUT_S)
            return tls.wrap_socket(sock, server_hostname=host) if relay.scheme == "smtps" else sock

    host = relay.hostname or ""
    port = relay.port or DEFAULT_PORTS[relay.scheme]
    try:
        with contextlib.closing(Client(host, port, "", timeout_s)) as client:
            # Greet the relay with our IP address: looking up the machine's name may hang, and
            # strict relays refuse an unqualified name.
            assert client.sock is not None
            own_ip = client.sock.getsockname()[0]
            client.local_hostname = f"[IPv6:{own_ip}]" if ":" in own_ip else f"[{own_ip}]"
            if relay.scheme == "smtp+starttls":
                client.starttls(context=tls)
            if relay.username:
                _log_in(client, unquote(relay.username), unquote(relay.password or ""))
            refused = client.send_message(mail, to_addrs=recipients)
            with contextlib.suppress(OSError):  # The mail has been accepted.
                client.quit()
            return {name: code for name, (code, _) in refused.items()}
    except smtplib.SMTPRecipientsRefused as error:
        raise MailError("the relay refuses all recipients; check `to`") from error
    except smtplib.SMTPNotSupportedError as error:
        raise MailError("the relay offers no STARTTLS, or no login") from error
    except smtplib.SMTPResponseException as error:
        refused_step = "login" if isinstance(error, smtplib.SMTPAuthenticationError) else "mail"
        raise MailError(
            f"the relay refuses the {refused_step} with code {error.smtp_code}",
            is_about_content=isinstance(error, smtplib.SMTPDataError) and error.smtp_code >= 500,
        ) from error


def _log_in(client: smtplib.SMTP, user: str, password: str) -> None:
    """Log in at the relay. Smtplib sends only ASCII, but PLAIN takes UTF-8 (RFC 4616)."""
    if user.isascii() and password.isascii():
        client.login(user, password)
        return
    client.ehlo_or_helo_if_needed()
    credentials = base64.b64encode(f"\0{user}\0{password}".encode()).decode()
    code, reply = client.docmd("AUTH", f"PLAIN {credentials}")
    if code != AUTHENTICATED:
        raise smtplib.SMTPAuthenticationError(code, reply)


def _build_mail(query: str, text: str) -> EmailMessage:
    # A "+" in a mail address must not be decoded as a space.
    addresses = parse_qs(query.replace("+", "%2B"))
    mail = EmailMessage()
    mail["From"], mail["To"] = addresses["from"][0], addresses["to"][0]
    # The mail library refuses a header with any line separator of Unicode.
    subject = " ".join(text.partition("\n")[0].splitlines())
    # "=?" would begin a MIME encoded word, which may hold a line break.
    mail["Subject"] = subject.replace("=?", "= ?")
    mail["Date"] = formatdate(usegmt=True)
    mail["Message-ID"] = make_msgid(domain=addresses["from"][0].partition("@")[2])
    mail["Auto-Submitted"] = "auto-generated"
    mail.set_content(text, cte="quoted-printable")
    return mail


def _connect_through_proxy(
    proxy: SplitResult, host: str, port: int, timeout_s: float
) -> socket.socket:
    """Connect through an HTTP proxy, with CONNECT.

    The response is read byte by byte: `http.client` would read ahead, and lose the relay's
    greeting.
    """
    target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    request = f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n"
    if proxy.username:
        login = unquote(f"{proxy.username}:{proxy.password or ''}").encode()
        request += f"Proxy-Authorization: Basic {base64.b64encode(login).decode()}\r\n"
    with socket.create_connection((proxy.hostname, proxy.port or 80), timeout_s) as sock:
        sock.sendall(f"{request}\r\n".encode())
        head = b""
        while not head.endswith(b"\r\n\r\n") and len(head) < HEAD_BYTES_MAX:
            if not (byte := sock.recv(1)):
                break
            head += byte
        status = re.match(rb"HTTP/1\.[01] (\d{3})", head)
        if status is None:
            raise MailError("the proxy sent no HTTP response")
        if status[1] != b"200":
            raise MailError(f"the proxy answered with status {int(status[1])}")
        return sock.dup()  # The `with` block closes the original.
