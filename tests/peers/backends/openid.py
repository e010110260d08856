"""A provider of OpenID Connect who knows one user, and logs him in without a question.

Run as `python -m tests.peers.backends.openid --name NAME --port PORT`. The secret of each client is
`SECRET`.
"""

import base64
import json
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlencode, urlsplit

from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.hashes import SHA256

from tests.fakes.servers import Quiet
from tests.peers.backends.arguments import parse_arguments

SECRET = "secret"
USER = "ali"
KEY = rsa.generate_private_key(65537, 2048)


def encoded(content: bytes) -> str:
    return base64.urlsafe_b64encode(content).rstrip(b"=").decode()


def public_key() -> dict[str, str]:
    """As a JSON Web Key."""
    numbers = KEY.public_key().public_numbers()
    n, e = (encoded(each.to_bytes(size)) for each, size in ((numbers.n, 256), (numbers.e, 3)))
    return {"kty": "RSA", "use": "sig", "alg": "RS256", "kid": "1", "n": n, "e": e}


def token(issuer: str, client: str, nonce: str) -> str:
    """A JSON Web Token by which a client knows the user."""
    now = int(time.time())
    claims = {"iss": issuer, "aud": client, "sub": USER, "iat": now, "exp": now + 600}
    parts = [{"alg": "RS256", "kid": "1"}, {**claims, "nonce": nonce}]
    text = ".".join(encoded(json.dumps(part).encode()) for part in parts)
    signature = KEY.sign(text.encode(), padding.PKCS1v15(), SHA256())
    return f"{text}.{encoded(signature)}"


class ProviderHandler(Quiet, BaseHTTPRequestHandler):
    """Answers by path; a code is the nonce of the request for it."""

    protocol_version = "HTTP/1.1"
    issuer = ""

    def do_GET(self) -> None:
        if self.path == "/metadata":
            places = {
                "authorization_endpoint": f"{self.issuer}/authorize",
                "token_endpoint": f"{self.issuer}/token",
                "jwks_uri": f"{self.issuer}/keys",
                "response_types_supported": ["code"],
                "id_token_signing_alg_values_supported": ["RS256"],
                "subject_types_supported": ["public"],
            }
            self._tell({"issuer": self.issuer, **places})
            return
        if self.path == "/keys":
            self._tell({"keys": [public_key()]})
            return
        asked = {name: values[0] for name, values in parse_qs(urlsplit(self.path).query).items()}
        answer = urlencode({"code": asked["nonce"], "state": asked["state"]})
        self._answer(302, {"Location": f"{asked['redirect_uri']}?{answer}"})

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        asked = {name: values[0] for name, values in parse_qs(body).items()}
        name, _, secret = (
            base64.b64decode(self.headers["Authorization"].split()[1]).decode().partition(":")
        )
        assert secret == SECRET
        found: dict[str, object] = {
            "access_token": "any",
            "token_type": "Bearer",
            "expires_in": 600,
        }
        found["id_token"] = token(self.issuer, name, asked["code"])
        self._tell(found)

    def _tell(self, found: dict[str, object]) -> None:
        self._answer(200, {"Content-Type": "application/json"}, json.dumps(found).encode())

    def _answer(self, status: int, fields: dict[str, str], body: bytes = b"") -> None:
        self.send_response(status)
        for name, value in {**fields, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    arguments = parse_arguments()
    ProviderHandler.issuer = f"http://127.0.0.1:{arguments.port}"
    ThreadingHTTPServer(("127.0.0.1", arguments.port), ProviderHandler).serve_forever()
