"""Chooses the certificate for a client, among all that a listener has for its server name.

Suppose a name has an ECDSA and an RSA certificate: a client that offers only RSA signatures has to
get the latter (RFC 8446 4.2.3, RFC 8422 5.1). A valid certificate is preferred to an expired one.
"""

import math
import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from meshlb.core.protocols.tls.names_and_tickets import ServerNames
from meshlb.records import dataclass


class KeyType(NamedTuple):
    """What a client has to offer in order to verify a certificate with this type of key.

    The numbers are those of IANA's TLS registries.

    Attributes:
        schemes_1_3, schemes_1_2: the signature schemes for TLS 1.3 and 1.2; any one suffices.
        ciphers_1_2: the cipher suites for TLS 1.2; any one suffices.
        curve: the named group of an ECDSA key, which matters for TLS 1.2; otherwise None.
    """

    schemes_1_3: frozenset[int]
    schemes_1_2: frozenset[int]
    ciphers_1_2: frozenset[int]
    curve: int | None = None


# The ECDHE cipher suites with AES-128-GCM, AES-256-GCM and ChaCha20-Poly1305.
_RSA_CIPHERS: Final = frozenset({0xC02F, 0xC030, 0xCCA8})
_ECDSA_CIPHERS: Final = frozenset({0xC02B, 0xC02C, 0xCCA9})
# The signature schemes with SHA-256, SHA-384 and SHA-512.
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
    """The parts of a ClientHello that decide which certificates the client can verify.

    `ciphers` are its cipher suites. `versions`, `schemes` and `curves` are the raw extensions
    supported_versions, signature_algorithms and supported_groups, or empty if they were not sent.
    """

    ciphers: bytes
    versions: bytes
    schemes: bytes
    curves: bytes
    allowed_ciphers: frozenset[int] = _RSA_CIPHERS | _ECDSA_CIPHERS
    """The ciphers of TLS 1.2 that this machine allows; other offers are ignored."""

    def rank(self, key_type: str) -> float:
        """Return the client's preference for a key type: lower is better, infinite is unusable."""
        required = KEY_TYPES.get(key_type)
        if required is None:
            return math.inf

        # The slices skip the length at the start of each extension.
        schemes = required.schemes_1_3
        if _TLS_1_3 not in _unpack_uint16s(self.versions[1:]):
            # In TLS 1.2, the key also has to suit the client's curves and cipher suites.
            schemes = required.schemes_1_2
            lacks_curve = self.curves and required.curve not in (
                None,
                *_unpack_uint16s(self.curves[2:]),
            )
            if lacks_curve or (required.ciphers_1_2 & self.allowed_ciphers).isdisjoint(
                _unpack_uint16s(self.ciphers)
            ):
                return math.inf
        offered = enumerate(_unpack_uint16s(self.schemes[2:]))
        return next((index for index, scheme in offered if scheme in schemes), math.inf)


def _unpack_uint16s(packed: bytes) -> tuple[int, ...]:
    return struct.unpack_from(f"!{len(packed) // 2}H", packed)


@dataclass(frozen=True, slots=True)
class Candidate[T]:
    """A certificate of a listener."""

    context: T
    """The TLS context that presents the certificate."""
    names: frozenset[str]
    """The server names and patterns that it is for, in lower case."""
    key_type: str
    """A key of `KEY_TYPES`, or the name of a type that is not supported."""
    not_before: float
    not_after: float
    """The end of the validity period. Like its start, it is in Unix seconds."""
    is_last_resort: bool = False
    """Whether most clients refuse the certificate even within its validity period, for example
    because it has no alternative names, or is the one that meshlb has signed itself.
    """


def by_name[T](candidates: Sequence[Candidate[T]]) -> ServerNames[Sequence[Candidate[T]]]:
    """Index `candidates` by server name; exact matches come before wildcard certificates."""
    return ServerNames(_group_by_name(candidates))


def has_choice_of_keys[T](candidates: Sequence[Candidate[T]]) -> bool:
    """Return whether any name has several key types, so that the ClientHello affects `choose`."""
    groups = _group_by_name(candidates).values()
    return any(candidate.key_type != group[0].key_type for group in groups for candidate in group)


def _group_by_name[T](candidates: Sequence[Candidate[T]]) -> dict[str, list[Candidate[T]]]:
    listed_for: dict[str, list[Candidate[T]]] = {}
    for candidate in candidates:
        for name in candidate.names or ("",):
            listed_for.setdefault(name, []).append(candidate)
    # A plain name is also served by the certificates for the wildcard that covers it.
    return {
        name: certificates
        if name.startswith("*.")
        else certificates + listed_for.get(f"*.{name.partition('.')[2]}", [])
        for name, certificates in listed_for.items()
    }


def choose[T](
    candidates: Sequence[Candidate[T]], offer: ClientOffer | None, now: float
) -> Candidate[T]:
    """Return the first of `candidates` that the client can verify and that is valid `now`.

    Among those with the same names, the client's preference decides. If none is valid, the client
    gets one all the same, so that it can tell its user what is wrong.

    Args:
        offer: the client's ClientHello, or None if it is unknown. Then RSA is preferred, which all
            clients can verify.
    """
    if len(candidates) == 1:
        return candidates[0]
    ranks = {
        # Without an offer, RSA has the rank 0, and all other types 1.
        key_type: float(key_type != "rsa") if offer is None else offer.rank(key_type)
        for key_type in {candidate.key_type for candidate in candidates}
    }
    usable = [
        candidate for candidate in candidates if ranks[candidate.key_type] < math.inf
    ] or candidates
    valid = [
        candidate
        for candidate in usable
        if candidate.not_before <= now <= candidate.not_after and not candidate.is_last_resort
    ]
    best = valid or usable
    same_names = (candidate for candidate in best if candidate.names == best[0].names)
    return min(same_names, key=lambda candidate: ranks[candidate.key_type])
