"""What a mute covers."""

from types import SimpleNamespace

import pytest

from meshlb.admin.commands.muting import MuteCommands
from meshlb.cluster.transport.broadcasts import Receipt
from meshlb.monitoring.findings.dead_backends import with_summaries
from meshlb.monitoring.findings.finding import ERROR, WARNING
from meshlb.monitoring.findings.mutes import with_mutes
from meshlb.monitoring.rules.backends import BACKEND_DOWN, BACKEND_STARTING, PANIC
from tests.unit.monitoring.findings.echoed_verdict import Echo, verdict_with


@pytest.mark.parametrize(
    ("finding_type", "count", "holds"),
    [
        (BACKEND_DOWN, 1, True),
        (BACKEND_DOWN, 9, True),
        (PANIC, 1, True),
        (BACKEND_STARTING, 1, False),
    ],
)
async def test_a_mute_outlasts_the_grace_of_an_error(finding_type, count, holds) -> None:
    async def store(setting, slot, name, mute) -> Receipt:
        mutes.append(mute)
        return Receipt((), (), ())

    found = [finding_type(pool="app", backend=f"s{n}", reason="refused") for n in range(count)]
    mutes, verdict = [], verdict_with(Echo())
    verdict.report(each._replace(severity=WARNING) for each in found)
    (posted,) = with_summaries(found, ())
    await MuteCommands(SimpleNamespace(settings=lambda _: []), verdict, store).mute(posted.id, 600)
    later = with_mutes([each._replace(severity=ERROR) for each in found], mutes)
    assert {each.is_muted for each in later} == {holds}
