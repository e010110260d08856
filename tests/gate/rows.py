"""What the gate counts.

Requests, reconnects and messages are counted while the clock stands still, so their figures have
all that the node does at once, in C and in Python, and no periodic work. The other rows let time
pass, and so have the rest: timers, samples, the access log, replication and garbage collection.
"""

import itertools
import statistics
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import cache

from meshlb.upstream.session_meter import SAMPLES_PER_BURST
from tests.gate.clients import Browser, WebSocket
from tests.gate.cluster import KEYED_PATH, Cluster

PERIOD_S = 10
"""Nearly all periodic work of a node repeats within this time."""

WARM_UP_S = 2
WAKE_UPS_S = 30

ROUNDS = 3
"""The median of the rounds leaves out a garbage collection, or a table that grows."""


@dataclass(frozen=True, slots=True)
class Row:
    """One figure, and by how many percent it may rise without a reason."""

    count: Callable[[Cluster], float]
    unit: str = "instructions"
    tolerance_percent: float = 2.0


def wake_ups(cluster: Cluster) -> float:
    before = cluster.wake_ups()
    cluster.lockstep.run(WAKE_UPS_S)
    return (cluster.wake_ups() - before) * 60 / WAKE_UPS_S


@cache
def idle_second(cluster: Cluster) -> float:
    cluster.take_instructions()
    cluster.lockstep.run(PERIOD_S)
    return cluster.take_instructions("idle-second") / PERIOD_S


def request(cluster: Cluster) -> float:
    with closing(_unsampled_browser(cluster)) as browser:
        return _count_each(cluster, "request", browser.request, times=64)


def reconnect(cluster: Cluster) -> float:
    _unsampled_browser(cluster).close()
    with closing(WebSocket(cluster.lockstep, cluster.counted.port)) as client:
        return _count_each(cluster, "reconnect", client.reconnect, times=8)


def message(cluster: Cluster) -> float:
    with closing(WebSocket(cluster.lockstep, cluster.counted.port)) as client:
        return _count_each(cluster, "message", client.echo, times=64)


def busy_second(cluster: Cluster) -> float:
    with closing(Browser(cluster.lockstep, cluster.counted.port)) as browser:
        return _count_second(cluster, "busy-second", browser.request, per_s=40)


def session(cluster: Cluster) -> float:
    """Send new keys to the nodes in turn, so that the counted one has each role in its share."""
    idle, numbers, per_s = idle_second(cluster), itertools.count(), 18
    with ExitStack() as stack:
        browsers = itertools.cycle(
            [stack.enter_context(closing(Browser(cluster.lockstep, n.port))) for n in cluster.nodes]
        )

        def begin() -> None:
            next(browsers).request(KEYED_PATH, (("x-session", f"{next(numbers):016}"),))

        return (_count_second(cluster, "session", begin, per_s=per_s) - idle) / per_s


def _unsampled_browser(cluster: Cluster) -> Browser:
    """Return a browser that has used up the samples which the node takes until its clock moves."""
    browser = Browser(cluster.lockstep, cluster.counted.port)
    for _ in range(SAMPLES_PER_BURST):
        browser.request()
    return browser


def _count_each(cluster: Cluster, label: str, act: Callable[[], None], *, times: int) -> float:
    """Return the instructions of one call of `act`; the first round only warms up."""
    counts = []
    for _ in range(1 + ROUNDS):
        for _ in range(times):
            act()
        counts.append(cluster.take_instructions(label))
    return statistics.median(counts[1:]) / times


def _count_second(cluster: Cluster, label: str, act: Callable[[], None], *, per_s: int) -> float:
    """Return the instructions of a second in which `act` is called at an even pace."""

    def count(seconds: int) -> float:
        began_at = cluster.lockstep.now
        for done in range(1, seconds * per_s + 1):
            act()
            cluster.lockstep.run(began_at + done / per_s - cluster.lockstep.now)
        return cluster.take_instructions(label) / seconds

    count(WARM_UP_S)
    return count(PERIOD_S)


ROWS = {
    "wake-ups": Row(wake_ups, "wake-ups a minute", tolerance_percent=5.0),
    "idle-second": Row(idle_second, tolerance_percent=5.0),
    "session": Row(session),
    "request": Row(request),
    "reconnect": Row(reconnect),
    "message": Row(message),
    "busy-second": Row(busy_second, tolerance_percent=5.0),
}
"""The rows in the order of counting: those that need an idle cluster come first."""
