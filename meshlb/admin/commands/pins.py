"""Searches, explains and deletes pins. A key is given as the client sends it, or by its hash."""

import re
from collections.abc import Sequence
from itertools import islice
from typing import Any

import trio

from meshlb.admin.commands.forward_lookup import forward_keys
from meshlb.admin.refusals import pool_named
from meshlb.cluster.mesh import Mesh
from meshlb.core.affinity.address_pins import FORWARD, code_of, pinned_address
from meshlb.core.affinity.cookie import LbCookie
from meshlb.core.affinity.session_key import KeyRule
from meshlb.core.pins.pin import Pin, Proposal, endpoint_key, new_lifetime
from meshlb.errors import AdminError, StoreError
from meshlb.model import SESSION_KEY_BYTES, BackendName, PoolName, SessionKey
from meshlb.node.serving import Serving
from meshlb.store import LmdbPins
from meshlb.upstream.backend import is_endpoint
from meshlb.upstream.pool import Pool
from meshlb.views import RANK_OF_COOKIES, Explanation, PinChange, PinView, iso_time

SCAN_PINS = 500
"""How many pins a listing reads at a time, so that other tasks run about every millisecond."""
SEARCHED_PINS = 2_000
"""The number of pins read at a time when few of them match."""

_is_hash = re.compile(r"(?:[0-9a-fA-F]{2}){8,16}").fullmatch
"""Matches a hashed session key in hexadecimal, or a prefix long enough to be unique."""


