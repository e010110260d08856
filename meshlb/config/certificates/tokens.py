"""Finds out when JSON Web Tokens (RFC 7519) expire. Verifies nothing, and never shows a token."""

import base64
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from meshlb.config.certificates.dates import warning_period
from meshlb.config.certificates.trust import Expiry

READ_BYTES_MAX: Final = 16 << 10
"""How much of a file is searched for tokens; few servers accept a longer header field."""

TOKEN_OVERDUE_FRACTION: Final = 0.1
"""A regularly renewed token causes a warning once only this fraction of its lifetime is left.

Kubernetes renews its tokens when a fifth is left.
"""

# Finds the claims, a token's middle part. They are a JSON object, whose base64 begins with `ey` or
# `ew`.
_find_encoded_claims = re.compile(r"\.(e[wy][\w-]+)=*\.", re.ASCII).findall


def tokens_in_file(path: Path, *, is_renewed: bool) -> Iterator[Expiry]:
    """Yield the expiry of each token in a file; nothing unless it is a readable, regular file."""
    with suppress(OSError):
        if path.is_file():
            with path.open(encoding="latin-1") as file:
                yield from tokens_in(file.read(READ_BYTES_MAX), path, is_renewed=is_renewed)


def tokens_in(text: str, source: Path, *, is_renewed: bool = False) -> Iterator[Expiry]:
    """Yield the expiry of each token in `text` that has an `exp` claim.

    `source` is the file or variable that warnings name. `is_renewed` says whether the tokens are
    renewed regularly, so that the warning can come later.
    """
    for encoded in _find_encoded_claims(text):
        # The match may be any text that merely looks like a token, so skip what does not parse.
        with suppress(ValueError, TypeError, KeyError, OverflowError, OSError, RecursionError):
            # Tokens omit the padding of base64, and the decoder ignores excess padding.
            claims = json.loads(base64.urlsafe_b64decode(encoded + "=="))
            expires_at = datetime.fromtimestamp(claims["exp"], UTC)
            lifetime = timedelta(seconds=claims["exp"] - claims.get("iat", claims.get("nbf", 0)))
            warn_before = warning_period(
                lifetime, is_renewed=is_renewed, share=TOKEN_OVERDUE_FRACTION
            )
            yield Expiry(
                source, f"token in {source.name}", expires_at, warn_before, "get a new token"
            )
