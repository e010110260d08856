"""Verifies passwords against the hashes that `htpasswd`, `mkpasswd` and `openssl passwd` write.

It also refuses hashes that are too slow to check. The prefix of a hash names its algorithm:

- `$2y$` and the like: bcrypt, which is computed in C.
- `$apr1$` and `$1$`: Poul-Henning Kamp's MD5-crypt.
- `$5$` and `$6$`: Ulrich Drepper's SHA-crypt, version 0.6, with SHA-256 and SHA-512.
- `{SHA}` and `{SSHA}`: a single SHA-1, without and with a salt.

All but bcrypt exist for the sake of existing password files. MD5-crypt and SHA-crypt are Python
loops over a digest. Their steps may look arbitrary, but the algorithms prescribe them.
"""

import base64
import hashlib
import hmac
import re
from collections.abc import Callable, Generator, Iterator
from typing import Final

import bcrypt

BCRYPT_COST_MAX: Final = 14
"""The highest cost of bcrypt; a higher one is refused.

Each step doubles the time of a login; at 14 it is about a second.
"""

SHA_ROUNDS_MAX: Final = 100_000
"""The most rounds of SHA-crypt; a hash with more is refused.

This many rounds take a sixth of a second.
"""

SHA_ROUNDS_DEFAULT: Final = 5_000
"""The number of rounds if a hash does not name it."""

SHA_ROUNDS_MIN: Final = 1_000
"""The fewest rounds; a hash that names fewer gets this many."""

BCRYPT_BYTES_MAX: Final = 72
"""The most bytes of a password that bcrypt takes into account."""

PASSWORD_BYTES_MAX: Final = 512
"""The longest password for hashes other than bcrypt; a longer one never matches.

The time of a login grows with the length.
"""

MD5_ROUNDS: Final = 1_000

ROUNDS_PER_STEP: Final = 250
"""How many rounds `match_in_steps` computes at a time, which takes less than a millisecond."""

ALPHABET: Final = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"

_match_bcrypt = re.compile(rb"\$2[abxy]\$([0-9]{2})\$[./A-Za-z0-9]{53}").fullmatch
"""Matches a bcrypt hash; the group is its cost."""
_match_md5_crypt = re.compile(rb"(\$(?:apr1|1)\$)([!-#%-9;-~]{0,8})\$([./0-9A-Za-z]{22})").fullmatch
"""Matches an MD5-crypt hash; the groups are its prefix, salt and checksum."""
_match_sha_crypt = re.compile(
    rb"\$([56])\$(?:rounds=([0-9]{1,9})\$)?([!-#%-9;-~]{0,16})\$([./0-9A-Za-z]{43}|[./0-9A-Za-z]{86})"
).fullmatch
"""Matches a SHA-crypt hash; the groups are its variant (5 or 6), rounds, salt and checksum."""
_match_sha1 = re.compile(
    rb"\{S?SHA\}((?:[A-Za-z0-9+/]{4}){6}[A-Za-z0-9+/]{3}(?:=|[A-Za-z0-9+/]"
    rb"(?:[A-Za-z0-9+/]{4}){0,10}(?:[A-Za-z0-9+/]{2}(?:==|[A-Za-z0-9+/]=))?))"
).fullmatch
"""Matches a SHA-1 hash of at least 20 bytes, in which a salt may follow the digest."""

_MD5_ORDER: Final = ((0, 6, 12), (1, 7, 13), (2, 8, 14), (3, 9, 15), (4, 10, 5), (11,))
_SHA256_ORDER: Final = (
    *((0, 10, 20), (21, 1, 11), (12, 22, 2), (3, 13, 23), (24, 4, 14)),
    *((15, 25, 5), (6, 16, 26), (27, 7, 17), (18, 28, 8), (9, 19, 29), (31, 30)),
)
_SHA512_ORDER: Final = (
    *((0, 21, 42), (22, 43, 1), (44, 2, 23), (3, 24, 45), (25, 46, 4), (47, 5, 26), (6, 27, 48)),
    *((28, 49, 7), (50, 8, 29), (9, 30, 51), (31, 52, 10), (53, 11, 32), (12, 33, 54)),
    *((34, 55, 13), (56, 14, 35), (15, 36, 57), (37, 58, 16), (59, 17, 38), (18, 39, 60)),
    *((40, 61, 19), (62, 20, 41), (63,)),
)
"""Byte indexes of a digest, in groups that encode as four characters; most significant first."""


_UNSUPPORTED_MESSAGE: Final = (
    "expected NAME:HASH, as `htpasswd -B` writes it; plain text, DES and yescrypt are not supported"
)


def fault_of(hashed: bytes) -> str:
    """Return why `hashed` is not supported, as a message; empty if `matches` can check it."""
    if (match := _match_bcrypt(hashed)) is not None:
        if int(match[1]) > BCRYPT_COST_MAX:
            return f"a cost above {BCRYPT_COST_MAX} takes seconds for each login"
        return ""
    if (match := _match_sha_crypt(hashed)) is not None:
        if int(match[2] or 0) > SHA_ROUNDS_MAX:
            return f"more than {SHA_ROUNDS_MAX} rounds take too long; `htpasswd -B` is just as safe"
        # The checksum has 43 characters with SHA-256, and 86 with SHA-512.
        return "" if len(match[4]) == (43 if match[1] == b"5" else 86) else _UNSUPPORTED_MESSAGE
    return "" if _match_md5_crypt(hashed) or _match_sha1(hashed) else _UNSUPPORTED_MESSAGE


