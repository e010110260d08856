"""JSON Web Tokens, as a login service issues them."""

import base64
import hmac
import json
import os


def base64url(content: bytes) -> str:
    return base64.urlsafe_b64encode(content).rstrip(b"=").decode()


def token_with(payload: bytes) -> str:
    """Return a signed token with any bytes as its payload."""
    signed = base64url(b'{"alg":"HS256","typ":"JWT"}') + "." + base64url(payload)
    return f"{signed}.{base64url(hmac.digest(b'secret', signed.encode(), 'sha256'))}"


def new_token(**claims: object) -> str:
    """Return a token that differs from all earlier ones, with `claims` at its end."""
    return token_with(json.dumps({"jti": os.urandom(16).hex(), **claims}).encode())
