"""Sends one notification by webhook or mail. Errors never contain the URL, which is a secret.

Every call blocks, so it belongs in a thread. This module loads many others, so import it only where
it is needed.
"""

import re
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import requests

from meshlb import __version__
from meshlb.config.certificates.loading import trusting
from meshlb.config.loader import read_content
from meshlb.config.schema.webhook import RECEIVER_URL, RECEIVER_URL_PATTERN, WebhookSettings
from meshlb.core.monitoring.webhook_outbox import PostFailure
from meshlb.net.requests_trust import TrustingAdapter
from meshlb.text.http_dates import unix_time_of
from meshlb.text.saved_files import text_of
lazy from meshlb.net import mail_client

TIMEOUT_S: Final = 5.0
"""How long the receiver may take to accept the connection, and with HTTP to send anything."""

AUTHORIZATION_PATTERN: Final = r"(?:Bearer|Basic) [!-~]{1,8192}"
"""The pattern for the content of `authorization_file`. The scheme is required, so that a
configuration pushed to the cluster cannot make a node send some other file.
"""


def post(
    settings: WebhookSettings, body: object, text: str = "", only: tuple[str, ...] = ()
) -> PostFailure | None:
    """Post `body` as JSON, or mail `text`; return why that has failed, or None.

    Args:
        body: if None, nothing is sent, and only the files named in `settings` are checked.
        only: if not empty, the mail goes to these recipients only, and no webhook is called.
    """
    headers = {}
    try:
        if (settings.url is None) == (settings.url_file is None):
            return PostFailure("set either `webhook.url` or `webhook.url_file`")
        url = _url(settings)
        # Some options, such as `format`, cannot be combined with a mail URL.
        if conflict := settings.mail_conflict(url):
            return PostFailure(conflict)
        if file := settings.authorization_file:
            headers["Authorization"] = _read_line(
                file, AUTHORIZATION_PATTERN, "`Bearer …` or `Basic …`"
            )
        if settings.ca_file:
            trusting(settings.ca_file)  # This only checks that the file can be used.
    except ValueError as error:
        return PostFailure(str(error))

    if body is None:
        return None
    if url.startswith("smtp"):
        return _send_mail(settings, url, text, only)
    return None if only else _request(settings, "POST", url, headers, body)


def is_mail(settings: WebhookSettings) -> bool:
    """Return whether the receiver is a mail relay."""
    with suppress(ValueError):
        return _url(settings).startswith("smtp")
    return False


def _url(settings: WebhookSettings) -> str:
    file = settings.url_file
    return (
        _read_line(file, RECEIVER_URL_PATTERN, RECEIVER_URL.allowed) if file else str(settings.url)
    )


class _MonitorAdapter(TrustingAdapter):
    """Trusts the system's CAs in addition to those in the file.

    `ca_file` is for the receiver. The monitor may share that CA, or be a public service.
    """

    def _new_context(self) -> ssl.SSLContext:
        context = super()._new_context()
        if self._ca_file is not None:
            context.load_default_certs()
        return context


def ping(settings: WebhookSettings) -> PostFailure | None:
    """Request `heartbeat_url`, without the receiver's credentials; return any failure."""
    return _request(settings, "GET", str(settings.heartbeat_url), {}, None, _MonitorAdapter)


def _send_mail(
    settings: WebhookSettings, url: str, text: str, only: tuple[str, ...]
) -> PostFailure | None:
    try:
        tls = trusting(settings.ca_file)
        refused = mail_client.send(
            url, text, only, proxy=settings.proxy, tls=tls, timeout_s=TIMEOUT_S
        )
    except mail_client.MailError as error:
        return PostFailure(str(error), is_rejected=error.is_about_content)
    except (OSError, ValueError) as error:
        return _unreachable(settings, error)

    reason = f"the relay refuses {len(refused)} of the recipients; check `to`"
    # An SMTP reply of 4xx is a temporary refusal.
    deferred = tuple(name for name, code in refused.items() if code // 100 == 4)
    # `is_partial` keeps the mail from being sent again to those who have got it.
    return PostFailure(reason, is_partial=True, deferred=deferred) if refused else None


def _request(
    settings: WebhookSettings,
    method: str,
    url: str,
    headers: dict[str, str],
    body: Any,
    adapter_class: type[TrustingAdapter] = TrustingAdapter,
) -> PostFailure | None:
    """Make one request, without following redirects."""
    headers = headers | {"User-Agent": f"meshlb/{__version__}"}
    try:
        with requests.Session() as session:
            session.trust_env = False  # It would send passwords from ~/.netrc.
            session.proxies = {"all": settings.proxy} if settings.proxy else {}
            if any(target.startswith("https") for target in (url, settings.proxy or "")):
                adapter_class(settings.ca_file).mount(session)
            request = session.prepare_request(requests.Request(method, url, headers, json=body))
            # The session's own `send` would read the whole body of a redirect.
            with session.get_adapter(url).send(
                request, stream=True, timeout=TIMEOUT_S, proxies=session.proxies
            ) as response:
                status = response.status_code
    except (OSError, ValueError) as error:
        return _unreachable(settings, error)

    if status // 100 == 2:
        return None
    hint = "; check `webhook.format`" if body and status in (400, 422) else ""
    reason = f"the response has status {status}{hint}"
    is_content_rejected = status in (400, 413, 422)
    return PostFailure(reason, is_content_rejected, pause_s=_retry_after_s(response.headers))


def _retry_after_s(headers: Mapping[str, str]) -> float:
    """Return the pause that `Retry-After` asks for; 0 if it is missing or invalid.

    A date is compared with the receiver's own clock, if the response has a `Date`.
    """
    retry_after = headers.get("Retry-After", "")
    with suppress(ValueError):
        # Without an API version in its URL, Discord gives `Retry-After` in milliseconds. Its
        # `X-RateLimit-Reset-After` is in seconds, so take the smaller number.
        return max(
            0.0, min(float(retry_after), float(headers.get("X-RateLimit-Reset-After", retry_after)))
        )
    with suppress(ValueError, OverflowError):
        now = unix_time_of(headers["Date"]) if "Date" in headers else time.time()
        return max(0.0, unix_time_of(retry_after) - now)
    return 0.0


def _unreachable(settings: WebhookSettings, error: Exception) -> PostFailure:
    whom = "the receiver through the proxy" if settings.proxy else "the receiver"
    return PostFailure(f"cannot reach {whom}: {_describe_cause(error)}")


def _read_line(file: Path, pattern: str, expected: str) -> str:
    """Return the one line in `file`; raise a `ValueError` unless it matches `pattern`."""
    # Pushed settings have a `DraftPath`, which would read the draft of a later push or dry run.
    content = text_of(file, read_content(Path(str(file)))).strip()
    if re.fullmatch(pattern, content, re.ASCII) is None:
        raise ValueError(f"{file}: expected one line with {expected}")
    return content


def _describe_cause(error: BaseException) -> str:
    """Describe the root cause of `error`, without its message, which may contain the URL."""
    if refusal := re.search(r"Tunnel connection failed: (\d{3})", str(error)):
        return f"the proxy answered with status {refusal[1]}"
    # Behind a proxy, urllib3 does not chain a TLS error, but passes it as its own error's argument.
    while isinstance(
        inner := error.__cause__ or error.__context__ or next(iter(error.args), None), BaseException
    ):
        error = inner
    if isinstance(error, TimeoutError):
        return "timed out"
    return getattr(error, "strerror", None) or type(error).__name__
