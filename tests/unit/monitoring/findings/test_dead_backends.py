"""Many dead backends of a pool are one incident for messages and mutes."""

from meshlb.cluster.backends.mute_overrides import Mute
from meshlb.monitoring.findings.dead_backends import with_summaries
from meshlb.monitoring.findings.finding import ERROR, Finding, Wording
from meshlb.monitoring.findings.legacy_ids import open_legacy_ids, without_legacy_posted
from meshlb.monitoring.findings.mutes import with_mutes
from meshlb.monitoring.messages.webhook_messages import start_notice
from meshlb.monitoring.rules.backends import BACKEND_DOWN


def dead(count: int) -> list[Finding]:
    return [BACKEND_DOWN(pool="app", backend=f"s{n}", reason="refused") for n in range(count)]


def test_a_summary_lasts_until_the_last_backend_is_back_and_ends_no_single_one() -> None:
    assert with_summaries(dead(3), ()) == dead(3)
    first, summary = with_summaries(dead(500), [dead(1)[0].id])
    assert (first, summary.extent) == (dead(1)[0], 500)
    assert [each.id for each in with_summaries(dead(1), [summary.id])] == [summary.id]
    assert with_summaries([], [summary.id]) == []


def test_a_muted_summary_returns_if_another_backend_dies() -> None:
    (summary,) = with_summaries(dead(9), ())
    mutes = [Mute(summary.id, 0, 9, covers_errors=True, backends=summary.extent)]
    assert all(each.is_muted for each in with_summaries(with_mutes(dead(9), mutes), [summary.id]))
    assert not any(each.is_muted for each in with_mutes(dead(10), mutes))


def test_the_joint_message_of_release_0_4_is_neither_repeated_nor_ended_early() -> None:
    text = "Backends s0, s1 of pool app are down"
    joint = Finding(ERROR, "backends_down", Wording(text), about={"pool": "app"}, subject=text)
    starts = {joint.id: start_notice(joint)}
    assert (without_legacy_posted(dead(2), starts), without_legacy_posted(dead(3), starts)) == (
        [],
        dead(3),
    )
    assert [n for n in range(4) if joint.id in open_legacy_ids(dead(n), starts)] == [1, 2, 3]
