"""Lists, explains and deletes pins, the stick table's entries, for an operator.

The operator gives a session key as the client sends it, as a browser shows its cookie or URL, or
by its hash. There are two special cases:

- The clients of forward proxies are pinned to IP addresses, in the pseudo-pool `FORWARD_POOL`.
- A session with meshlb's own cookie may have no pin yet, because the cookie names its backend.

A pin's epoch counts how often it has moved, and its rank says who has agreed on it. A tombstone is
the record of a removed pin.
"""

import re
from collections.abc import Sequence
from itertools import islice
from typing import Any

import trio

from meshlb.admin.commands.forward_lookup import forward_keys
from meshlb.admin.commands.pasted_keys import PastedKey, possible_keys
from meshlb.admin.refusals import pool_named
from meshlb.cluster.mesh import Mesh
from meshlb.core.affinity.cookies.cookie import LbCookie
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.affinity.pins.address_pins import FORWARD_POOL, code_of, pinned_address
from meshlb.core.affinity.pins.lockout import pin_until_grace_ends
from meshlb.core.affinity.sessions import FoundSession
from meshlb.core.pins.pin import Pin, Proposal, endpoint_key, new_lifetime
from meshlb.errors import AdminError, StoreError
from meshlb.model import SESSION_KEY_BYTES, BackendName, PoolName, SessionKey
from meshlb.node.serving import Serving
from meshlb.store import LmdbPins
from meshlb.upstream.backend import is_endpoint
from meshlb.upstream.pool import Pool
from meshlb.views import RANK_OF_COOKIES, Explanation, PinChange, PinView, iso_time

DENSE_SCAN_PINS = 500
"""How many pins a listing reads at a time, so that other tasks run about every millisecond."""
SPARSE_SCAN_PINS = 2_000
"""The number of pins read at a time when few of them match."""

_is_hash = re.compile(r"(?:[0-9a-fA-F]{2}){8,16}").fullmatch
"""Matches a hashed session key in hexadecimal, or a prefix long enough to be unique."""


