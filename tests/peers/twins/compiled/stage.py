"""The files that drawn configurations name, and the TLS contexts of clients and backends."""

import base64
import hashlib
import ssl
from pathlib import Path

from tests.fakes.certificates import Authority, with_fast_curve
from tests.peers.twins.compiled.configurations import PREFIX, USERS_FILE
from tests.peers.twins.compiled.traffic import USERS


class Stage:
    """Both twins have their own folders within `folder`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir(exist_ok=True)
        authority = Authority(folder)
        self._files = authority.sign("shop.test", names=("shop.test", "api.shop.test"))
        (folder / "revoked.pem").write_bytes(authority.revoking())
        (folder / "site" / "api").mkdir(parents=True)
        (folder / "site" / "index.html").write_text("<p>a file</p>" * 200)
        (folder / "site" / "api" / "a b").write_text("another file")
        (folder / "page.html").write_text("<p>{status} {reason} {request_id}</p>")
        self.write_users(PREFIX)
        self.of_backends = self._context(ssl.PROTOCOL_TLS_SERVER, "h2", "http/1.1")
        self.of_clients = {
            name: with_fast_curve(self._context(ssl.PROTOCOL_TLS_CLIENT, name))
            for name in ("h2", "http/1.1")
        }

    def write_users(self, prefix: str) -> None:
        """Give a case its own users, because a node remembers passwords for each file."""
        users = (f"{name}:{{SHA}}{_sha1(password)}\n" for name, password in USERS.items())
        (self.folder / USERS_FILE.replace(PREFIX, prefix)).write_text("".join(users))

    def _context(self, side: int, *protocols: str) -> ssl.SSLContext:
        context = ssl.SSLContext(side)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.load_cert_chain(self._files.cert, self._files.key)
        context.set_alpn_protocols(protocols)
        return context


def _sha1(password: str) -> str:
    return base64.b64encode(hashlib.sha1(password.encode()).digest()).decode()
