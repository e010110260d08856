"""The table `cors` of a route: which other sites may use it from a browser."""

from typing import Annotated, Final

from pydantic import Field

from meshlb.config.schema.table import Table
from meshlb.config.values.kinds import FLAG, HEADER_NAME, duration, public_text

ANY_ORIGIN: Final = "*"

# Each kind of value below is a regular expression, and its description for errors and the manual.
# `public_text` is for values that are not secret.
_ORIGIN: Final = public_text(
    r"\*\*?|null|[a-z][a-z0-9+.-]{0,31}://"
    r"(?:\*\*|(?:\*\*?\.)?[A-Za-z0-9_.-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\])(?::[0-9]{1,5})?",
    'a scheme and a host without a path, such as "https://shop.example", '
    '"https://*.shop.example" or "http://localhost:3000"; or "*"',
)
_METHOD: Final = public_text(r"\*|[A-Za-z][A-Za-z_-]{0,31}", 'a method, such as "PUT"; or "*"')
_HEADER: Final = public_text(HEADER_NAME, 'the name of a header; or "*"')


class CorsSettings(Table):
    """Cross-origin resource sharing: `cors = { origins = ["https://shop.example"] }`.

    The node answers each preflight from these origins with 204, before the route's limit and login,
    because browsers send it without credentials. A preflight is an `OPTIONS` request with
    `Access-Control-Request-Method`. It also matches a route's `method` by that header, if this
    table allows all that it asks for. All other responses to these origins, including errors, get
    the same headers in place of the backend's. Requests from other origins are served as if there
    were no such table, unless it is `exclusive`.
    """

    origins: tuple[Annotated[str, _ORIGIN], ...]
    """The sites whose pages may read the responses. `*.` matches one label, `**.` one or more,
    and `https://**` any host. `"*"` allows all sites, and clients that name none. Without it,
    responses get `Vary: Origin`. `"**"` allows each site by its name, so with `credentials` every
    site can act for your users."""

    methods: tuple[Annotated[str, _METHOD], ...] = ()
    """The methods that pages may use in addition to GET, HEAD and POST. `"*"` allows all."""

    headers: tuple[Annotated[str, _HEADER], ...] = ()
    """The headers that pages may send, such as `["Authorization", "Content-Type"]`.
    `"*"` allows all."""

    expose: tuple[Annotated[str, _HEADER], ...] = ()
    """The headers of responses that pages may read, in addition to those that browsers allow."""

    credentials: Annotated[bool, FLAG] = False
    """Let pages send cookies. Browsers ignore this if `origins` has `"*"`. With `false`, a
    backend can still allow cookies for these origins, unless `headers.remove_response` has
    `Access-Control-Allow-Credentials`."""

    exclusive: Annotated[bool, FLAG] = False
    """Let backends allow nothing more: the node also answers the preflights of other origins, and
    removes the backend's CORS headers from all responses."""

    max_age_s: Annotated[float, duration("0s", "365d")] | None = Field(
        default=None, alias="max_age", json_schema_extra={"shown": "the browser's, 5s"}
    )
    """How long browsers may remember the response to a preflight."""