def matches(hashed: bytes, password: bytes) -> bool:
    """Return whether `hashed` is the hash of `password`; `hashed` must have passed `fault_of`.

    Raises:
        ValueError: no hash can exist for such a password.
    """
    return any(match_in_steps(hashed, password))


def is_bcrypt(hashed: bytes) -> bool:
    """Return whether `hashed` is bcrypt, which runs in one long step that releases the GIL."""
    return hashed.startswith(b"$2")


def match_in_steps(hashed: bytes, password: bytes) -> Iterator[bool | None]:
    """Check a password like `matches`, but in short steps, between which other work can run.

    Yield None after each step, and the result at the end.
    """
    if is_bcrypt(hashed):
        yield bcrypt.checkpw(password[:BCRYPT_BYTES_MAX], hashed)
    elif len(password) > PASSWORD_BYTES_MAX:
        yield False
    elif (match := _match_sha1(hashed)) is not None:
        stored = base64.b64decode(match[1])  # 20 bytes of digest, then the salt.
        yield hmac.compare_digest(hashlib.sha1(password + stored[20:]).digest(), stored[:20])
    elif (match := _match_md5_crypt(hashed)) is not None:
        checksum = yield from _md5_crypt(password, match[2], match[1])
        yield hmac.compare_digest(checksum, match[3])
    else:
        match = _match_sha_crypt(hashed)
        assert match is not None
        rounds = max(SHA_ROUNDS_MIN, int(match[2] or SHA_ROUNDS_DEFAULT))
        checksum = yield from _sha_crypt(password, match[3], rounds, *_SHA_VARIANTS[match[1]])
        yield hmac.compare_digest(checksum, match[4])


_SHA_VARIANTS: Final[
    dict[bytes, tuple[Callable[[bytes], hashlib._Hash], tuple[tuple[int, ...], ...]]]
] = {
    b"5": (hashlib.sha256, _SHA256_ORDER),
    b"6": (hashlib.sha512, _SHA512_ORDER),
}
"""The hash function and the output byte order of each variant of SHA-crypt."""


def _md5_crypt(password: bytes, salt: bytes, magic: bytes) -> Generator[None, None, bytes]:
    """Return the MD5-crypt checksum, yielding now and then; `magic` is the hash's prefix."""
    size = len(password)
    alternate_digest = hashlib.md5(password + salt + password, usedforsecurity=False).digest()
    initial_input = password + magic + salt + _repeat_to_size(alternate_digest, size)
    while size:
        initial_input += b"\0" if size & 1 else password[:1]
        size >>= 1
    digest = hashlib.md5(initial_input, usedforsecurity=False).digest()
    for n in range(MD5_ROUNDS):
        digest = hashlib.md5(
            _round_input(n, digest, password, salt), usedforsecurity=False
        ).digest()
        if not n % ROUNDS_PER_STEP:
            yield
    return _encode_checksum(digest, _MD5_ORDER)


def _sha_crypt(
    password: bytes,
    salt: bytes,
    rounds: int,
    hash_function: Callable[[bytes], hashlib._Hash],
    byte_order: tuple[tuple[int, ...], ...],
) -> Generator[None, None, bytes]:
    """Return the SHA-crypt checksum, yielding every `ROUNDS_PER_STEP` rounds."""
    size = len(password)
    alternate_digest = hash_function(password + salt + password).digest()
    initial_input = password + salt + _repeat_to_size(alternate_digest, size)
    while size:
        initial_input += alternate_digest if size & 1 else password
        size >>= 1
    digest = hash_function(initial_input).digest()
    password = _repeat_to_size(hash_function(password * len(password)).digest(), len(password))
    salt = _repeat_to_size(hash_function(salt * (16 + digest[0])).digest(), len(salt))
    for n in range(rounds):
        digest = hash_function(_round_input(n, digest, password, salt)).digest()
        if not n % ROUNDS_PER_STEP:
            yield
    return _encode_checksum(digest, byte_order)


def _round_input(n: int, digest: bytes, password: bytes, salt: bytes) -> bytes:
    """Return the input of the digest in round `n`."""
    between = (salt if n % 3 else b"") + (password if n % 7 else b"")
    return password + between + digest if n & 1 else digest + between + password


def _repeat_to_size(digest: bytes, size: int) -> bytes:
    """Repeat `digest` until it has exactly `size` bytes."""
    return (digest * (size // len(digest) + 1))[:size]


def _encode_checksum(digest: bytes, byte_order: tuple[tuple[int, ...], ...]) -> bytes:
    """Encode `digest` in the base64 variant of crypt, taking its bytes in `byte_order`."""
    encoded = bytearray()
    for indexes in byte_order:
        number = int.from_bytes(bytes([digest[index] for index in indexes]))
        for _ in range(len(indexes) + 1):
            encoded.append(ALPHABET[number & 63])
            number >>= 6
    return bytes(encoded)
