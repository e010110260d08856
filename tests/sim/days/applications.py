"""An application for each kind of sticky rule: its rule, and how its clients name their session."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.protocols.first_bytes import FoundKey, KeyedClient
from meshlb.core.protocols.http.request import RequestHead, RequestParser
from meshlb.core.protocols.tls.client_identity import ClientIdentity, TlsClient
from meshlb.model import StickyBy
from tests.fakes.tokens import token_with

COOKIE_NAME = "MESHLB"
SOAP_ELEMENT = "{urn:shop}Session"


@dataclass(frozen=True)
class Application:
    """The rule of a pool, and the messages of its sessions; `{id}` stands for a session's id."""

    by: StickyBy
    name: str = ""
    options: Mapping[str, object] = field(default_factory=dict)
    target: str = "/"
    header: str = ""
    is_http: bool = True
    keeps_cookies: bool = False
    response_header: str = ""
    """The header field in which the first response issues the id, if it does."""
    body_id: Callable[[KeyRule], str] | None = None
    """Returns the name under which the body of the first response issues the id, if it does."""

    @property
    def issues_ids(self) -> bool:
        """Whether the client gets its id from the backend, so that its first request has none."""
        return bool(self.response_header or self.body_id)

    def rule(self, ttl_s: float) -> KeyRule:
        return KeyRule(self.by, self.name, ttl_s, **self.options)  # type: ignore[arg-type]  # fields

    def request(self, session_id: str, cookie: bytes, *, is_tunnel: bool) -> RequestHead | None:
        """Return the request of a client; `session_id` is empty until the client has one."""
        if not self.is_http:
            return None
        lines = [f"GET {self.target if session_id else '/'} HTTP/1.1", "Host: shop"]
        if session_id and self.header:
            lines.append(self.header)
        if is_tunnel:
            lines += ["Connection: Upgrade", "Upgrade: websocket"]
        if "jwt_claim" in self.options:
            session_id = token_with(f'{{"sub": "{session_id}"}}'.encode())
        text = "\r\n".join(lines).format(id=session_id)
        if cookie:
            text += f"\r\nCookie: {COOKIE_NAME}={cookie.decode()}"
        request = RequestParser(drop_cookies=[COOKIE_NAME.encode()]).parse(
            f"{text}\r\n\r\n".encode()
        )
        if session_id and self.by is StickyBy.SOAP:
            request.soap_elements = {SOAP_ELEMENT: session_id.encode()}
        return request

    def response(self, rule: KeyRule, session_id: str) -> tuple[bytes, dict[str, bytes]]:
        """Return the header lines of the response that issues an id, and the ids in its body."""
        if self.body_id is not None:
            return b"", {self.body_id(rule): session_id.encode()}
        return f"{self.response_header.format(id=session_id)}\r\n".encode(), {}

    def client(self, rule: KeyRule, number: int) -> bytes:
        """Return the address of the client `number`, with the key that its connection carries."""
        client = TlsClient(f"10.9.{number // 256}.{number % 256}".encode())
        client.identity = ClientIdentity(fingerprint=b"%064x" % number)
        if (reader := rule.kind.read_first_bytes) is not None:
            return KeyedClient.of(client, FoundKey(reader, b"device-%d" % number))
        return client


_MCP = "Mcp-Session-Id: {id}"
_SET_COOKIE = "Set-Cookie: sid={id}; Path=/"

APPLICATIONS = {
    "cookie": Application(StickyBy.COOKIE, COOKIE_NAME, keeps_cookies=True),
    "mcp": Application(StickyBy.COOKIE, COOKIE_NAME, header=_MCP, response_header=_MCP),
    "mcp-by-header": Application(
        StickyBy.HEADER, "Mcp-Session-Id", header=_MCP, response_header=_MCP
    ),
    "socket.io": Application(
        StickyBy.COOKIE, COOKIE_NAME, target="/socket.io/?EIO=4&sid={id}", body_id=lambda _: "sid"
    ),
    "app-cookie": Application(
        StickyBy.APP_COOKIE, "sid", header="Cookie: sid={id}", response_header=_SET_COOKIE
    ),
    "path": Application(StickyBy.PATH, "sid", target="/cart;sid={id}", response_header=_SET_COOKIE),
    "soap": Application(StickyBy.SOAP, SOAP_ELEMENT, body_id=lambda rule: rule.name),
    "learn": Application(
        StickyBy.QUERY, "job", {"learn": "id"}, target="/?job={id}", body_id=lambda rule: rule.label
    ),
    "header": Application(StickyBy.HEADER, "X-User", header="X-User: {id}"),
    "no-failover": Application(
        StickyBy.HEADER, "X-User", {"fails_over": False}, header="X-User: {id}"
    ),
    "jwt": Application(
        StickyBy.HEADER, "Authorization", {"jwt_claim": "sub"}, header="Authorization: Bearer {id}"
    ),
    "query": Application(StickyBy.QUERY, "user", target="/?user={id}"),
    "room": Application(StickyBy.URL_PATH, "", {"is_shared": True}, target="/rooms/{id}"),
    "certificate": Application(StickyBy.CERTIFICATE, "(certificate)"),
    "source-ip": Application(StickyBy.SOURCE_IP, is_http=False),
    "mqtt": Application(StickyBy.MQTT, "(mqtt)", is_http=False),
    "rdp": Application(StickyBy.RDP, "(rdp)", is_http=False),
}
