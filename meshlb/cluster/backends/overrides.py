"""Operators' overrides of backend states and settings, the same on all nodes: the latest one wins.

`Overrides` owns their order, and keeps them on disk. `OverrideGossip` brings each one to every
member: a new override is sent to all, each member that did not know it forwards it, and each new
stream starts with all known overrides. So an override also reaches members that were away, and
those that its origin cannot reach.

Must not know health checks or routing, which are notified of each change.

Spec: protocol/spec/replication.md, "Overrides"; protocol/spec/broadcast.md, "Topics".
"""

from collections.abc import Callable, Iterable
from typing import Any, Final, TypeVar

import structlog

from meshlb.cluster.transport.broadcasts import Broadcasts, Receipt
from meshlb.cluster.transport.link import Link
from meshlb.errors import MeshlbError
from meshlb.model import WEIGHT_MAX, BackendName, BackendState, NodeName, PoolName
from meshlb.store.files import ClusterFile
from meshlb.wire.codec import decode, encode
from meshlb.wire.limits import MESSAGES_PER_FRAME_MAX
from meshlb.wire.messages import BackendOverride, Message, Override, Payload, SettingOverride
from meshlb.wire.topics import PayloadCodec, Topic

OVERRIDES_MAX: Final = MESSAGES_PER_FRAME_MAX
"""The number of states and settings with an override: as many as fit one batch, on a stream and on
disk. Further ones are ignored."""

VALUE_BYTES_MAX: Final = 2_048
"""The size of a setting's packed value, so that all overrides fit the outbox of a new stream.
Longer ones are refused."""

STAMP_MS_MAX: Final = 2**64 - 1
"""The largest timestamp that a message can carry."""

OPERATOR_STATES: Final = frozenset(
    {BackendState.UP, BackendState.DRAINING, BackendState.MAINTENANCE}
)
"""The states that an operator may set; `UP` leaves the decision to health checks."""

_log = structlog.get_logger("meshlb.cluster")


T = TypeVar("T")


class OverrideLimitError(MeshlbError):
    """An override exceeds a limit; nothing has changed."""


class Setting(PayloadCodec[T]):
    """A setting that operators can override.

    Attributes:
        name: the name that identifies the setting on the wire.
    """

    def __init__(
        self, name: str, form: type[T], is_valid: Callable[[T], bool] = lambda value: True
    ) -> None:
        """`form` is the type of its values; see `PayloadCodec`."""
        super().__init__(form)
        self.name, self._is_valid = name, is_valid

    def value_of(self, override: SettingOverride | None) -> T | None:
        """Return the value of an override; None if there is none, or it is reset or malformed."""
        if override is None or not override.value:
            return None
        try:
            value = self.unpack(override.value)
        except ValueError:
            return None
        return value if self._is_valid(value) else None


WEIGHT: Final = Setting("weight", int, lambda weight: weight <= WEIGHT_MAX)
"""The weight of a backend; its scope is the pool."""

_Subject = tuple[str, ...]
"""What is overridden: a pool and a backend, or a setting, a scope and a name."""


def _subject_of(override: Override) -> _Subject:
    if isinstance(override, BackendOverride):
        return override.pool, override.backend
    return override.setting, override.scope, override.name


def _is_acceptable(override: Override) -> bool:
    if isinstance(override, BackendOverride):
        return override.state in OPERATOR_STATES
    return len(override.value) <= VALUE_BYTES_MAX


