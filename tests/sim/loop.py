"""The loop of a member in virtual time; every simulated member runs its machines in one."""

import math
from collections.abc import Callable

from meshlb.cluster.member_loop import MemberLoop
from tests.sim.world import Alarm, World

Call = Callable[[], None]


class SimLoop(MemberLoop):
    """As `meshlb.cluster.member_loop.RealTimeLoop`."""

    def __init__(
        self,
        world: World,
        act: Callable[[Call], None],
        *,
        now: Callable[[], float] | None = None,
        round_lag_s: Callable[[], float] = lambda: 0.0,
        timer_lag_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """Start without machines.

        Args:
            world: the world in which the process lives.
            act: runs a call in the process: later if that is paused, never if it has ended.
            now: reads the process's clock, if that is not the world's.
            round_lag_s: draws the delay between an event and its round.
            timer_lag_s: draws the delay between a deadline and its round.
        """
        super().__init__(
            now or (lambda: world.now), lambda call: world.after(round_lag_s(), act, call)
        )
        self._world, self._timer_lag_s = world, timer_lag_s
        self._alarm = Alarm(world, lambda: act(self.run_due))

    def _set_alarm(self, at: float) -> None:
        self._alarm.stop()
        if at < math.inf:
            self._alarm.set(self._world.now + max(0.0, at - self.now()) + self._timer_lag_s())
