"""The durations of flushes show whether a disk is sick."""

import pytest

from meshlb.cluster.values.disk_sensor import FLUSH_BYTES_MAX, HUNG_S, RECENT_S, DiskSensor
from meshlb.core.fitness.checks import Check
from meshlb.model import NodeName


class Disk:
    def __init__(self) -> None:
        self.now = 0.0
        self.sensor = DiskSensor(lambda: self.now)

    def flush(self, took_s: float, size_bytes: int = 100) -> dict[Check, bool]:
        """Return the readings just before the end of a flush."""

        def write() -> dict[Check, bool]:
            self.now += took_s
            return self.failing()

        return self.sensor.timed(write, size_bytes)()

    def failing(self, failure: str | None = None) -> dict[Check, bool]:
        readings = self.sensor.readings(NodeName("a"), failure, needs_proof=True)
        return {each.check: each.is_failing for each in readings}


@pytest.mark.parametrize(
    ("flushes_s", "size_bytes", "is_slow"),
    [
        ([0.2, 0.03, 0.2] * 3, FLUSH_BYTES_MAX, True),
        ([0.2, 0.03, 0.2] * 3, FLUSH_BYTES_MAX + 1, False),
        ([0.001, 0.001, 1.0], 1, False),
        ([0.085, 0.002, 0.004, 0.001] * 5, 1, True),
        ([0.2, *[0.001] * 9] * 10, 1, False),
        ([0.07] * 9, 1, None),
    ],
)
def test_a_disk_is_slow_if_small_flushes_keep_taking_long(flushes_s, size_bytes, is_slow) -> None:
    disk = Disk()
    for took_s in flushes_s:
        disk.flush(took_s, size_bytes)
    assert disk.failing().get(Check.DISK_SLOW) is is_slow
    disk.now += RECENT_S
    disk.flush(0.001)
    assert not any(disk.failing().values())


def test_a_hung_and_a_failed_disk_are_told_apart() -> None:
    disk = Disk()
    assert disk.flush(HUNG_S + 0.1) == {Check.DISK_HUNG: True}
    assert disk.failing("no room") == {Check.DISK_FAILED: True}
