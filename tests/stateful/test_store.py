"""The store against a dict: whatever is put, committed, swept, killed and reopened, both agree."""

import tempfile
from collections import Counter
from pathlib import Path

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from meshlb.core.pins.digest import live_hash
from meshlb.core.pins.pin import GRACE_S_MAX, Pin
from meshlb.model import SessionKey
from meshlb.store import LmdbPins
from tests.fakes.collaborators import NOBODY_IS_AWAY
from tests.fakes.pin_journal import begin_journal, killed
from tests.fakes.pins import NOW, a_key, a_pin

keys = st.integers(0, 4).map(a_key)
pins = st.builds(
    lambda backend, epoch, lives_s: a_pin(backend, epoch=epoch, expires_at=NOW + lives_s),
    st.sampled_from(["s1", "s2", ""]),
    st.integers(0, 3),
    st.sampled_from([10, 400, 1_000]),
)


class StoreAgainstDict(RuleBasedStateMachine):
    """`model` is what the store should hold, `retired` which of it a sweep found expired."""

    def __init__(self) -> None:
        super().__init__()
        self.directory = tempfile.TemporaryDirectory()
        self.store = LmdbPins(Path(self.directory.name), map_bytes=64 * 1024)
        self.store.tombstone_keeper.bind(NOBODY_IS_AWAY)
        self.model: dict[SessionKey, Pin] = {}
        self.retired: set[SessionKey] = set()
        self.now = NOW

    @initialize(has_journal=st.booleans())
    def start(self, has_journal: bool) -> None:
        if has_journal:
            begin_journal(self.store)

    @rule()
    def begin_journal(self) -> None:
        begin_journal(self.store)

    @rule(limit=st.integers(1, 2))
    def write_slice(self, limit: int) -> None:
        self.store.checkpoint_next_slice(limit)

    @rule(key=keys, pin=pins)
    def put(self, key: SessionKey, pin: Pin) -> None:
        self.store.put(key, pin)
        self.model[key] = pin
        self.retired.discard(key)

    @rule()
    def commit(self) -> None:
        self.store.commit()

    @rule(seconds=st.sampled_from([5, 100, 700]))
    def time_passes(self, seconds: int) -> None:
        self.now += seconds

    @rule()
    def sweep_everything(self) -> None:
        self.store.sweep(self.now)
        for key, pin in list(self.model.items()):
            grace_s = 0.0 if pin.is_tombstone else GRACE_S_MAX
            if pin.expires_at + grace_s <= self.now:
                del self.model[key]
                self.retired.discard(key)
            elif pin.expires_at <= self.now:
                self.retired.add(key)

    @rule(is_killed=st.booleans(), has_journal=st.booleans())
    def restart(self, is_killed: bool, has_journal: bool) -> None:
        folder = self.store.environment.directory
        if is_killed:
            self.store.commit()
            folder = killed(self.store, folder / "next")
        self.store.close()
        self.store = LmdbPins(folder, map_bytes=64 * 1024)
        self.store.tombstone_keeper.bind(NOBODY_IS_AWAY)
        if has_journal:
            begin_journal(self.store)

    @rule(key=keys)
    def get(self, key: SessionKey) -> None:
        assert self.store.get(key) == self.model.get(key)

    @precondition(lambda self: self.model)
    @rule(after=keys, limit=st.integers(1, 6))
    def scan(self, after: SessionKey, limit: int) -> None:
        expected = sorted((key, pin) for key, pin in self.model.items() if key > after)
        assert self.store.scan(after, limit) == expected[:limit]

    @invariant()
    def counts_agree(self) -> None:
        live = Counter(
            (pin.pool, pin.backend)
            for key, pin in self.model.items()
            if not pin.is_tombstone and key not in self.retired
        )
        assert self.store.counts() == live
        assert len(self.store) == live.total()
        assert self.store.buckets.total == live_hash(self.model.items(), 0.0)

    def teardown(self) -> None:
        self.store.close()
        self.directory.cleanup()


TestStoreAgainstDict = StoreAgainstDict.TestCase
TestStoreAgainstDict.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)
