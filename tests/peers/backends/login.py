"""A login service as oauth2-proxy is one: it says who has logged in, and lets anybody log in.

Run as `python -m tests.peers.backends.login --name NAME --port PORT`.
"""

import json
from http.cookies import SimpleCookie
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

from tests.fakes.servers import Quiet
from tests.peers.backends.arguments import parse_arguments


class LoginHandler(Quiet, BaseHTTPRequestHandler):
    """Answers by path; the cookie `login` has the name of the user.

    /oauth2/auth   202 with the user and the question itself in fields, and the cookie anew;
                   403 for eve; 401 for nobody
    /oauth2/start  logs ali in, and leads back to `rd`
    """

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        cookie = SimpleCookie(self.headers.get("Cookie", "")).get("login")
        user = "" if cookie is None else cookie.value
        if url.path == "/oauth2/start":
            (back,) = parse_qs(url.query)["rd"]
            self._answer(302, {"Location": back, "Set-Cookie": "login=ali; Path=/"})
        elif url.path != "/oauth2/auth":
            self._answer(200, {})
        elif user in ("", "eve"):
            self._answer(403 if user else 401, {})
        else:
            asked = {name.lower(): value for name, value in self.headers.items()}
            question = json.dumps({"line": self.requestline, **asked})
            told = {"X-Auth-Request-User": user, "X-Question": question}
            self._answer(202, {**told, "Set-Cookie": f"login={user}; Path=/; HttpOnly"})

    def _answer(self, status: int, fields: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in {**fields, "Content-Length": "0"}.items():
            self.send_header(name, value)
        self.end_headers()


if __name__ == "__main__":
    arguments = parse_arguments()
    ThreadingHTTPServer(("127.0.0.1", arguments.port), LoginHandler).serve_forever()
