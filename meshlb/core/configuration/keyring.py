"""Lets an operator rotate the cluster's secret while all members keep running.

A rotation is three *overrides*: install the new secret, use it to *seal* (encrypt), and remove the
old one. Members merge them into the same keyring, even if they arrive repeated, late or out of
order. The *hash key*, which hashes session keys, outlasts rotations. It is *born* when a member
first serves with it, and the oldest one wins.

Of two overrides of one secret, the one with the greater (stamp, name of the member that took it)
wins, and removal wins a tie. A configured secret is held unless an override has removed it, so a
file that still lists the secret does not bring it back.

Spec: protocol/spec/sealing.md, "Keyring".
"""

import hashlib
from collections.abc import Iterable
from dataclasses import field, replace
from itertools import islice
from typing import Final, Self

from meshlb.core.affinity.cookie import COOKIE_KEY_BYTES, cookie_key_of, replaced_secret
from meshlb.model import HASH_KEY_BYTES, ClusterSecret, HashKey, KeyId, NodeName
from meshlb.records import dataclass
from meshlb.wire.limits import KEY_OVERRIDES_MAX, KEYRING_SECRETS_MAX
from meshlb.wire.messages import CookieKey, InstalledKey, KeyOverride, KeyringState
from meshlb.wire.seal import Keyring, key_id_of

UNBORN: Final = 0
"""The time of birth of a hash key under which no member has served yet."""

STAMP_MS_MAX: Final = 2**64 - 1
"""The greatest stamp that a message can carry."""

REMOVALS_MAX: Final = 4_096
"""The removals that a node remembers: eleven years of daily rotation. Beyond it the oldest is
forgotten, unless the configuration still lists its secret."""


def first_hash_key(secret: bytes) -> HashKey:
    """Return the hash key of a cluster that starts under `secret`.

    It differs from the secret because it has another purpose.
    """
    return HashKey(
        hashlib.blake2b(key=secret, person=b"meshlb-key", digest_size=HASH_KEY_BYTES).digest()
    )


