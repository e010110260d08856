"""Which limits count as near, and which redundancy as lost."""

import os
import resource
import subprocess
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest
import trio

from meshlb.monitoring.facts.machine_limits import measure
from meshlb.monitoring.facts.reached_limits import ReachedLimits, ephemeral_port_usages
from meshlb.monitoring.findings.finding import id_of
from meshlb.monitoring.findings.legacy_ids import legacy_ids
from meshlb.monitoring.rules.outlook import (
    ResourceUsage,
    disk_usages,
    floating_address_findings,
    voter_findings,
)

LAST = "One more failure loses the majority"


@pytest.mark.parametrize(
    ("voters", "live", "proven", "texts"),
    [
        ("a", "a", "a", []),
        ("ab", "ab", "ab", []),
        ("abc", "abd", "abc", [LAST]),
        ("abc", "a", "abc", ["Too few voters are left"]),
        ("abcde", "abcd", "abcd", []),
        ("abc", "abc", "ab", ["Voter c does not vote yet", LAST]),
    ],
)
def test_voters_are_reported_if_a_spare_one_is_lost(voters, live, proven, texts) -> None:
    assert [each.text for each in voter_findings(frozenset(voters), {*live}, {*proven})] == texts


def test_a_voter_behind_a_cut_is_not_said_to_copy_data() -> None:
    cut, copying = (
        next(voter_findings(frozenset("ab"), {*"ab"}, "a", unconnected=e)) for e in "bx"
    )
    assert (cut.text, cut.id) == ("Voter b is not connected", copying.id)
    assert "disk" not in cut.detail


def test_three_of_five_voters_are_told_how_to_forget_the_others() -> None:
    (finding,) = voter_findings(frozenset("abcde"), {*"abc"}, {*"abc"})
    assert "d, e" in finding.detail
    assert "`meshlb forget NAME`" in finding.detail


def test_an_address_is_reported_after_a_failure_and_until_two_can_hold_it() -> None:
    assert not [
        *floating_address_findings("::2", ["a"], []),
        *floating_address_findings("::2", ["a", "c"], ["b is dead"]),
    ]
    one, none = (
        *floating_address_findings("::2", ["a"], ["b is dead"]),
        *floating_address_findings("::2", [], ["b is dead"]),
    )
    assert (one.text, one.id) == ("Only a can hold the floating address ::2", none.id)


@pytest.mark.parametrize(
    ("mib", "free_mib", "inodes", "near"),
    [(10**6, 10**4, 0, []), (64, 30, 9, []), (8_000, 700, 9, ["bytes"]), (64, 30, 99, ["inodes"])],
)
def test_a_disk_is_judged_by_share_and_amount(mib, free_mib, inodes, near) -> None:
    about = os.statvfs_result((0, 1 << 20, mib, free_mib, free_mib, inodes, 5, 5, 0, 255))
    assert [each.limit for each in disk_usages(Path("/"), about) if each.is_near()] == near


def test_descriptors_of_other_processes_and_tracked_connections_are_read(tmp_path: Path) -> None:
    (tmp_path / "netfilter").mkdir()
    (tmp_path / "netfilter/nf_conntrack_count").write_text("90\n")
    (tmp_path / "netfilter/nf_conntrack_max").write_text("100\n")
    with subprocess.Popen(["cat"], stdin=-1, stdout=-1, bufsize=0) as child:
        child.stdin.write(b"?")
        child.stdout.read(1)
        resource.prlimit(child.pid, resource.RLIMIT_NOFILE, (3, 3))
        found = measure([tmp_path / "missing"], [os.getpid(), child.pid], tmp_path)
    assert [(each.used, each.is_near()) for each in found] == [(3, True), (90, True)]


def test_a_burst_is_ignored_and_a_near_limit_does_not_flap() -> None:
    limits, shown = ReachedLimits(None), []  # type: ignore[arg-type]  # The test says what is used.
    for used in (90, 10, 78, 78, 81, 81, 78, 70):
        limits.update_near([ResourceUsage("ports", "", used, 100, "")])
        shown += [each.used for each in limits.near()]
    assert shown == [81, 78]


def test_pools_share_the_local_ports_towards_one_address() -> None:
    def pool(address: str, protocol: str = "http1"):
        backend = SimpleNamespace(address=address, node_connections=43, endpoints=())
        return SimpleNamespace(backends={"s": backend}, settings=SimpleNamespace(protocol=protocol))

    found = ephemeral_port_usages(
        [pool("a:80"), pool("a:80"), pool("a:81"), pool("a:81", "h2")], 100
    )
    assert [(each.used, each.is_near()) for each in found] == [(86, True), (43, False)]


async def test_measuring_goes_on_while_no_thread_can_be_started(
    monkeypatch, autojump_clock
) -> None:
    in_thread = AsyncMock(side_effect=RuntimeError("can't start new thread"))
    monkeypatch.setattr(trio.to_thread, "run_sync", in_thread)
    with trio.move_on_after(60):
        await ReachedLimits(MagicMock())._watch_near_limits()
    assert in_thread.await_count > 1


def test_the_lack_of_a_spare_voter_keeps_the_id_of_its_released_text() -> None:
    released = id_of("redundancy", "One more failure stops writes")
    assert legacy_ids([*voter_findings(frozenset("abc"), {*"ab"}, {*"ab"})]) == {released: released}
