"""Lets an operator rotate the cluster's secret while all members keep running.

A rotation takes three commands: install the new secret, use it to seal (encrypt) messages, and
remove the old one. Each command is stored as an override, a record that takes precedence over the
configuration file. Members merge overrides into the same keyring, even if they arrive repeated,
late or out of order.

Of two overrides of one secret, the one with the greater (timestamp, name of the member that took
the command) wins, and removal wins a tie. A configured secret is in the keyring unless an override
has removed it, so a file that still lists the secret does not bring it back.

Two kinds of derived key outlast a rotation. The hash key hashes session keys. It records when a
member first served clients with it (`hash_key_born_ms`), and the oldest one wins a merge. The
cookie key of a retired secret still decrypts the load-balancer cookies that were issued before.

Spec: protocol/spec/sealing.md, "Keyring".
"""

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import field, replace
from itertools import islice, takewhile
from typing import Final, Self

from meshlb.core.affinity.cookies.cookie import COOKIE_KEY_BYTES, cookie_key_of, replaced_secret
from meshlb.model import HASH_KEY_BYTES, ClusterSecret, HashKey, KeyId, NodeName
from meshlb.records import dataclass
from meshlb.wire.limits import KEY_OVERRIDES_MAX, KEYRING_SECRETS_MAX
from meshlb.wire.messages import CookieKey, InstalledKey, KeyOverride, KeyringState
from meshlb.wire.seal import Keyring, key_id_of

NEVER_USED: Final = 0
"""The value of `hash_key_born_ms` until a member serves clients with that hash key."""

STAMP_MS_MAX: Final = 2**64 - 1
"""The greatest timestamp that a message can carry."""

REMOVALS_MAX: Final = 4_096
"""The most removals that a node remembers: eleven years of daily rotation.

Beyond it the oldest is forgotten, unless the configuration still lists its secret.
"""


def first_hash_key(secret: bytes) -> HashKey:
    """Return the hash key of a cluster that starts under `secret`.

    It differs from the secret because it has another purpose.
    """
    return HashKey(
        hashlib.blake2b(key=secret, person=b"meshlb-key", digest_size=HASH_KEY_BYTES).digest()
    )


