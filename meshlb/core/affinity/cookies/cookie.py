"""The load-balancer cookie: an encrypted copy of a session's pin, which the client keeps.

The cookie's value is sealed (encrypted and authenticated) with AES-256-GCM, so that a client can
neither read nor forge it. It is bound to the pool and the cookie's name, so that it opens only
there and in pools that share their sessions (`KeyRule.related_pools`). What a node does with an
opened cookie is up to `meshlb.core.affinity.backend_chooser`.

Browsers keep one cookie per name and host, whatever the port. So if another pool of the host may
use the same name, the cookie gets a suffix:

* `NAME+POOL` if another pool has `NAME`;
* `NAME+POOL+http` without TLS, where a browser neither sends nor replaces the `NAME` that it
  received over TLS (RFC 6265bis 5.7, step 16).

With `CookieOptions.shares_name`, a new session gets both `NAME` and the name with a suffix, so that
it survives if somebody else replaces `NAME`.

The cookie is set again when the pin has moved, after a quarter of the `ttl`, and if an older secret
encrypted it. Without `same_site`, it is also set with each redirect that sets an application's
cookie, because a login at another site may begin there.

A value is base64url, without padding, of

    key id      1 byte   identifies the secret that sealed it
    nonce      12 bytes  random
    sealed     16 bytes  session key
                4        epoch            big-endian
                4        made at          seconds since 1970, by the cluster's clock
                4        refreshed at
               1 to 63   name of the backend, UTF-8
    tag        16 bytes

A secret should be rotated before it has sealed 2**32 cookies (random nonces, NIST SP 800-38D).
"""

import binascii
import hashlib
import math
import struct
from binascii import b2a_base64
from collections.abc import Sequence
from functools import lru_cache
from typing import ClassVar, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from meshlb.bounded import BriefCache
from meshlb.core.affinity.keys.session_key import COOKIE_REFRESH_FRACTION, KeyRule
from meshlb.core.protocols.http.request import SUFFIX_SEPARATOR, without_secure_prefix
from meshlb.model import BackendName, PoolName, SessionKey
from meshlb.records import dataclass

COOKIE_BYTES_MAX: Final = 256
"""The longest cookie value that is opened; a longer one is ignored."""

CACHED_COOKIES_MAX: Final = 16_384
"""The most decrypted values that are cached; beyond that, the cache is emptied."""

CACHED_TEMPLATES_MAX: Final = 256
"""The most Set-Cookie templates that are cached; a rule has only a few."""

_VALUE_PLACEHOLDER = b"\0"
"""The placeholder for the value in a template; it cannot occur in a name."""

_FIXED_FIELDS = struct.Struct(">16sLLL")
"""The fixed-size part of the plaintext: session key, epoch, made at, and refreshed at."""
_UINT32_MAX = 2**32 - 1
_URL_SAFE = bytes.maketrans(b"+/", b"-_")
_FROM_URL_SAFE = bytes.maketrans(b"-_", b"+/")
_AES_KEY_BYTES = 32
_KEY_PURPOSE = b"meshlb-cookie"

COOKIE_KEY_BYTES: Final = _AES_KEY_BYTES + 1
"""The size of the result of `cookie_key_of`."""

