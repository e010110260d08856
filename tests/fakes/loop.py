"""A member's loop whose rounds a test runs itself."""

from collections.abc import Callable

from meshlb.cluster.member_loop import MemberLoop
from meshlb.cluster.pins.interfaces import LocalTable
from meshlb.cluster.pins.replicated_pins import ReplicatedPins
from meshlb.core.pins.log import ReplicationLog
from meshlb.model import BootId


class ManualLoop(MemberLoop):
    """Notes what it is asked to call and when, and calls nothing."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.soon: list[Callable[[], None]] = []
        self.alarms: list[float] = []
        super().__init__(now, self.soon.append)

    def _set_alarm(self, at: float) -> None:
        self.alarms[:] = [at]

    def end_batch(self) -> None:
        """Call what was to be called after the present events."""
        calls, self.soon[:] = self.soon[:], []
        for call in calls:
            call()


class ManualPins(ReplicatedPins):
    """The pins of a member, alone in such a loop."""

    def __init__(self, table: LocalTable, boot_id: int, now: Callable[[], float]) -> None:
        super().__init__(table, log=ReplicationLog(BootId(boot_id)), loop=ManualLoop(now), now=now)
        self.is_backend_down.bind(lambda pin: False)
        self.is_member_synced.bind(lambda name: False)

    def run_once(self) -> None:
        """Run a round, which is on time."""
        self.lane.run_round(self._now())
