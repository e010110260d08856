"""The table `[webhook]`: notifications, by HTTP or by mail, about findings.

A finding is a problem that `meshlb status` reports.
"""

from pathlib import Path
from typing import Annotated, Final

from pydantic import Field

from meshlb.config.schema.table import Table
from meshlb.config.values.kinds import ATTACHED_FILE, choice, duration, text

_HOST: Final = r"(?:[\w.-]{1,253}|\[[0-9A-Fa-f:.]+\])(?::[0-9]{1,5})?"
_HTTP_URL: Final = rf"https?://(?:[^\s/@]{{1,512}}@)?{_HOST}(?:[/?][!-~]{{0,2048}})?"

_MAILBOX: Final = r"[\w+'-][\w.+'-]{0,63}@[\w-]{1,63}(?:\.[\w-]{1,63}){0,8}"
_FROM: Final = f"from={_MAILBOX}"
_TO: Final = f"to={_MAILBOX}(?:,{_MAILBOX}){{0,31}}"
_MAIL_URL: Final = (
    rf"(?:smtp://|smtp(?:s|\+starttls)://(?:[^\s/@?#\[\]]{{1,512}}@)?){_HOST}"
    rf"/?\?(?:{_FROM}&{_TO}|{_TO}&{_FROM})"
)
"""The pattern of a URL for mail, such as `smtp://HOST?from=ADDRESS&to=ADDRESS`.

The recipients are required in the URL itself. So a configuration that is pushed to the cluster
cannot point `url_file` at another program's mail login and use it.
"""

RECEIVER_URL_PATTERN: Final = f"{_HTTP_URL}|{_MAIL_URL}"
# These URLs may contain credentials, so their kind is `text`, which logs and reports do not show.
SECRET_URL = text(_HTTP_URL, "a URL that begins with http:// or https://")
RECEIVER_URL = text(
    RECEIVER_URL_PATTERN,
    f"{SECRET_URL.allowed}, or `smtp://HOST?from=ADDRESS&to=ADDRESS`;"
    " a login for mail needs `smtps://` or `smtp+starttls://`",
)

FORMATS: Final = ("meshlb", "alertmanager", "discord", "google_chat", "slack", "teams")


class WebhookSettings(Table):
    """Posts or mails the start and the end of each finding, once for the whole cluster.

    See [notifications](monitoring/notifications.md).
    """

    url: Annotated[str, RECEIVER_URL] | None = None
    """The receiver. It is treated as a secret. Set either this or `url_file`.

    For mail, `smtp://` uses port 25 without encryption, `smtp+starttls://` port 587, and `smtps://`
    port 465. With encryption you can put `user:password@` before the host; write `@` in them as
    `%40`. A `proxy` must allow CONNECT to that port. If the relay refuses some recipients, the
    others get the mail.
    """

    url_file: Annotated[Path, ATTACHED_FILE] | None = None
    """A file with the URL of the receiver."""

    format: Annotated[str, choice(FORMATS)] = "meshlb"
    """The kind of JSON that the receiver takes. Leave it out for mail.

    `"meshlb"` has the keys `event` (`start`, `end`, `test` or `heartbeat`), `id` (of the finding),
    `message_id` (the same in each attempt), `text` (escaped for chats), `cluster`, `node` and
    `finding`. The last has `kind`, `severity`, `text`, `detail`, `about`, `causes`, `nodes` and
    `since`, as they were at the start.

    `"alertmanager"` takes a URL such as `http://HOST:9093/api/v2/alerts`. It sends the alert
    `MeshlbFinding` every 15 s, with the labels `cluster`, `kind`, `id` and `severity` (`page` or
    `ticket`). The alerts of a dead cluster expire, so add a `heartbeat`. `MeshlbHeartbeat` and
    `MeshlbTest` have the severity `none`.

    `"teams"` needs a workflow that posts webhook requests to a channel. The formats of hosted chats
    follow their documentation, so check that a test message appears.
    """

    authorization_file: Annotated[Path, ATTACHED_FILE] | None = None
    """A file with the value of the `Authorization` header, beginning with `Bearer` or `Basic`."""

    proxy: Annotated[str, SECRET_URL] | None = None
    """A parent proxy, such as `"http://user:password@proxy:3128"`. The environment is ignored."""

    ca_file: Annotated[Path, ATTACHED_FILE] | None = None
    """The CAs that the receiver's certificate is checked against, in place of the system's."""

    delay_s: Annotated[float, duration("1ms", "1h")] = Field(default=1.0, alias="delay")
    """How long a finding must last to be posted."""

    heartbeat_s: Annotated[float, duration("1s", "7d")] | None = Field(
        default=None,
        alias="heartbeat",
        json_schema_extra={"shown": 'none, or `"1m"` with `heartbeat_url`'},
    )
    """How often the cluster sends a [heartbeat](monitoring/notifications.md#a-heartbeat)."""

    heartbeat_url: Annotated[str, SECRET_URL] | None = None
    """A monitor that gets the heartbeat as a GET, in place of the receiver. It is a secret too.

    Its certificate may come from the system's CAs or from those in `ca_file`.
    """

    def mail_conflict(self, url: str) -> str:
        """Return why the other options do not fit a mail `url`; empty if they do, or for HTTP."""
        if not url.startswith("smtp"):
            return ""
        if self.format != "meshlb" or self.authorization_file:
            return "mail takes neither `format` nor `authorization_file`; remove them"
        if (self.proxy or "").startswith("https"):
            return "mail needs a `proxy` that begins with http://"
        return ""