class PinCommands:
    """Answers from this node's replica of the stick table; it refuses with `AdminError`."""

    def __init__(self, mesh: Mesh, store: LmdbPins, serving: Serving) -> None:
        self._mesh = mesh
        self._store = store
        self._serving = serving

    async def search(
        self, pool: PoolName | None, backend: BackendName | None, limit: int
    ) -> tuple[PinView, ...]:
        """Return at most `limit` live pins, of one pool or backend if given."""
        requested_backend = backend
        if pool == FORWARD_POOL and backend is not None:
            # These pins store a short code for the IP address. Several addresses may have the same
            # code, so the results are filtered by `requested_backend` again.
            backend = code_of(backend)

        # Count the matching pins first, so that the scan can stop once it has found them all.
        stored_count = sum(
            count
            for (pin_pool, pin_backend), count in self._store.counts().items()
            if pool in (None, pin_pool)
            and (_is_main_pin(pin_pool, pin_backend) if backend is None else pin_backend == backend)
        )
        limit = min(limit, stored_count)

        found: list[PinView] = []
        after: SessionKey | None = None
        scan_size = DENSE_SCAN_PINS
        while len(found) < limit:
            page, after = self._store.search(pool, backend, after, scan_size)
            # Skipping a record is much cheaper than returning it, so read more if few match.
            scan_size = DENSE_SCAN_PINS if len(page) > DENSE_SCAN_PINS // 4 else SPARSE_SCAN_PINS
            now = self._mesh.clock.now()
            live = (
                PinView(**self._view_fields(key, pin, now))
                for key, pin in page
                if pin.is_live(now) and _is_main_pin(pin.pool, pin.backend)
            )
            wanted = (view for view in live if requested_backend in (None, view.backend))
            found += islice(wanted, limit - len(found))
            if after is None:
                break
            await trio.lowlevel.checkpoint()
        return tuple(found)

    def explain(self, pool: PoolName, key: str) -> Explanation | None:
        """Return the details of the pin of `key`; None if it has neither a pin nor a cookie."""
        now = self._mesh.clock.now()
        if (key_and_pin := self._find_forward(pool, key)) is not None:
            fields = self._view_fields(*key_and_pin, now)
            return self._explanation(key_and_pin[0], **fields, backend_state="not probed")
        if pool == FORWARD_POOL:
            return None

        session_pool = pool_named(self._serving, pool)
        pasted = self._key_in(session_pool, key)
        key = pasted.text
        if (key_and_pin := self._find(session_pool, pasted)) is not None:
            session_key, pin = key_and_pin
            backend_name = pin.backend
            fields = _pin_fields(session_key, pin, now)
            # A key that is given by its hash may belong to another pool.
            session_pool = self._serving.plane.pools.get(pin.pool, session_pool)
        elif (unrecorded := self._find_cookie_without_pin(session_pool, key)) is not None:
            proposal, cookie = unrecorded
            session_key = cookie.key
            backend_name = cookie.backend
            fields = _cookie_fields(cookie, proposal, now)
        else:
            return None

        # Find the sticky rules that lead from `key` to this session; for a hash there are none.
        sessions = session_pool.chooser.sessions.find_by_text(
            key.encode(errors="surrogateescape"), now
        )
        matching_rules = [session.rule for session in sessions if session.key == session_key]
        fields["rule"] = _configured_source(fields["by"], matching_rules or _rules_of(session_pool))

        backend = session_pool.backends.get(backend_name)
        state = backend.state.value if backend is not None else "removed"
        endpoint = (
            ""
            if backend is None
            else session_pool.connector.endpoints.ip_of_session(session_key, backend)
        )
        # This says why the backend gets no new sessions although it is up, as for a backup.
        reserve_reason = session_pool.backends_in_reserve().get(backend_name, "")
        return self._explanation(
            session_key, **fields, backend_state=state, reserve=reserve_reason, endpoint=endpoint
        )

    def _view_fields(self, key: SessionKey, pin: Pin, now: float) -> dict[str, Any]:
        """Return the fields of a `PinView`; for a forward proxy, the backend is an IP address."""
        ip = pinned_address(key, pin, lambda other_key: self._mesh.table.look_up(other_key, now))
        rule = _configured_source(pin.by.value, _rules_of(self._serving.plane.pools.get(pin.pool)))
        return _pin_fields(key, pin, now) | {"backend": ip or pin.backend, "rule": rule}

    def _explanation(self, session_key: SessionKey, **fields: Any) -> Explanation:
        """Add to `fields` the two nodes that agree on the key's pin, and the pin's history."""
        primary, backup = self._mesh.holders(session_key)
        pin = self._mesh.table.look_up(session_key, self._mesh.clock.now())
        notes = self._mesh.pins.history.events_of(session_key, pin)
        return Explanation(
            **fields,
            home=primary or "",
            backup=backup or "",
            history=tuple(PinChange(at=iso_time(note.at), what=note.what) for note in notes),
        )

    async def unpin(self, pool: PoolName, key: str) -> bool:
        """Delete the pin of `key` in the whole cluster, and sync the disk; False if it had none."""
        if not self._remove_pins(pool, key):
            return False
        store = self._store
        if (why_not_saved := store.degraded) is None:
            try:
                await trio.to_thread.run_sync(store.sync)
            except (StoreError, RuntimeError) as error:  # RuntimeError: no thread can be started.
                why_not_saved = str(error)
        if why_not_saved is not None:
            raise AdminError(
                503,
                "not_saved",
                f"the key is unpinned, but not on this node's disk ({why_not_saved}); make room"
                " there, or the pin may return after a crash",
                has_changed=True,
            )
        return True

    def _remove_pins(self, pool: PoolName, key: str) -> bool:
        """Replace the pins of `key` with tombstones; return whether it had any."""
        key_and_pin = self._find_forward(pool, key)
        if key_and_pin is not None or pool == FORWARD_POOL:
            return key_and_pin is not None and self._mesh.table.unpin(key_and_pin[0])

        session_pool = pool_named(self._serving, pool)
        pasted = self._key_in(session_pool, key)
        key = pasted.text
        if (unrecorded := self._find_cookie_without_pin(session_pool, key)) is not None:
            # Only a tombstone keeps the cookie from being followed. So create the cookie's pin,
            # which the loop below removes.
            proposal, cookie = unrecorded
            self._mesh.table.create_unclaimed(proposal, epoch=cookie.epoch)

        # Partners share their sessions (the option `sessions_of`), but each may have its own pin
        # from before that option was set.
        was_pinned = False
        for sharing_pool in (session_pool, *session_pool.partners):
            key_and_pin = self._find(sharing_pool, pasted)
            key_and_pin = key_and_pin or self._find_lockout(sharing_pool, pasted)
            if key_and_pin is None:
                continue
            found_key = key_and_pin[0]
            # The found key goes last, since the other nodes confirm only its removal.
            for session_key in (*self._keys_of_same_id(sharing_pool, key, found_key), found_key):
                # A second pin may bind the session to one of the backend's IP addresses.
                self._mesh.table.unpin(endpoint_key(session_key))
                was_pinned |= self._mesh.table.unpin(session_key)
        return was_pinned

    def _keys_of_same_id(self, pool: Pool, key: str, found_key: SessionKey) -> list[SessionKey]:
        """Return the other session keys that `key` has under rules of the same name.

        An id that is issued as the cookie `JSESSIONID` is also pinned for `;jsessionid=` in links,
        and a client may use either pin. Under another name, or as a room, the same text may be
        somebody else's key.
        """
        sessions = pool.chooser.sessions.find_by_text(
            key.encode(errors="surrogateescape"), self._mesh.clock.now()
        )
        names = {
            session.key: session.rule.name.lower()
            for session in sessions
            if session.rule.name and not session.rule.is_shared
        }
        found_name = names.pop(found_key, None)
        return [other_key for other_key, name in names.items() if name == found_name]

    def _key_in(self, pool: Pool, text: str) -> PastedKey:
        """Return `text` if it is the key of a session, or else a part of it that is."""
        keys_of_sessions = (
            key
            for key in possible_keys(text, pool.rules)
            if self._find(pool, key) or self._find_cookie_without_pin(pool, key.text)
        )
        return next(keys_of_sessions, PastedKey(text))

    def _sessions_of(self, pool: Pool, key: PastedKey, now: float) -> list[FoundSession]:
        """Return the sessions that `key` has under the rules to which it may belong."""
        text = key.text.encode(errors="surrogateescape")
        sessions = pool.chooser.sessions.find_by_text(text, now)
        return [session for session in sessions if key.is_key_of(session.rule)]

    def _find(self, pool: Pool, key: PastedKey) -> tuple[SessionKey, Pin] | None:
        """Return the session key and the pin of `key`, by the first rule that leads to a pin.

        `key` may also be the hash that `search` lists, or the half of it that the dashboard shows.
        """
        now = self._mesh.clock.now()
        keys = [session.key for session in self._sessions_of(pool, key, now)]
        for candidate in (*keys, *self._keys_beginning_with(key.text)):
            if (pin := self._mesh.table.look_up(candidate, now)) is not None:
                return candidate, pin
        return None

    def _find_lockout(self, pool: Pool, key: PastedKey) -> tuple[SessionKey, Pin] | None:
        """Like `_find`, for a pin without failover that has expired, but still holds its client."""
        now = self._mesh.clock.now()
        for session in self._sessions_of(pool, key, now):
            pin = pin_until_grace_ends(self._mesh.table, session.rule, session.key, now)
            if pin is not None and not session.rule.fails_over:
                return session.key, pin
        return None

    def _find_forward(self, pool: PoolName, key: str) -> tuple[SessionKey, Pin] | None:
        """Return the session key and the pin of `key`, if it is that of a forward proxy's client.

        A hash is found whatever `pool` is, but the form `CLIENT HOST:PORT` only with
        `FORWARD_POOL`.
        """
        candidates = self._keys_beginning_with(key.strip())
        now = self._mesh.clock.now()
        # The address is pinned under a key that is derived from the session's key.
        candidates += [endpoint_key(candidate) for candidate in candidates]
        if pool == FORWARD_POOL:
            candidates += forward_keys(key, self._serving.plane.listeners)
        pins = ((candidate, self._mesh.table.look_up(candidate, now)) for candidate in candidates)
        return next(
            ((candidate, pin) for candidate, pin in pins if pin and pin.pool == FORWARD_POOL), None
        )

    def _keys_beginning_with(self, digits: str) -> list[SessionKey]:
        """Return the session keys that begin with the hexadecimal `digits`; none for other text."""
        if not _is_hash(digits):
            return []
        prefix = bytes.fromhex(digits)
        if len(prefix) == SESSION_KEY_BYTES:
            return [SessionKey(prefix)]
        # Read three records: a session may have two auxiliary keys (`endpoint_key`, `inquiry_key`),
        # which differ from its own only in the last byte.
        page, _ = self._store.search(None, None, SessionKey(prefix), 3)
        return [
            key
            for key, pin in page
            if key.startswith(prefix) and _is_main_pin(pin.pool, pin.backend)
        ]

    def _find_cookie_without_pin(self, pool: Pool, key: str) -> tuple[Proposal, LbCookie] | None:
        """If `key` is meshlb's own cookie without a pin, return a proposed pin and the cookie."""
        proposal_and_cookie = pool.chooser.proposal_for_cookie(
            key.encode(errors="surrogateescape"), self._mesh.clock.now()
        )
        # A pin or tombstone with at least the cookie's epoch takes precedence over the cookie.
        if proposal_and_cookie is None or self._mesh.table.supersedes(
            proposal_and_cookie[1].key, proposal_and_cookie[1].epoch
        ):
            return None
        return proposal_and_cookie


