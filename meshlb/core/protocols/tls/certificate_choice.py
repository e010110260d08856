"""Chooses the certificate for a client, among all that a listener has for its server name.

Suppose a name has an ECDSA and an RSA certificate: a client that offers only RSA signatures has to
get the latter (RFC 8446 4.2.3, RFC 8422 5.1). A valid certificate is preferred to an expired one.
"""

import math
import struct
from collections.abc import Sequence
from typing import Final, Generic, NamedTuple, TypeVar

from meshlb.core.protocols.tls.names_and_tickets import ServerNames
from meshlb.records import dataclass

T = TypeVar("T")


class KeyType(NamedTuple):
    """What a client has to offer for a certificate with such a key, in the numbers of IANA."""

    schemes_1_3: frozenset[int]
    schemes_1_2: frozenset[int]
    ciphers_1_2: frozenset[int]
    curve: int | None = None


_RSA_CIPHERS: Final = frozenset({0xC02F, 0xC030, 0xCCA8})
_ECDSA_CIPHERS: Final = frozenset({0xC02B, 0xC02C, 0xCCA9})
_PSS: Final = frozenset({0x0804, 0x0805, 0x0806})
_ECDSA: Final = frozenset({0x0403, 0x0503, 0x0603})

KEY_TYPES: Final = {
    "rsa": KeyType(_PSS, _PSS | {0x0401, 0x0501, 0x0601}, _RSA_CIPHERS),
    "secp256r1": KeyType(frozenset({0x0403}), _ECDSA, _ECDSA_CIPHERS, curve=23),
    "secp384r1": KeyType(frozenset({0x0503}), _ECDSA, _ECDSA_CIPHERS, curve=24),
    "secp521r1": KeyType(frozenset({0x0603}), _ECDSA, _ECDSA_CIPHERS, curve=25),
    "ed25519": KeyType(frozenset({0x0807}), frozenset({0x0807}), _ECDSA_CIPHERS),
    "ed448": KeyType(frozenset({0x0808}), frozenset({0x0808}), _ECDSA_CIPHERS),
}
"""The keys that clients can verify. A certificate with another key is the last choice."""

_TLS_1_3: Final = 0x0304


class ClientOffer(NamedTuple):
    """The parts of a ClientHello that matter here, as they were sent; empty if they were not."""

    ciphers: bytes
    versions: bytes
    schemes: bytes
    curves: bytes
    allowed: frozenset[int] = _RSA_CIPHERS | _ECDSA_CIPHERS
    """The ciphers of TLS 1.2 that this machine allows; other offers are ignored."""

    def rank(self, key_type: str) -> float:
        """Return the place of a key in the client's order of preference; infinite if unusable."""
        needs = KEY_TYPES.get(key_type)
        if needs is None:
            return math.inf
        schemes = needs.schemes_1_3
        if _TLS_1_3 not in _numbers(self.versions[1:]):
            schemes = needs.schemes_1_2
            lacks_curve = self.curves and needs.curve not in (None, *_numbers(self.curves[2:]))
            if lacks_curve or (needs.ciphers_1_2 & self.allowed).isdisjoint(_numbers(self.ciphers)):
                return math.inf
        offered = enumerate(_numbers(self.schemes[2:]))
        return next((place for place, scheme in offered if scheme in schemes), math.inf)


def _numbers(packed: bytes) -> tuple[int, ...]:
    return struct.unpack_from(f"!{len(packed) // 2}H", packed)


@dataclass(frozen=True, slots=True)
class Candidate(Generic[T]):
    """A certificate of a listener."""

    context: T
    """The TLS context that presents the certificate."""
    names: frozenset[str]
    """The server names and patterns that it is for, in lower case."""
    key_type: str
    """A name in `KEY_TYPES`, or any other."""
    begins: float
    ends: float
    """Its validity period, in seconds since 1970."""
    is_last_resort: bool = False
    """Whether most clients refuse it at any time."""


def by_name(candidates: Sequence[Candidate[T]]) -> ServerNames[Sequence[Candidate[T]]]:
    """Index `candidates`: a name has those with that very name first, then the wildcards."""
    return ServerNames(_for_each_name(candidates))


def has_choice_of_keys(candidates: Sequence[Candidate[T]]) -> bool:
    """Return whether a client's offer can make a difference to `choose`."""
    groups = _for_each_name(candidates).values()
    return any(each.key_type != group[0].key_type for group in groups for each in group)


def _for_each_name(candidates: Sequence[Candidate[T]]) -> dict[str, list[Candidate[T]]]:
    own: dict[str, list[Candidate[T]]] = {}
    for candidate in candidates:
        for name in candidate.names or ("",):
            own.setdefault(name, []).append(candidate)
    return {
        name: found if name.startswith("*.") else found + own.get(f"*.{name.partition('.')[2]}", [])
        for name, found in own.items()
    }


def choose(
    candidates: Sequence[Candidate[T]], offer: ClientOffer | None, now: float
) -> Candidate[T]:
    """Return the first of `candidates` that the client can verify and that is valid `now`.

    Among those with the same names the client's preference decides. If none is valid, the client
    gets one all the same, so that it can tell its user why.

    Args:
        offer: None if it is unknown; then RSA is preferred, which all clients can verify.
    """
    if len(candidates) == 1:
        return candidates[0]
    ranks = {
        key_type: float(key_type != "rsa") if offer is None else offer.rank(key_type)
        for key_type in {each.key_type for each in candidates}
    }
    usable = [each for each in candidates if ranks[each.key_type] < math.inf] or candidates
    valid = [each for each in usable if each.begins <= now <= each.ends and not each.is_last_resort]
    best = valid or usable
    same_names = (each for each in best if each.names == best[0].names)
    return min(same_names, key=lambda each: ranks[each.key_type])