_REPLACED_SECRET = struct.Struct(f">{COOKIE_KEY_BYTES}sQ")
"""The result of `replaced_secret`: a cookie key with its id, and the time of its retirement."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LbCookie:
    """The content of a load-balancer cookie. Sealing it rounds the times down to whole seconds."""

    key: SessionKey
    backend: BackendName
    epoch: int
    """The epoch of the pin (how often the key has been pinned again) when the cookie was sealed."""
    made_at: float
    """When the session started, in table time (the clock of this node's stick table)."""
    refreshed_at: float
    """When the cookie was sealed, in table time."""
    sealed_by_older_key: bool = False
    """Whether the cookie has to be sealed again, because its secret is being replaced."""
    sealed_by_retired_key: bool = False
    """Whether the cluster has only the cookie key of its secret, which may have been stolen."""
    is_of_related_pool: bool = False
    """Whether it was sealed for another pool, which shares its sessions with this one."""


@dataclass(frozen=True, slots=True)
class _SealingKey:
    """The cipher that is derived from one secret of the cluster."""

    key_id: bytes
    cipher: AESGCM
    is_older: bool
    """Whether the secret only opens cookies, because another one seals them."""
    until_s: float
    """The latest date that its cookies can have: when the secret was retired, or infinity."""


@dataclass(slots=True)
class CookieClock:
    """The cluster's clock, which dates cookies, so that no node's wall clock changes their age."""

    ahead_s: float = 0.0
    """How far the cluster's clock is ahead of this node's table time."""


class CookieSealer:
    """Seals and opens the load-balancer cookies of one pool."""

    NONCE_BYTES: ClassVar[int] = 12

    def __init__(
        self,
        secrets: Sequence[bytes],
        *,
        pool: PoolName,
        name: str,
        clock: CookieClock | None = None,
        related: Sequence[tuple[PoolName, str]] = (),
    ) -> None:
        """Create a sealer.

        Args:
            secrets: at least one secret of 16 to 64 bytes. The first one seals cookies, and all of
                them open cookies. Those after the first may also come from `replaced_secret`.
            pool: the pool to which the cookies are bound.
            name: the name of the cookie.
            clock: shared by all sealers of a process; call `clear_caches` when it has changed.
            related: the other pools whose cookies are opened too, each with its cookie's name.
        """
        self._clock = clock or CookieClock()
        self._associated_data = _associated_data_for(pool, name)
        self._owners = ((pool, name), *(owner for owner in related if owner != (pool, name)))
        """The (pool, cookie name) pairs whose cookies are accepted; this pool's comes first."""
        self._opened: BriefCache[bytes, LbCookie] = BriefCache()
        self._foreign_values: BriefCache[bytes, None] = BriefCache()
        """The values that have the id of one of our keys, but do not open for this pool."""
        self.use_secrets(secrets)

    def use_secrets(self, secrets: Sequence[bytes]) -> None:
        """Replace the secrets: the first one seals cookies from now on, and only these open any."""
        self._keys = tuple(
            _derive_key(secret, is_older=position > 0) for position, secret in enumerate(secrets)
        )
        self.clear_caches()

    def clear_caches(self) -> None:
        """Empty the caches of decrypted cookies."""
        self._opened.forget()
        self._foreign_values.forget()

    def seal(self, cookie: LbCookie, nonce: bytes) -> bytes:
        """Return the cookie value that carries the content `cookie`.

        Args:
            cookie: the content to seal; its flags only describe an opened cookie.
            nonce: `NONCE_BYTES` random bytes that were never used before.
        """
        assert len(nonce) == self.NONCE_BYTES
        # The numbers are clamped to their unsigned 32-bit fields.
        plaintext = _FIXED_FIELDS.pack(
            cookie.key,
            min(cookie.epoch, _UINT32_MAX),
            min(max(int(cookie.made_at + self._clock.ahead_s), 0), _UINT32_MAX),
            min(max(int(cookie.refreshed_at + self._clock.ahead_s), 0), _UINT32_MAX),
        )
        return self._seal(plaintext + cookie.backend.encode(), nonce)

    def seal_new_session(
        self, key: SessionKey, backend: BackendName, now: float, nonce: bytes
    ) -> bytes:
        """Do as `seal` for a session that begins `now`, without the cost of an `LbCookie`."""
        now += self._clock.ahead_s
        # Clamp the time to its unsigned 32-bit field. The 0 below is the epoch.
        sealed_at = int(now) if 0 <= now <= _UINT32_MAX else _UINT32_MAX if now > 0 else 0
        return self._seal(
            _FIXED_FIELDS.pack(key, 0, sealed_at, sealed_at) + backend.encode(), nonce
        )

    def _seal(self, plaintext: bytes, nonce: bytes) -> bytes:
        key = self._keys[0]
        sealed = key.cipher.encrypt(nonce, plaintext, self._associated_data)
        return b2a_base64(key.key_id + nonce + sealed).translate(_URL_SAFE, b"=\n")

    def open(self, value: bytes) -> LbCookie | None:
        """Return the cookie in `value`, or None.

        None means that this cluster did not seal the value for this pool and name, nor for a
        related one. Opening the same value again costs only a look-up.
        """
        cookie = self._opened.get(value)
        if cookie is None and value not in self._foreign_values:
            cookie = self._open(value)
            if cookie is not None:
                self._opened.keep(value, cookie, CACHED_COOKIES_MAX)
        return cookie

    def is_of_another_pool(self, value: bytes) -> bool:
        """Return whether a secret of this cluster sealed `value`, but for another pool or name."""
        return self.open(value) is None and value in self._foreign_values

    def _open(self, value: bytes) -> LbCookie | None:
        if len(value) > COOKIE_BYTES_MAX:
            return None
        unquoted = value.strip(b'"')  # clients that follow RFC 2109 put it in quotes
        try:
            padded = unquoted.translate(_FROM_URL_SAFE) + b"=" * (-len(unquoted) % 4)
            raw = binascii.a2b_base64(padded, strict_mode=True)
        except ValueError:
            return None
        nonce, sealed = raw[1 : 1 + self.NONCE_BYTES], raw[1 + self.NONCE_BYTES :]
        if len(nonce) < self.NONCE_BYTES:
            return None

        for key in self._keys:
            # Only keys with the value's key id are tried, for each accepted pool.
            for owner_index, owner in enumerate(self._owners if key.key_id == raw[:1] else ()):
                try:
                    plaintext = key.cipher.decrypt(nonce, sealed, _associated_data_for(*owner))
                except InvalidTag:
                    self._foreign_values.keep(value, None, CACHED_COOKIES_MAX)
                    continue
                # An earlier attempt may have failed, and so marked the value as foreign.
                self._foreign_values.pop(value, None)
                return _parse_plaintext(
                    plaintext, self._clock.ahead_s, key, is_related=owner_index > 0
                )
        return None


def set_cookie_lines(
    rule: KeyRule,
    value: bytes,
    *,
    pool: PoolName,
    secure: bool,
    is_name_taken: bool,
    clients_may_use_tls: bool,
) -> bytes:
    """Return the Set-Cookie lines, each with its CRLF.

    Args:
        secure: whether the client connected by TLS.
        is_name_taken: whether another pool has the cookie's name, so that it needs a suffix.
        clients_may_use_tls: whether the client may also have visited this host by TLS.
    """
    return value.join(set_cookie_template(rule, pool, secure, is_name_taken, clients_may_use_tls))


@lru_cache(CACHED_TEMPLATES_MAX)
def set_cookie_template(
    rule: KeyRule, pool: PoolName, secure: bool, is_name_taken: bool, clients_may_use_tls: bool
) -> list[bytes]:
    """Return the pieces of the Set-Cookie lines, which are to be joined by the cookie's value.

    They are the same for all clients. `set_cookie_lines` describes the arguments.
    """
    name = rule.name.encode()
    if rule.cookie.is_in_header:
        # A shared cache would give the field, and so the session, to all of its users.
        return [name + b": ", b"\r\nCache-Control: private\r\n"]

    unprefixed_name = without_secure_prefix(name)  # Without a prefix such as `__Host-`.
    # Browsers reject a cookie with `SameSite=None` or with such a prefix unless it is `Secure`.
    needs_tls = rule.cookie.same_site == "none" or unprefixed_name != name
    pool_suffix = SUFFIX_SEPARATOR + pool.encode()
    lines = b""
    secure = secure or rule.cookie.secure
    needs_suffix = is_name_taken or rule.cookie.shares_name

    if not is_name_taken:  # NAME
        lines = _template_line(rule, name, secure=secure or needs_tls)
    if secure and needs_suffix:  # NAME+POOL
        lines += _template_line(rule, name + pool_suffix, secure=True)
    if not secure and (needs_suffix or needs_tls or clients_may_use_tls):  # NAME+POOL+http
        lines += _template_line(
            rule, unprefixed_name + pool_suffix + SUFFIX_SEPARATOR + b"http", secure=False
        )
    return lines.split(_VALUE_PLACEHOLDER)


def drop_conflicting_line(own_lines: bytes, backend_lines: bytes) -> bytes:
    """Return our Set-Cookie lines, without one that would overwrite a cookie of the backend.

    If there are two `own_lines`, and `backend_lines` set the name of the first, that first line is
    dropped. The second line, whose name has a suffix, still carries the session.
    """
    first_line, _, other_lines = own_lines.partition(b"\r\n")
    if (
        other_lines
        and b"=" in first_line
        and (name := first_line[len(b"Set-Cookie: ") : first_line.find(b"=") + 1]) in backend_lines
    ):
        fields = (line.partition(b":") for line in backend_lines.split(b"\r\n"))
        if any(k.lower() == b"set-cookie" and v.lstrip().startswith(name) for k, _, v in fields):
            return other_lines
    return own_lines


def _template_line(rule: KeyRule, name: bytes, *, secure: bool) -> bytes:
    """Return a Set-Cookie line with `_VALUE_PLACEHOLDER` in place of the value."""
    path = rule.cookie.path.encode()
    attributes = b""
    # Browsers reject `SameSite=None` without `Secure`.
    if rule.cookie.same_site is not None and (secure or rule.cookie.same_site != "none"):
        attributes = b"; SameSite=" + rule.cookie.same_site.capitalize().encode()
    if rule.cookie.domain is not None:
        attributes += b"; Domain=" + rule.cookie.domain.encode()
    # `outlives_pin`: the cookie restores its pin however long the session has been idle.
    if rule.cookie.persistent and rule.cookie.outlives_pin and rule.max_age_s is not None:
        attributes += b"; Max-Age=%d" % rule.max_age_s
    elif rule.cookie.persistent:
        # The cookie is not sealed again at every use, but has to outlive the last use by the ttl.
        ttl_s = max(rule.ttl_s, rule.cookie.readers_ttl_s)
        attributes += b"; Max-Age=%d" % (ttl_s + ttl_s * COOKIE_REFRESH_FRACTION)
    if secure:
        attributes += b"; Secure; Partitioned" if rule.cookie.partitioned else b"; Secure"
    return b"Set-Cookie: %b=%b; Path=%b; HttpOnly%b\r\n" % (
        name,
        _VALUE_PLACEHOLDER,
        path,
        attributes,
    )


def _associated_data_for(pool: PoolName, name: str) -> bytes:
    """Return the associated data of AES-GCM, which binds a cookie to its pool and name."""
    return f"{pool}\0{name}".encode()


def cookie_key_of(secret: bytes) -> bytes:
    """Return the key that seals cookies under a secret of the cluster, followed by its id."""
    return hashlib.blake2b(digest_size=COOKIE_KEY_BYTES, key=secret, person=_KEY_PURPOSE).digest()


def replaced_secret(cookie_key: bytes, until_s: int) -> bytes:
    """Pack the cookie key of a secret that was retired at `until_s`, for use only in decrypting.

    Its cookies count as sealed at `until_s` at the latest. So even cookies that are forged with
    that secret later expire with their `ttl`. `SessionFinder` then ignores those without a pin.
    """
    return _REPLACED_SECRET.pack(cookie_key, until_s)


def is_replaced_secret(secret: bytes) -> bool:
    """Return whether `secret` comes from `replaced_secret`."""
    return len(secret) == _REPLACED_SECRET.size


def _derive_key(secret: bytes, *, is_older: bool) -> _SealingKey:
    if is_replaced_secret(secret):
        derived, until_s = _REPLACED_SECRET.unpack(secret)
    else:
        derived = cookie_key_of(secret)
        until_s = math.inf
    return _SealingKey(derived[-1:], AESGCM(derived[:_AES_KEY_BYTES]), is_older, until_s)


def _parse_plaintext(
    plaintext: bytes, ahead_s: float, sealing_key: _SealingKey, *, is_related: bool
) -> LbCookie | None:
    """Parse a decrypted cookie; only one forged with a stolen secret can be malformed."""
    if len(plaintext) < _FIXED_FIELDS.size:
        return None
    key, epoch, made_at, refreshed_at = _FIXED_FIELDS.unpack_from(plaintext)
    return LbCookie(
        key=SessionKey(key),
        backend=BackendName(plaintext[_FIXED_FIELDS.size :].decode(errors="replace")),
        epoch=epoch,
        made_at=min(made_at, sealing_key.until_s) - ahead_s,
        refreshed_at=min(refreshed_at, sealing_key.until_s) - ahead_s,
        sealed_by_older_key=sealing_key.is_older,
        sealed_by_retired_key=sealing_key.until_s < math.inf,
        is_of_related_pool=is_related,
    )