def _is_main_pin(pool: PoolName, backend: BackendName) -> bool:
    """Return False for an endpoint pin, which only adds an IP address to a session's main pin."""
    return pool == FORWARD_POOL or not is_endpoint(backend)


def _rules_of(pool: Pool | None) -> Sequence[KeyRule]:
    """Return a pool's sticky rules, and those for session ids that its backends issue."""
    return (*pool.rules, *pool.chooser.sessions.id_rules) if pool else ()


def _configured_source(recorded_source: str, rules: Sequence[KeyRule]) -> str:
    """Return the `by` of the sticky rule that has made a pin, as the configuration spells it.

    A pin records only a coarser source of its key, `recorded_source`. That is returned unless
    `rules` leave exactly one choice.
    """
    candidates = {rule.by for rule in rules if rule.kind.recorded_as == recorded_source}
    return candidates.pop().value if len(candidates) == 1 else recorded_source


def _pin_fields(key: SessionKey, pin: Pin, now: float) -> dict[str, Any]:
    """Return the fields that a pin has both in a list of pins and in an explanation."""
    return {
        "key": key.hex(),
        "pool": pin.pool,
        "backend": pin.backend,
        "by": pin.by.value,
        "epoch": pin.epoch,
        "rank": pin.rank.name.lower(),
        "made_by": pin.claimer,
        "made_at": iso_time(pin.stamp_ms / 1000),
        "expires_in_s": max(0.0, pin.expires_at - now),
    }


def _cookie_fields(cookie: LbCookie, proposal: Proposal, now: float) -> dict[str, Any]:
    """Return the fields of `_pin_fields` for a session that has a cookie, but no pin yet."""
    expires_at, _ = new_lifetime(proposal, cookie.refreshed_at)
    return {
        "key": cookie.key.hex(),
        "pool": proposal.pool,
        "backend": cookie.backend,
        "by": proposal.by.value,
        "epoch": cookie.epoch,
        "rank": RANK_OF_COOKIES,
        "made_by": "",
        "made_at": iso_time(cookie.made_at),
        "expires_in_s": max(0.0, expires_at - now),
    }
