"""Answers the HTTP-01 challenges by which certificate authorities validate a name (RFC 8555 8.3).

The node adds a route with this action for each name for which it is ordering a certificate.
"""

import re
from hashlib import sha256
from typing import Final

from meshlb.core.configuration.acme_schedule import ChallengeResponse
from meshlb.core.protocols.http.error_pages import TEXT
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.actions.action import Action
from meshlb.proxy.plans.facts import Fact, Piece
from meshlb.proxy.plans.steps import Count
from meshlb.proxy.route_parts.local_response import LocalResponse
from meshlb.records import dataclass

CHALLENGES_PATH: Final = b"/.well-known/acme-challenge"

_is_token = re.compile(rb"[A-Za-z0-9_-]{1,128}").fullmatch


@dataclass(frozen=True, slots=True, eq=False)
class AcmeChallenge(Action):
    """Answers the challenges listed in `responses`; other requests go to the next route."""

    responses: tuple[ChallengeResponse, ...]

    never_skips = False
    fallback_reason = Count.OWN_ANSWER
    """The C fast path leaves these requests to Python, and counts them under this reason."""

    def key_authorisation(self, request: RequestHead) -> bytes:
        """Return the key authorisation that answers an ACME challenge; empty: it is not ours.

        A key authorisation is `token.thumbprint`; its digest shows whether the token is ours. Other
        challenges are left to applications, which may also obtain certificates for the host.
        """
        token = acme_token_of(request)
        if token:
            for thumbprint, digest in self.responses:
                proof = b"%b.%b" % (token, thumbprint.encode())
                if sha256(proof).digest() == digest:
                    return proof
        return b""

    def skip_reason(self, request: RequestHead, *, secure: bool) -> str:
        # The reason is shown to operators: this route has no answers for that challenge.
        return "" if self.key_authorisation(request) else "answers"

    def skip_facts(self) -> list[Piece]:
        return [Piece(Fact.TARGET)]

    def answer(self, request: RequestHead) -> LocalResponse:
        proof = self.key_authorisation(request)
        return LocalResponse(200, page=(TEXT, proof)) if proof else LocalResponse(self.status)

    def explain(self) -> str:
        return "answers the challenge of a certificate authority"


def acme_token_of(request: RequestHead) -> bytes:
    """Return the token of an ACME challenge, or nothing if `request` is for something else."""
    token = request.target.removeprefix(CHALLENGES_PATH + b"/")
    return b"" if _is_token(token) is None else token
