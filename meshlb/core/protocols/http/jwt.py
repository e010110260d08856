"""Reads one claim of a JSON Web Token, for sticky rules with the option `jwt_claim`.

A signed token has the form `HEADER.PAYLOAD.SIGNATURE`, and its payload is a JSON object in
base64url. For `Bearer e30.eyJzdWIiOiJhbm4ifQ.c2ln`, the claim `sub` is `ann`.

The signature is not checked, so anybody can send a token with any claim. The result may choose a
backend, but must never stand for a client's identity or rights.

Spec: RFC 7519; RFC 7515, 7.1.
"""

import binascii
import json
from typing import Final
from urllib.parse import unquote_to_bytes

_FROM_URL_SAFE: Final = bytes.maketrans(b"-_", b"+/")

# An integer stays text: its digits are the key, and Python refuses to convert very long ones.
_parse_json: Final = json.JSONDecoder(parse_int=str).decode


def claim_of(text: bytes, name: str) -> bytes:
    """Return the top-level claim `name` of the token in `text`; empty if there is none.

    Only a string or an integer counts. `text` is the value of a header or a query parameter, so it
    may begin with a scheme such as `Bearer`, and may be percent-encoded.
    """
    parts = (unquote_to_bytes(text) if b"%" in text else text).split(b".", 3)
    if len(parts) != 3:  # An opaque token has fewer parts, and an encrypted one has five.
        return b""
    # RFC 7515 forbids padding, but some issuers send it.
    payload = parts[1].rstrip(b"=").translate(_FROM_URL_SAFE)
    try:
        content = binascii.a2b_base64(payload + b"=" * (-len(payload) % 4), strict_mode=True)
        claims = _parse_json(content.decode())
        claim = claims.get(name) if isinstance(claims, dict) else None
        return claim.encode() if isinstance(claim, str) else b""
    except ValueError, RecursionError:  # The latter is for thousands of nested arrays.
        return b""