class Overrides:
    """The latest override of each backend's state and of each setting, as known to this node."""

    def __init__(self, me: NodeName, file: ClusterFile[Iterable[Override]]) -> None:
        """Load the overrides in `file`.

        Raises:
            StoreError: the saved overrides cannot be read.
        """
        self._me = me
        self._file = file
        self._latest: dict[_Subject, Override] = {}
        for override in file.load() or ():
            self.apply(override)
        self._is_saved = True

    def make(
        self, pool: PoolName, backends: Iterable[BackendName], state: BackendState, *, wall_ms: int
    ) -> list[BackendOverride]:
        """Create overrides for this node's operator, later than all others of these backends."""
        assert state in OPERATOR_STATES
        overrides = []
        for backend in backends:
            stamp_ms = self._next_stamp((pool, backend), wall_ms)
            overrides.append(BackendOverride(pool, backend, state, stamp_ms, self._me))
            self.apply(overrides[-1])
        self.save()
        return overrides

    def make_setting(
        self, setting: Setting[T], scope: str, name: str, value: T | None, *, wall_ms: int
    ) -> SettingOverride:
        """Create an override of a setting for this node's operator; None resets the setting.

        Raises:
            OverrideLimitError: the value is too long, or there are too many overrides.
        """
        packed = Payload(b"") if value is None else setting.pack(value)
        stamp_ms = self._next_stamp((setting.name, scope, name), wall_ms)
        override = SettingOverride(setting.name, scope, name, packed, stamp_ms, self._me)
        if not self.apply(override):
            raise OverrideLimitError(
                f"a cluster keeps at most {OVERRIDES_MAX:,} overrides of up to"
                f" {VALUE_BYTES_MAX:,} bytes; it has {len(self._latest):,}, and this one has"
                f" {len(packed):,} bytes. Change the configuration file instead"
            )
        self.save()
        return override

    def _next_stamp(self, subject: _Subject, wall_ms: int) -> int:
        known = self._latest.get(subject)
        return min(max(wall_ms, known.stamp_ms + 1 if known else 0), STAMP_MS_MAX)

    def apply(self, override: Override) -> bool:
        """Apply an override; return True if it was new. `save` writes it to disk."""
        subject = _subject_of(override)
        known = self._latest.get(subject)
        if not _is_acceptable(override):
            return False
        if known is None:
            if len(self._latest) >= OVERRIDES_MAX:
                return False
        elif (override.stamp_ms, override.by) <= (known.stamp_ms, known.by):
            return False
        self._latest[subject] = override
        self._is_saved = False
        return True

    def save(self) -> None:
        """Write overrides that are not on disk yet; disk errors are logged, and fail no command."""
        if not self._is_saved:
            self._is_saved = self._file.try_to_save(
                tuple(self._latest.values()),
                _log.error,
                "cannot save backend overrides; retrying, as this node would lose them if it"
                " stopped",
            )

    def latest(self, pool: PoolName, backend: BackendName) -> BackendOverride | None:
        """Return the latest override of a backend's state, or None."""
        override = self._latest.get((pool, backend))
        assert not isinstance(override, SettingOverride)
        return override

    def setting(self, setting: Setting[Any], scope: str, name: str) -> SettingOverride | None:
        """Return the latest override of a setting, which may be a reset, or None."""
        override = self._latest.get((setting.name, scope, name))
        assert not isinstance(override, BackendOverride)
        return override

    def settings(self, setting: Setting[Any]) -> list[SettingOverride]:
        """Return the latest overrides of a setting, for all scopes and names."""
        return [
            override
            for override in self._latest.values()
            if isinstance(override, SettingOverride) and override.setting == setting.name
        ]

    def all(self) -> tuple[Override, ...]:
        """Return the latest override of each state and setting, ordered by their first ones."""
        return tuple(self._latest.values())


BACKEND_STATE: Final = Topic("backend-state", Payload)


class OverrideGossip:
    """Brings overrides to every member of the cluster."""

    def __init__(
        self,
        overrides: Overrides,
        *,
        broadcasts: Broadcasts,
        on_news: Callable[[Override], None],
        send_to_all: Callable[[Message, NodeName], None],
    ) -> None:
        """Start to listen on `broadcasts`.

        Args:
            overrides: the overrides of this node.
            broadcasts: carries overrides for which an operator awaits acknowledgements.
            on_news: called with each new override from another node.
            send_to_all: sends a message on all streams except the one to the given member.
        """
        self._overrides = overrides
        self._broadcasts = broadcasts
        self._on_news = on_news
        self._tell_all = send_to_all
        broadcasts.handle(BACKEND_STATE, self._receive_broadcast)

    def send_all(self, link: Link) -> None:
        """Send all known overrides on a new stream."""
        link.send(*self._overrides.all())

    def receive(self, teller: NodeName, messages: Iterable[Message]) -> None:
        """Apply the overrides among `messages`, and forward those that are new."""
        for message in messages:
            if isinstance(message, Override) and self._overrides.apply(message):
                self._on_news(message)
                self._tell_all(message, teller)
        self._overrides.save()

    def _receive_broadcast(self, sender: NodeName, payload: Payload) -> None:
        self.receive(sender, decode(payload))

    async def broadcast(self, override: Override) -> Receipt:
        """Send an override to all members; the receipt says which have acknowledged it."""
        return await self._broadcasts.broadcast(BACKEND_STATE, Payload(encode([override])))
