"""Turns the value that a sticky rule has found, such as a cookie's, into a session key.

Spec: protocol/spec/sealing.md, "The hash key".
"""

from collections.abc import Iterator

from meshlb.core.affinity.keys.room_names import RoomNames
from meshlb.core.affinity.keys.session_key import KeyRule, hash_key
from meshlb.model import PoolName, SessionKey


class KeyHasher:
    """Computes the session keys of one pool.

    Attributes:
        secret: the key of the hash function; it is the same on all nodes, and may be replaced.
        room_names: the forms in which the names of the pool's rooms are hashed, or have been.
    """

    room_names = RoomNames()

    def __init__(self, pool: PoolName, owner: PoolName | None, secret: bytes) -> None:
        """Create the hasher of `pool`.

        Args:
            owner: if several pools share sessions, the one whose name all of them hash; None to
                hash the name of `pool`.
        """
        self.secret = secret
        self._pool = pool
        self._owner_pool = owner

    def hash(self, rule: KeyRule, value: bytes, pool: PoolName | None = None) -> SessionKey:
        """Return the session key of a value that a rule has found.

        With `pool`, return the key that the value has there instead of in this pool.
        """
        pool = pool or self._owner_pool or self._pool
        if rule.merged_form is None:
            return hash_key(self.secret, pool, rule.kind.recorded_as, rule.name, value)
        # All shared rules of the pool hash a room's name alike, so that it has one key.
        return hash_key(self.secret, pool, *rule.merged_form.hash_inputs(value))

    def hash_for_split(self, split: str, rule: KeyRule, value: bytes) -> SessionKey:
        """Return the key of the pin that says in which pool of `split` the session `value` is.

        A split divides a route's new sessions between several pools, all of which compute the same
        key.
        """
        return self.hash(rule, value, PoolName(f"+{split}"))

    def earlier_keys(self, rule: KeyRule, name: bytes) -> Iterator[SessionKey]:
        """Yield the keys under which the room `name` may have been pinned with other settings."""
        # `related_pools` are the pools that share sessions, each with the name of its rule.
        pools = [pool for pool, _ in rule.related_pools] if self._owner_pool else [self._pool]
        for parts in self.room_names.spellings(name):
            for pool in pools:
                yield hash_key(self.secret, pool, *parts)