@dataclass(frozen=True, slots=True)
class KeyBook:
    """Everything that a node knows of the cluster's secrets; each change returns a new copy."""

    configured: tuple[bytes, ...] = field(repr=False)
    """The secrets in this node's own configuration.

    The first one encrypts until an operator chooses another.
    """
    installed: tuple[InstalledKey, ...] = ()
    """The overrides that add a secret."""
    removed: tuple[KeyOverride, ...] = ()
    """The overrides that remove a secret, oldest first."""
    use: KeyOverride | None = None
    """The override that chooses the secret to encrypt with; None if there has been none."""
    hash_key: HashKey = field(default=HashKey(b""), repr=False)
    hash_key_born_ms: int = NEVER_USED
    """When a member first served clients with `hash_key`, in milliseconds since 1970."""
    cookie_keys: tuple[CookieKey, ...] = ()
    """The keys that still decrypt the cookies of retired secrets, latest first."""

    @classmethod
    def of(cls, configured: tuple[bytes, ...]) -> Self:
        """Return the state of a node that knows no overrides yet."""
        return cls(configured, hash_key=first_hash_key(configured[0]))

    # Queries -----------------------------------------------------------------------------

    def keyring(self) -> Keyring | None:
        """Return the secrets that decrypt, of which the first encrypts; None if none is left."""
        removed_ids = {record.key_id for record in self.removed}
        newest_first = sorted(self.installed, key=_total_order, reverse=True)
        candidates = [
            *(secret for secret in self.configured if key_id_of(secret) not in removed_ids),
            *(key.secret for key in newest_first),
        ]
        secrets = list(dict.fromkeys(candidates))
        if self.use is not None:
            # The sort is stable: the secret in use comes first, and all others keep their order.
            id_in_use = self.use.key_id
            secrets.sort(key=lambda secret: key_id_of(secret) != id_in_use)
        return Keyring(tuple(secrets[:KEYRING_SECRETS_MAX])) if secrets else None

    def replaced_secrets(self) -> tuple[bytes, ...]:
        """Return the cookie keys of retired secrets, in the form that `CookieSealer` accepts."""
        return tuple(replaced_secret(cookie.key, cookie.until_s) for cookie in self.cookie_keys)

    def has_removed(self, key_id: KeyId) -> bool:
        """Return whether an override has removed the secret that `key_id` names."""
        return any(record.key_id == key_id for record in self.removed)

    def removed_but_configured(self) -> tuple[KeyId, ...]:
        """Return the ids of configured secrets that an operator has removed.

        The configuration file should not list them any more.
        """
        removed = {record.key_id for record in self.removed}
        return tuple(key_id for key_id in map(key_id_of, self.configured) if key_id in removed)

    def state(self, held_elsewhere: Iterable[KeyId] = ()) -> KeyringState:
        """Return the message that this node sends to its peers, and saves for its next start.

        The message has space for `KEY_OVERRIDES_MAX` removals. Up to half of them are for secrets
        that are still configured here or that peers hold (`held_elsewhere`). The latest removals
        fill the rest.
        """
        removed = {record.key_id: record for record in reversed(self.removed)}
        # These dicts serve as ordered sets.
        still_held = dict.fromkeys(
            key_id
            for key_id in (*self.removed_but_configured(), *held_elsewhere)
            if key_id in removed
        )
        key_ids = dict.fromkeys([*islice(still_held, KEY_OVERRIDES_MAX // 2), *removed])
        keyring = self.keyring()
        assert keyring is not None, "a node without a secret has no peers"
        return KeyringState(
            installed=self.installed,
            removed=tuple(
                sorted(
                    (removed[key_id] for key_id in islice(key_ids, KEY_OVERRIDES_MAX)),
                    key=_total_order,
                )
            ),
            use=self.use,
            # `held` and `sealing` tell peers which secrets this node has, and which one it encrypts
            # with.
            held=keyring.key_ids,
            sealing=keyring.key_ids[0],
            hash_key=self.hash_key,
            hash_key_born_ms=self.hash_key_born_ms,
            cookie_keys=self.cookie_keys,
        )

    # Changes -----------------------------------------------------------------------------

    def merge(self, state: KeyringState) -> Self:
        """Merge the state of a peer, or of the last start of this node."""
        use = max(
            (record for record in (self.use, state.use) if record), key=_total_order, default=None
        )
        their_hash_key = (state.hash_key_born_ms, state.hash_key)
        born_ms, hash_key = min(
            (self.hash_key_born_ms, self.hash_key), their_hash_key, key=_hash_key_seniority
        )
        merged = self._with_overrides(
            self.installed + state.installed, self.removed + state.removed
        )
        merged = merged._with_cookie_keys(state.cookie_keys)
        return replace(merged, use=use, hash_key=hash_key, hash_key_born_ms=born_ms)

    def install(self, secret: ClusterSecret, *, by: NodeName, wall_ms: int) -> Self:
        """Have all members add `secret`; `by` is the member that took the command."""
        record = InstalledKey(secret, self._next_stamp(wall_ms), by)
        return self._with_overrides((*self.installed, record), self.removed)

    def use_key(self, key_id: KeyId, *, by: NodeName, wall_ms: int) -> Self:
        """Have all members encrypt with the secret that `key_id` names."""
        return replace(self, use=KeyOverride(key_id, self._next_stamp(wall_ms), by))

    def remove(self, key_id: KeyId, *, by: NodeName, wall_ms: int) -> Self:
        """Have all members drop the secret that `key_id` names."""
        record = KeyOverride(key_id, self._next_stamp(wall_ms), by)
        return self._with_overrides(self.installed, (*self.removed, record))

    def retire(self, secrets: Iterable[bytes], *, by: NodeName, wall_ms: int, now_s: int) -> Self:
        """Have all members drop `secrets`, but still accept their cookies from before `now_s`."""
        book = self
        for secret in secrets:
            book = book.remove(key_id_of(secret), by=by, wall_ms=wall_ms)
            book = book._with_cookie_keys([CookieKey(cookie_key_of(secret), now_s)])
        return book

    def without_removal(self, key_id: KeyId) -> Self:
        """Forget that the secret `key_id` was removed.

        The thief of an old secret may have used it to remove the new one.
        """
        return replace(
            self, removed=tuple(record for record in self.removed if record.key_id != key_id)
        )

    def keep_only(self, key_id: KeyId, *, by: NodeName, wall_ms: int, now_s: int) -> Self:
        """Retire all secrets except the configured one `key_id`, after the others were stolen.

        The thief may have dated removals and cookie keys into the future, so those times are reset.
        """
        secrets = {*self.configured, *(key.secret for key in self.installed)}
        others = [
            secret
            for secret in secrets
            if key_id_of(secret) not in (key_id, *self.removed_but_configured())
        ]
        book = replace(
            self,
            installed=(),
            use=None,
            removed=tuple(
                replace(record, stamp_ms=min(record.stamp_ms, wall_ms)) for record in self.removed
            ),
            cookie_keys=tuple(
                CookieKey(cookie.key, min(cookie.until_s, now_s - 1)) for cookie in self.cookie_keys
            ),
        )
        book = book.retire(sorted(others), by=by, wall_ms=wall_ms, now_s=now_s)
        return book.use_key(key_id, by=by, wall_ms=wall_ms)

    def all_cookie_keys(self, now_s: int) -> tuple[CookieKey, ...]:
        """Return the cookie keys of current and retired secrets, for a backup.

        The current ones come first, and have one date, which the next key does not have.
        """
        if self.cookie_keys and self.cookie_keys[0].until_s == now_s:
            now_s += 1
        return (*(CookieKey(key, now_s) for key in self._current_cookie_keys()), *self.cookie_keys)

    def with_restored_cookies(
        self, keys: Sequence[CookieKey], hash_key: HashKey | None, *, now_s: int
    ) -> Self:
        """Accept the cookies of a backup's cluster too, as if its secrets had been retired.

        That cluster has gone on sealing cookies after the backup, so its current secrets count as
        retired only now. But no secret that is known as retired gets this date: it may be stolen.

        Args:
            keys: the backup's `all_cookie_keys`.
            hash_key: the backup's hash key, which this book must not have adopted yet.
        """
        if not keys:
            return self
        saved_at_s = keys[0].until_s
        in_use = {key.key for key in takewhile(lambda key: key.until_s == saved_at_s, keys)}
        retired_here = {key.key for key in self.cookie_keys}
        # The cluster that has made the backup lacks one of its secrets only if it has dropped that
        # secret since, which need not have left a cookie key.
        is_own_backup = (
            hash_key == self.hash_key and NEVER_USED < self.hash_key_born_ms < saved_at_s * 1_000
        )
        to_redate = set() if is_own_backup else in_use - retired_here

        ignored = set(self._current_cookie_keys())
        # Without a removal, the keys here are from earlier restores, which a later backup updates.
        if self.removed:
            ignored |= retired_here
        return self._with_cookie_keys(
            CookieKey(key.key, now_s) if key.key in to_redate else key
            for key in keys
            if key.key not in ignored
        )

    def _current_cookie_keys(self) -> list[bytes]:
        keyring = self.keyring()
        return [] if keyring is None else [*map(cookie_key_of, keyring.secrets)]

    def _with_cookie_keys(self, new_keys: Iterable[CookieKey]) -> Self:
        """Add cookie keys, and keep the latest `KEY_OVERRIDES_MAX`, each with its latest time."""
        latest: dict[bytes, CookieKey] = {}
        for cookie_key in sorted(
            (*self.cookie_keys, *new_keys), key=lambda cookie: (-cookie.until_s, cookie.key)
        ):
            if len(cookie_key.key) == COOKIE_KEY_BYTES:
                latest.setdefault(cookie_key.key, cookie_key)
        return replace(self, cookie_keys=tuple(islice(latest.values(), KEY_OVERRIDES_MAX)))

    def mark_hash_key_used(self, *, wall_ms: int) -> Self:
        """Record when clients were first served with the hash key, unless that is known already."""
        if self.hash_key_born_ms != NEVER_USED:
            return self
        return replace(self, hash_key_born_ms=max(wall_ms, NEVER_USED + 1))

    def with_hash_key(self, hash_key: HashKey) -> Self:
        """Replace the hash key, and date the new one 1 ms earlier so that it wins every merge."""
        born_ms = max(self.hash_key_born_ms - 1, NEVER_USED + 1)
        return replace(self, hash_key=hash_key, hash_key_born_ms=born_ms)

    def _next_stamp(self, wall_ms: int) -> int:
        """Return a timestamp later than those of all known overrides, whatever the clock says."""
        records: list[InstalledKey | KeyOverride] = [*self.installed, *self.removed]
        if self.use is not None:
            records.append(self.use)
        latest_ms = max((record.stamp_ms for record in records), default=0)
        return min(max(wall_ms, latest_ms + 1), STAMP_MS_MAX)

    def _with_overrides(
        self, installed: Iterable[InstalledKey], removed: Iterable[KeyOverride]
    ) -> Self:
        """Return a copy with these overrides, of which only the latest for each secret is kept.

        They are sorted in the order that all members use.
        """
        latest_removed: dict[KeyId, KeyOverride] = {}
        for record in sorted(removed, key=_precedence):
            latest_removed[record.key_id] = record

        latest_installed: dict[KeyId, InstalledKey] = {}
        for key in sorted(installed, key=_precedence):
            removal = latest_removed.get(key_id_of(key.secret))
            if removal is None or _precedence(removal) < _precedence(key):  # Removal wins a tie.
                latest_installed[key_id_of(key.secret)] = key

        removals = [
            removal for key_id, removal in latest_removed.items() if key_id not in latest_installed
        ]
        # Removals of configured secrets sort last, so that `REMOVALS_MAX` evicts others first.
        configured_ids = {*map(key_id_of, self.configured)}
        removals.sort(key=lambda removal: (removal.key_id in configured_ids, _total_order(removal)))
        return replace(
            self,
            installed=tuple(
                sorted(latest_installed.values(), key=_total_order)[-KEYRING_SECRETS_MAX:]
            ),
            removed=tuple(sorted(removals[-REMOVALS_MAX:], key=_total_order)),
        )


def _precedence(record: InstalledKey | KeyOverride) -> tuple[int, str]:
    """Return the sort key by which the later of two overrides of one secret wins."""
    return record.stamp_ms, record.by


def _total_order(record: InstalledKey | KeyOverride) -> tuple[int, str, bytes]:
    """Return a sort key that gives records of different secrets the same order on all members."""
    secret_or_id = record.secret if isinstance(record, InstalledKey) else record.key_id
    return record.stamp_ms, record.by, secret_or_id


def _hash_key_seniority(dated_key: tuple[int, HashKey]) -> tuple[bool, int, bytes]:
    """Return a sort key that puts the oldest hash key first, and one that is unused last."""
    born_ms, hash_key = dated_key
    return born_ms == NEVER_USED, born_ms, hash_key