@dataclass(frozen=True, slots=True)
class KeyBook:
    """Everything that a node knows of the cluster's secrets; each change returns a new book."""

    configured: tuple[bytes, ...] = field(repr=False)
    """The secrets in this node's own configuration.

    The first one seals until an operator chooses another.
    """
    installed: tuple[InstalledKey, ...] = ()
    removed: tuple[KeyOverride, ...] = ()
    use: KeyOverride | None = None
    hash_key: HashKey = field(default=HashKey(b""), repr=False)
    hash_key_born_ms: int = UNBORN
    cookie_keys: tuple[CookieKey, ...] = ()

    @classmethod
    def of(cls, configured: tuple[bytes, ...]) -> Self:
        """Return the book of a node that knows no overrides yet."""
        return cls(configured, hash_key=first_hash_key(configured[0]))

    # What the book says ------------------------------------------------------------------

    def keyring(self) -> Keyring | None:
        """Return the secrets to open with, the first of which also seals; None if none is left."""
        removed = {record.key_id for record in self.removed}
        newest_first = sorted(self.installed, key=_rank, reverse=True)
        candidates = [
            *(secret for secret in self.configured if key_id_of(secret) not in removed),
            *(key.secret for key in newest_first),
        ]
        secrets = list(dict.fromkeys(candidates))
        if self.use is not None:
            # The sort is stable: the secret in use comes first, and all others keep their order.
            used = self.use.key_id
            secrets.sort(key=lambda secret: key_id_of(secret) != used)
        return Keyring(tuple(secrets[:KEYRING_SECRETS_MAX])) if secrets else None

    def replaced_secrets(self) -> tuple[bytes, ...]:
        """Return the cookie keys of retired secrets, in the form that `CookieSealer` accepts."""
        return tuple(replaced_secret(each.key, each.until_s) for each in self.cookie_keys)

    def has_removed(self, key_id: KeyId) -> bool:
        """Return whether an override has removed the secret that `key_id` names."""
        return any(record.key_id == key_id for record in self.removed)

    def stale(self) -> tuple[KeyId, ...]:
        """Return the ids of configured secrets that an operator has removed.

        The configuration file should not list them any more.
        """
        removed = {record.key_id for record in self.removed}
        return tuple(kid for kid in map(key_id_of, self.configured) if kid in removed)

    def state(self, held_elsewhere: Iterable[KeyId] = ()) -> KeyringState:
        """Return what this node tells its peers, and keeps for its next start.

        If not all removals fit, up to half of the room is for secrets that are still configured
        here or `held_elsewhere`, and the rest for the latest ones.
        """
        removed = {record.key_id: record for record in reversed(self.removed)}
        around = dict.fromkeys(kid for kid in (*self.stale(), *held_elsewhere) if kid in removed)
        key_ids = dict.fromkeys([*islice(around, KEY_OVERRIDES_MAX // 2), *removed])
        keyring = self.keyring()
        assert keyring is not None, "a node without a secret has no peers"
        return KeyringState(
            installed=self.installed,
            removed=tuple(
                sorted((removed[kid] for kid in islice(key_ids, KEY_OVERRIDES_MAX)), key=_rank)
            ),
            use=self.use,
            held=keyring.key_ids,
            sealing=keyring.key_ids[0],
            hash_key=self.hash_key,
            hash_key_born_ms=self.hash_key_born_ms,
            cookie_keys=self.cookie_keys,
        )

    # What changes the book ---------------------------------------------------------------

    def merge(self, state: KeyringState) -> Self:
        """Merge the state of a peer, or of the last start of this node."""
        use = max((record for record in (self.use, state.use) if record), key=_rank, default=None)
        born = (state.hash_key_born_ms, state.hash_key)
        older = min((self.hash_key_born_ms, self.hash_key), born, key=_age)
        merged = self._with(self.installed + state.installed, self.removed + state.removed)
        merged = merged._with_cookie_keys(state.cookie_keys)
        return replace(merged, use=use, hash_key=older[1], hash_key_born_ms=older[0])

    def install(self, secret: ClusterSecret, *, by: NodeName, wall_ms: int) -> Self:
        record = InstalledKey(secret, self._stamp(wall_ms), by)
        return self._with((*self.installed, record), self.removed)

    def use_key(self, key_id: KeyId, *, by: NodeName, wall_ms: int) -> Self:
        """Have all members seal with the secret that `key_id` names."""
        return replace(self, use=KeyOverride(key_id, self._stamp(wall_ms), by))

    def remove(self, key_id: KeyId, *, by: NodeName, wall_ms: int) -> Self:
        """Have all members drop the secret that `key_id` names."""
        record = KeyOverride(key_id, self._stamp(wall_ms), by)
        return self._with(self.installed, (*self.removed, record))

    def retire(self, secrets: Iterable[bytes], *, by: NodeName, wall_ms: int, now_s: int) -> Self:
        """Have all members drop `secrets`, but still open their cookies from before `now_s`."""
        book = self
        for secret in secrets:
            book = book.remove(key_id_of(secret), by=by, wall_ms=wall_ms)
            book = book._with_cookie_keys([CookieKey(cookie_key_of(secret), now_s)])
        return book

    def without_removal(self, key_id: KeyId) -> Self:
        """Forget that a secret was removed: a thief of the old one may have removed the new one."""
        return replace(self, removed=tuple(it for it in self.removed if it.key_id != key_id))

    def keep_only(self, key_id: KeyId, *, by: NodeName, wall_ms: int, now_s: int) -> Self:
        """Retire all but the configured secret `key_id`, and reset future stamps set by a thief."""
        secrets = {*self.configured, *(key.secret for key in self.installed)}
        others = [it for it in secrets if key_id_of(it) not in (key_id, *self.stale())]
        book = replace(
            self,
            installed=(),
            use=None,
            removed=tuple(replace(it, stamp_ms=min(it.stamp_ms, wall_ms)) for it in self.removed),
            cookie_keys=tuple(
                CookieKey(it.key, min(it.until_s, now_s - 1)) for it in self.cookie_keys
            ),
        )
        book = book.retire(sorted(others), by=by, wall_ms=wall_ms, now_s=now_s)
        return book.use_key(key_id, by=by, wall_ms=wall_ms)

    def all_cookie_keys(self, now_s: int) -> tuple[CookieKey, ...]:
        """Return the cookie keys of current and retired secrets, for a backup."""
        return (*(CookieKey(key, now_s) for key in self._held_cookie_keys()), *self.cookie_keys)

    def with_restored_cookies(self, keys: Iterable[CookieKey]) -> Self:
        """Open the cookies of a lost cluster too, as if its secrets had been retired."""
        held = self._held_cookie_keys()
        return self._with_cookie_keys(each for each in keys if each.key not in held)

    def _held_cookie_keys(self) -> list[bytes]:
        keyring = self.keyring()
        return [] if keyring is None else [*map(cookie_key_of, keyring.secrets)]

    def _with_cookie_keys(self, more: Iterable[CookieKey]) -> Self:
        """Add cookie keys, and keep the latest `KEY_OVERRIDES_MAX`, each with its latest time."""
        latest: dict[bytes, CookieKey] = {}
        for each in sorted((*self.cookie_keys, *more), key=lambda it: (-it.until_s, it.key)):
            if len(each.key) == COOKIE_KEY_BYTES:
                latest.setdefault(each.key, each)
        return replace(self, cookie_keys=tuple(islice(latest.values(), KEY_OVERRIDES_MAX)))

    def serve(self, *, wall_ms: int) -> Self:
        """Record that this node serves under its hash key, which is born now if not before."""
        if self.hash_key_born_ms != UNBORN:
            return self
        return replace(self, hash_key_born_ms=max(wall_ms, UNBORN + 1))

    def with_hash_key(self, hash_key: HashKey) -> Self:
        """Replace the hash key, and date the new one 1 ms earlier so that it wins every merge."""
        born_ms = max(self.hash_key_born_ms - 1, UNBORN + 1)
        return replace(self, hash_key=hash_key, hash_key_born_ms=born_ms)

    def _stamp(self, wall_ms: int) -> int:
        """Return a stamp above those of all known overrides, whatever the clock says."""
        records: list[InstalledKey | KeyOverride] = [*self.installed, *self.removed]
        if self.use is not None:
            records.append(self.use)
        latest_ms = max((record.stamp_ms for record in records), default=0)
        return min(max(wall_ms, latest_ms + 1), STAMP_MS_MAX)

    def _with(self, installed: Iterable[InstalledKey], removed: Iterable[KeyOverride]) -> Self:
        """Return this book with only the latest override of each secret, sorted as everywhere."""
        latest_removed: dict[KeyId, KeyOverride] = {}
        for record in sorted(removed, key=_age_of):
            latest_removed[record.key_id] = record
        latest: dict[KeyId, InstalledKey] = {}
        for key in sorted(installed, key=_age_of):
            gone = latest_removed.get(key_id_of(key.secret))
            if gone is None or _age_of(gone) < _age_of(key):
                latest[key_id_of(key.secret)] = key
        removals = [gone for key_id, gone in latest_removed.items() if key_id not in latest]
        listed = {*map(key_id_of, self.configured)}
        removals.sort(key=lambda gone: (gone.key_id in listed, _rank(gone)))
        return replace(
            self,
            installed=tuple(sorted(latest.values(), key=_rank)[-KEYRING_SECRETS_MAX:]),
            removed=tuple(sorted(removals[-REMOVALS_MAX:], key=_rank)),
        )


def _age_of(record: InstalledKey | KeyOverride) -> tuple[int, str]:
    return record.stamp_ms, record.by


def _rank(record: InstalledKey | KeyOverride) -> tuple[int, str, bytes]:
    """Return a sort key that gives records of different secrets the same order on all members."""
    secret_or_id = record.secret if isinstance(record, InstalledKey) else record.key_id
    return record.stamp_ms, record.by, secret_or_id


def _age(born: tuple[int, HashKey]) -> tuple[bool, int, bytes]:
    """Return a sort key that puts the oldest first, and a key that was never born last."""
    born_ms, hash_key = born
    return born_ms == UNBORN, born_ms, hash_key
