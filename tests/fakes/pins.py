"""Pins, proposals and a store for tests, with everything that a test does not care about."""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence

from meshlb.cluster.pins.interfaces import IncomingCopy
from meshlb.core.pins.digest import Buckets
from meshlb.core.pins.pin import NEVER, NO_BACKEND, Pin, Proposal
from meshlb.core.pins.quota import PinQuota
from meshlb.model import BackendName, KeySource, NodeName, PoolName, SessionKey
from meshlb.store.pins.bulk import PackedRun, RunTranslator, make_run
from meshlb.store.pins.names import NameNumbers
from meshlb.store.pins.packing import pack, unpack
from meshlb.wire.limits import RUN_PINS_MAX
from meshlb.wire.messages import Rank, TableRun

NOW = 1_700_000_000.0
TTL_S = 1_200.0


def a_key(number: int = 1, *, slot: int = 0) -> SessionKey:
    """A key in the given slot."""
    return SessionKey((slot << 6).to_bytes(2, "big") + number.to_bytes(14, "big"))


def a_pin(
    backend: str = "s1",
    *,
    pool: str = "app",
    by: KeySource = KeySource.HEADER,
    epoch: int = 0,
    rank: Rank = Rank.QUORATE,
    stamp_ms: int = 1_000,
    claimer: str = "n1",
    expires_at: float = NOW + TTL_S,
    ends_at: float = NEVER,
) -> Pin:
    return Pin(
        PoolName(pool),
        BackendName(backend),
        by,
        epoch,
        rank,
        stamp_ms,
        NodeName(claimer),
        expires_at,
        ends_at,
    )


def a_proposal(
    key: SessionKey,
    backend: str = "s1",
    *,
    ttl_s: float = TTL_S,
    max_age_s: float | None = None,
    moved_from: str = NO_BACKEND,
    moved_from_epoch: int = 0,
) -> Proposal:
    return Proposal(
        key,
        PoolName("app"),
        BackendName(backend),
        KeySource.HEADER,
        ttl_s,
        max_age_s,
        BackendName(moved_from),
        moved_from_epoch,
    )


def summed(records: Iterable[tuple[SessionKey, Pin]]) -> Buckets:
    """The sums of a table with these records."""
    buckets = Buckets()
    for key, pin in records:
        buckets.replace(key, None, pin)
    return buckets


class DictStore(dict[SessionKey, Pin]):
    """The store of a member as a dict. Only `put` keeps the sums up to date."""

    run_pins = RUN_PINS_MAX
    """Records of a run of a copy."""

    def __init__(self) -> None:
        super().__init__()
        self.before: dict[SessionKey, Pin] | None = None
        """The table that a copy has replaced."""
        self.buckets = Buckets()
        self.quota = PinQuota()
        self.contact = self
        self.names = NameNumbers()
        self.commits = 0
        self.unlogged: dict[SessionKey, Pin] = {}
        self._listed: list[SessionKey] = []
        self._ordered: list[SessionKey] = []

    def get(self, key: SessionKey) -> Pin | None:
        return super().get(key) or self.unlogged.get(key)

    def add_unlogged(self, pins: Mapping[SessionKey, Pin], frame: bytes) -> bool:
        self.unlogged |= pins
        return True

    def borrow(self, key: SessionKey, pin: Pin) -> None:
        self.unlogged[key] = pin

    def put(self, key: SessionKey, pin: Pin) -> None:
        self.unlogged.pop(key, None)
        self.buckets.replace(key, self.get(key), pin)
        self[key] = pin

    def scan(self, after: SessionKey | None, limit: int) -> list[tuple[SessionKey, Pin]]:
        if self._listed != (listed := [*self]):  # Sorting for each page would take seconds.
            self._listed, self._ordered = listed, sorted(listed)
        start = 0 if after is None else bisect_right(self._ordered, after)
        return [(key, self[key]) for key in self._ordered[start : start + limit]]

    def has_served_in_minority(self) -> bool:
        return False

    def commit(self) -> None:
        self.commits += 1

    def pack_run(self, after: SessionKey | None) -> PackedRun:
        page = [(key, pack(pin, self.names)) for key, pin in self.scan(after, self.run_pins)]
        return make_run(page, is_end=len(page) < self.run_pins)

    def incoming(self) -> DictCopy:
        return DictCopy(self.names, self.use)

    def use(self, records: dict[SessionKey, Pin], checksums: Sequence[int]) -> None:
        """Put a copy in the place of the table."""
        self.before = dict(self)
        self.clear()
        self.update(records)
        self.buckets.reset(checksums)

    @property
    def has_replaced(self) -> bool:
        return self.before is not None

    def replaced(
        self, after: SessionKey | None, limit: int
    ) -> tuple[list[tuple[SessionKey, Pin]], None]:
        assert self.before is not None
        return sorted(self.before.items()), None

    def drop_replaced(self) -> None:
        self.before = None


class DictCopy(IncomingCopy):
    """A copy of a peer's table while it arrives, in memory."""

    def __init__(
        self,
        names: NameNumbers,
        use: Callable[[dict[SessionKey, Pin], Sequence[int]], None],
    ) -> None:
        self._names, self._use = names, use
        self._translator = RunTranslator(names)
        self._records: dict[SessionKey, Pin] = {}

    def add(self, run: TableRun, now: float) -> None:
        for key, value in self._translator.translate(run, now):
            assert not self._records or key > next(reversed(self._records))
            self._records[SessionKey(key)] = unpack(value, self._names)

    def activate(self) -> None:
        self._use(self._records, self._translator.checksums)

    def abandon(self) -> None:
        """Nothing of it is anywhere."""