class PinCommands:
    """Answers from this node's replica of the table; a refusal is an `AdminError`."""

    def __init__(self, mesh: Mesh, store: LmdbPins, serving: Serving) -> None:
        self._mesh = mesh
        self._store = store
        self._serving = serving

    async def search(
        self, pool: PoolName | None, backend: BackendName | None, limit: int
    ) -> tuple[PinView, ...]:
        """Return at most `limit` live pins, of one pool or backend if given."""
        shown = backend
        if pool == FORWARD and backend is not None:
            backend = code_of(backend)  # Several addresses may have this code.
        # Stop searching once all pins have been found.
        there = sum(
            count
            for (in_pool, at), count in self._store.counts().items()
            if pool in (None, in_pool)
            and (_is_listed(in_pool, at) if backend is None else at == backend)
        )
        limit = min(limit, there)
        found: list[PinView] = []
        after: SessionKey | None = None
        looks = SCAN_PINS
        while len(found) < limit:
            page, after = self._store.search(pool, backend, after, looks)
            looks = SCAN_PINS if len(page) > SCAN_PINS // 4 else SEARCHED_PINS
            now = self._mesh.clock.now()
            live = (
                PinView(**self._fields_of(key, pin, now))
                for key, pin in page
                if pin.is_live(now) and _is_listed(pin.pool, pin.backend)
            )
            wanted = (each for each in live if shown in (None, each.backend))
            found += islice(wanted, limit - len(found))
            if after is None:
                break
            await trio.lowlevel.checkpoint()
        return tuple(found)

    def explain(self, pool: PoolName, key: str) -> Explanation | None:
        """Return the details of the pin of `key`, which is written as a client sends it."""
        now = self._mesh.clock.now()
        if (known := self._find_forward(pool, key)) is not None:
            fields = self._fields_of(*known, now)
            return self._explanation(known[0], **fields, backend_state="not probed")
        if pool == FORWARD:
            return None
        found = pool_named(self._serving, pool)
        if (known := self._find(found, key)) is not None:
            session_key, name, fields = known[0], known[1].backend, _pin_fields(*known, now)
            found = self._serving.plane.pools.get(known[1].pool, found)  # A hash names its pool.
        elif (unrecorded := self._find_unrecorded(found, key)) is not None:
            proposal, cookie = unrecorded
            session_key = cookie.key
            name = cookie.backend
            fields = _cookie_fields(cookie, proposal, now)
        else:
            return None
        sessions = found.chooser.sessions.of_text(key.encode(errors="surrogateescape"), now)
        matching = [each.rule for each in sessions if each.key == session_key]
        fields["rule"] = _configured_source(fields["by"], matching or _rules_of(found))
        backend = found.backends.get(name)
        state = backend.state.value if backend is not None else "removed"
        endpoint = "" if backend is None else found.connector.endpoints.of(session_key, backend)
        reserve = found.reserve().get(name, "")
        return self._explanation(
            session_key, **fields, backend_state=state, reserve=reserve, endpoint=endpoint
        )

    def _fields_of(self, key: SessionKey, pin: Pin, now: float) -> dict[str, Any]:
        """Return `_pin_fields`; the backend of a forward proxy's client is an IP address."""
        ip = pinned_address(key, pin, lambda each: self._mesh.table.look_up(each, now))
        rule = _configured_source(pin.by.value, _rules_of(self._serving.plane.pools.get(pin.pool)))
        return _pin_fields(key, pin, now) | {"backend": ip or pin.backend, "rule": rule}

    def _explanation(self, session_key: SessionKey, **fields: Any) -> Explanation:
        primary, backup = self._mesh.holders(session_key)
        notes = self._mesh.pins.history.of(session_key)
        return Explanation(
            **fields,
            home=primary or "",
            backup=backup or "",
            history=tuple(PinChange(at=iso_time(note.at), what=note.what) for note in notes),
        )

    async def unpin(self, pool: PoolName, key: str) -> bool:
        """Delete the pin of `key` in the whole cluster; False if there was none."""
        if not self._unpin(pool, key):
            return False
        store = self._store
        if (reason := store.degraded) is None:
            try:
                await trio.to_thread.run_sync(store.sync)
            except (StoreError, RuntimeError) as error:  # The latter: no thread can be started.
                reason = str(error)
        if reason is not None:
            raise AdminError(
                503,
                "not_saved",
                f"the key is unpinned, but not on this node's disk ({reason}); make room there,"
                " or the pin may return after a crash",
            )
        return True

    def _unpin(self, pool: PoolName, key: str) -> bool:
        if (known := self._find_forward(pool, key)) is not None or pool == FORWARD:
            return known is not None and self._mesh.table.unpin(known[0])
        found = pool_named(self._serving, pool)
        if (unrecorded := self._find_unrecorded(found, key)) is not None:
            proposal, cookie = unrecorded  # Only a tombstone keeps the cookie from being followed.
            self._mesh.table.create_unclaimed(proposal, epoch=cookie.epoch)
        was_pinned = False
        for each in (found, *found.partners):  # Each may have a pin from before `sessions_of`.
            if (known := self._find(each, key)) is not None:
                self._mesh.table.unpin(endpoint_key(known[0]))
                was_pinned |= self._mesh.table.unpin(known[0])
        return was_pinned

    def _find(self, pool: Pool, key: str) -> tuple[SessionKey, Pin] | None:
        """Return the session key and the pin of `key`, by the first rule that leads to a pin.

        `key` may also be the hash that `search` lists, or the half of it that the dashboard shows.
        """
        now = self._mesh.clock.now()
        sessions = pool.chooser.sessions.of_text(key.encode(errors="surrogateescape"), now)
        for candidate in (*(each.key for each in sessions), *self._keys_beginning_with(key)):
            if (pin := self._mesh.table.look_up(candidate, now)) is not None:
                return candidate, pin
        return None

    def _find_forward(self, pool: PoolName, key: str) -> tuple[SessionKey, Pin] | None:
        """Do as `_find`, for a client of a forward proxy. A hash is found whatever `pool` is."""
        keys = self._keys_beginning_with(key)
        now = self._mesh.clock.now()
        keys += [endpoint_key(each) for each in keys]
        if pool == FORWARD:
            keys += forward_keys(key, self._serving.plane.listeners)
        pins = ((each, self._mesh.table.look_up(each, now)) for each in keys)
        return next(((each, pin) for each, pin in pins if pin and pin.pool == FORWARD), None)

    def _keys_beginning_with(self, digits: str) -> list[SessionKey]:
        """Return the session key whose hexadecimal form is `digits`, or begins with them."""
        if not _is_hash(digits):
            return []
        begin = bytes.fromhex(digits)
        if len(begin) == SESSION_KEY_BYTES:
            return [SessionKey(begin)]
        # The keys of the session's endpoint and of an inquiry differ only at their ends.
        page, _ = self._store.search(None, None, SessionKey(begin), 3)
        return [
            key for key, pin in page if key.startswith(begin) and _is_listed(pin.pool, pin.backend)
        ]

    def _find_unrecorded(self, pool: Pool, key: str) -> tuple[Proposal, LbCookie] | None:
        """If `key` is meshlb's own cookie without a pin, return a proposed pin and the cookie."""
        found = pool.chooser.unrecorded(
            key.encode(errors="surrogateescape"), self._mesh.clock.now()
        )
        if found is None or self._mesh.table.supersedes(found[1].key, found[1].epoch):
            return None
        return found


def _is_listed(pool: PoolName, backend: BackendName) -> bool:
    """Return False for an endpoint pin, which only adds an IP address to a session's main pin."""
    return pool == FORWARD or not is_endpoint(backend)


def _rules_of(pool: Pool | None) -> Sequence[KeyRule]:
    return (*pool.rules, *pool.chooser.sessions.id_rules) if pool else ()


def _configured_source(recorded: str, rules: Sequence[KeyRule]) -> str:
    """Return a pin's source as the configuration names it, if `rules` leave only one choice."""
    candidates = {rule.by for rule in rules if rule.kind.recorded_as == recorded}
    return candidates.pop().value if len(candidates) == 1 else recorded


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
