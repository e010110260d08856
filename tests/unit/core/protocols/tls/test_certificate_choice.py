"""The choice for offers that no real client makes; `test_tls_server_choice` has the others."""

from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.protocols.tls.certificate_choice import Candidate, ClientOffer, choose

ECDSA, RSA = (
    Candidate(key_type, frozenset({"shop.example"}), key_type, not_before=0, not_after=10)
    for key_type in ("secp256r1", "rsa")
)


def test_a_client_whose_offer_is_unknown_gets_rsa() -> None:
    assert choose([ECDSA, RSA], None, now=5) is RSA


def test_a_client_that_offers_nothing_gets_the_first_certificate() -> None:
    assert choose([ECDSA, RSA], ClientOffer(b"", b"", b"", b""), now=5) is ECDSA


@given(st.builds(ClientOffer))
def test_a_malformed_offer_gets_a_certificate_too(offer: ClientOffer) -> None:
    assert choose([ECDSA, RSA], offer, now=5) in (ECDSA, RSA)
