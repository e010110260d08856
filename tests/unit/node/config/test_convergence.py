"""Each node converges on the last push, except in files that a reload has superseded."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio
from structlog.testing import capture_logs
from trio.testing import MockClock

from meshlb.core.configuration.common_file import MAIN_FILE_LABEL, digest_of, pack
from meshlb.core.consensus.value import Value
from meshlb.errors import AdminError
from meshlb.model import NodeName
from meshlb.node.config.applied_push import push_record_file
from meshlb.node.config.common_file import (
    CHECK_EVERY_S,
    NEEDS_UPGRADE_MESSAGE,
    REPORTS_S_MAX,
    RUNNING_CONFIG,
    SKIPPED_MESSAGE,
    RunningConfig,
)
from meshlb.node.config.comparison import SETTLE_S
from meshlb.node.config.file_reports import REPORT_BYTES_MAX, FilesReport, OtherFile
from tests.fakes.certificates import Authority
from tests.tasks import running_tasks
from tests.unit.config.samples import MINIMAL
from tests.unit.node.config.pushing_cluster import (
    ALI,
    BEA,
    LABEL,
    NAMES,
    NEW_FILE,
    WITH_TLS,
    WITH_USERS,
    Cluster,
    Member,
    cut_off_with_two_users,
    pair_for,
    reconnect,
    users_at,
)
from tests.unit.node.config.pushing_cluster import cluster as cluster

USERS = "lists/users"


def new_node(cluster: Cluster, folder: Path, files: dict[str, bytes]) -> Member:
    """Return a fourth node that has these files, and has not met the members yet."""
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return Member(NodeName("lb-4"), cluster, folder)


async def run_first_round(member: Member) -> None:
    async with running_tasks(member.common.run):
        await trio.sleep(REPORTS_S_MAX + 2)


def as_pushed_by_0_10_0(cluster: Cluster) -> None:
    agreed = cluster.agreed
    assert agreed.file is not None
    cluster.value = Value(pack(replace(agreed, file=agreed.file._replace(is_tracked=False))), 0)


@pytest.mark.parametrize("name", ["node.toml", USERS])
async def test_a_new_node_keeps_a_file_that_a_reload_has_superseded(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path, name: str
) -> None:
    pushed = {"node.toml": WITH_USERS, USERS: ALI + BEA}
    own = {"node.toml": WITH_USERS + b"# from a tool", USERS: ALI}
    await cluster.members[NAMES[0]].push(WITH_USERS, attachments={USERS: ALI + BEA})
    await trio.sleep(1)
    cluster.members[NAMES[1]].reload({name: own[name]})
    await trio.sleep(1)
    assert cluster.agreed.file.superseded == (
        (USERS if name == USERS else MAIN_FILE_LABEL, "lb-2"),
    )

    new = new_node(cluster, tmp_path / "lb-4", own)  # No member is there to report anything.
    await run_first_round(new)
    got = {each: (tmp_path / "lb-4" / each).read_bytes() for each in own}
    assert got == pushed | {name: own[name]}
    assert new.common.is_current


async def test_a_reload_without_a_majority_supersedes_the_push_before_its_note(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path
) -> None:
    first = cluster.members[NAMES[0]]
    await first.push(WITH_USERS, attachments={USERS: ALI + BEA})
    await trio.sleep(1)
    first.is_cut_off = True
    first.reload({USERS: ALI})
    await trio.sleep(1)
    assert cluster.agreed.file.superseded == ()
    new = new_node(cluster, tmp_path / "lb-4", {"node.toml": WITH_USERS, USERS: ALI})
    cluster.greet(new)
    await run_first_round(new)
    assert (tmp_path / "lb-4" / USERS).read_bytes() == ALI


async def test_a_start_with_other_files_supersedes_the_push_like_a_reload(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path
) -> None:
    await cluster.members[NAMES[0]].push()
    await run_first_round(new_node(cluster, tmp_path / "lb-4", {"node.toml": NEW_FILE}))
    restarted = new_node(cluster, tmp_path / "lb-4", {"node.toml": MINIMAL.encode()})
    await run_first_round(restarted)
    assert restarted.file.has_content(MINIMAL.encode())
    assert cluster.agreed.file.superseded == ((MAIN_FILE_LABEL, "lb-4"),)


@pytest.mark.parametrize("sent", [None, {}, {USERS: ALI + BEA}])
async def test_a_node_that_the_tool_has_missed_is_named_until_a_push_has_the_right_list(
    mock_clock: MockClock, cluster: Cluster, sent: dict[str, bytes] | None
) -> None:
    first, second, _ = cluster.members.values()
    away = await cut_off_with_two_users(cluster)
    for member in first, second:
        member.reload({USERS: ALI})
    await trio.sleep(1)
    if sent is not None:  # A push without the list, or with a stale copy, changes nothing in this.
        await first.push(WITH_USERS + b"# more", attachments=sent)
    await reconnect(cluster, away)
    assert users_at(cluster) == [ALI, ALI, ALI + BEA]
    named = {"lb-3": f"it differs from lb-1 in the file {USERS}"}
    assert first.pushing.differing_members() == named
    assert not away.pushing.runs_shared_file

    await first.push(WITH_USERS + b"# more", attachments={USERS: ALI})
    await trio.sleep(1)
    assert (users_at(cluster), first.pushing.differing_members()) == ([ALI] * 3, {})
    assert cluster.agreed.file.superseded == ()


async def test_a_node_at_an_earlier_push_is_named_even_if_only_a_secret_differs(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, second, _ = cluster.members.values()
    away = await cut_off_with_two_users(cluster)
    await first.push(WITH_USERS + b"# missed")
    await trio.sleep(1)
    for member in first, second:
        member.reload({"node.toml": WITH_USERS + b"# from a tool"})
    await reconnect(cluster, away)
    assert first.pushing.differing_members() == {"lb-3": "it runs the file of an earlier push"}
    await first.push(WITH_USERS + b"# from a tool")  # Nobody has edited lb-3, so no force.
    assert cluster.all_use(WITH_USERS + b"# from a tool")


async def test_a_tool_has_time_to_replace_its_own_file_node_by_node(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first = cluster.members[NAMES[0]]
    await first.push(WITH_USERS, attachments={USERS: ALI + BEA})
    await trio.sleep(1)
    for member in cluster.members.values():
        member.reload({USERS: ALI})
    await trio.sleep(1)
    first.reload({USERS: BEA})
    await trio.sleep(1)
    assert first.pushing.differing_members() == {}
    await trio.sleep(SETTLE_S)
    assert [*first.pushing.differing_members()] == ["lb-1"]


@pytest.mark.parametrize("is_outside_by", ["watch_certificates", "--without-files", "nothing"])
async def test_certificates_may_differ_if_they_are_watched_or_were_not_sent(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path, is_outside_by: str
) -> None:
    first, second, _ = cluster.members.values()
    main = WITH_TLS + b"[node]\nwatch_certificates = true\n" * (
        is_outside_by == "watch_certificates"
    )
    await first.push(main, attachments=pair_for(tmp_path, "shop.example"))
    await trio.sleep(1)
    second.reload(renewed := pair_for(tmp_path, "shop.example"))
    await trio.sleep(1)
    if is_outside_by == "--without-files":
        await first.push(main + b"# more", is_forced=True)
    await trio.sleep(CHECK_EVERY_S)
    assert second.file.path.with_name("pem").read_bytes() == renewed["pem"]
    assert [*first.pushing.differing_members()] == (["lb-2"] if is_outside_by == "nothing" else [])


@pytest.mark.parametrize("node_table", [b"", b"[node]\nwatch_certificates = true\n"])
async def test_revocation_lists_are_compared_even_if_watched_or_after_a_push_without_files(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path, node_table: bytes
) -> None:
    first, second, _ = cluster.members.values()
    main = WITH_TLS.replace(b'"key" }', b'"key", client_ca = "ca", client_crl = "crl" }')
    main += node_table
    files = pair_for(tmp_path, "shop.example")
    ca = Authority(tmp_path)
    files |= {"ca": ca.ca.read_bytes(), "crl": ca.revoking()}
    await first.push(main, attachments=files)
    await trio.sleep(1)
    newer = ca.revoking(ca.sign("thief"))
    for member in first, second:
        member.reload({"crl": newer})
    await trio.sleep(1)
    named = {"lb-3": "it differs from lb-1 in the file crl"}
    assert first.pushing.differing_members() == named
    await first.push(main + b"# more")
    await trio.sleep(1)
    assert first.pushing.differing_members() == named


async def test_an_unchanged_list_does_not_replace_one_that_a_node_has_kept_on_its_return(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, second, away = cluster.members.values()
    cluster.live.remove(away.name)
    away.is_deaf = away.is_cut_off = True
    await first.push(WITH_USERS, attachments={USERS: ALI + BEA})
    await trio.sleep(1)
    for member in second, away:
        member.reload({USERS: ALI})
    await trio.sleep(1)  # The record notes the reload before the other node returns.
    assert dict(cluster.agreed.file.superseded) == {USERS: second.name}
    await reconnect(cluster, away)
    assert users_at(cluster) == [ALI + BEA, ALI, ALI]
    await first.push(WITH_USERS + b"# more", attachments={USERS: ALI + BEA})
    assert users_at(cluster) == [ALI + BEA, ALI, ALI]


@pytest.mark.parametrize("name", [USERS, "d/a.toml"])
@pytest.mark.parametrize("when", ["before", "during", "before and during", "never"])
async def test_a_node_that_catches_up_keeps_and_logs_a_copy_of_what_a_tool_has_written(
    mock_clock: MockClock, cluster: Cluster, name: str, when: str
) -> None:
    first, _, away = cluster.members.values()
    main = b'include = ["d/*.toml"]\n' + WITH_USERS
    await first.push(main, attachments={USERS: ALI + BEA, "d/a.toml": b"# 1"})
    await trio.sleep(1)
    cluster.live.remove(away.name)
    away.is_deaf = away.is_cut_off = True
    await first.push(main, attachments=(pushed := {USERS: ALI, "d/a.toml": b"# 2"}))
    path = away.file.path.parent / name
    try_settings = away.try_pushed_settings

    async def try_while_a_tool_writes(*arguments: Any, **options: Any) -> None:
        path.write_text("# during")
        await try_settings(*arguments, **options)

    if "before" in when:
        path.write_text("# before")
    if "during" in when:
        away.try_pushed_settings = try_while_a_tool_writes
    with capture_logs() as events:
        await reconnect(cluster, away)

    written = [f"# {word}" for word in ("before", "during") if word in when]
    kept = {str(copy): copy.read_text() for copy in path.parent.glob(f"{path.name}.before-push-*")}
    logged = [kept[copy] for event in events for copy in event.get("copies", ())]
    assert path.read_bytes() == pushed[name]
    assert ({*kept.values()} - {"# 1"}, logged) == ({*written}, written[-1:])


async def test_only_a_forced_push_replaces_a_certificate_by_that_of_another_site(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path
) -> None:
    first = cluster.members[NAMES[0]]
    await first.push(WITH_TLS, attachments=pair_for(tmp_path, "shop.example"))
    await trio.sleep(1)
    other = pair_for(tmp_path, "other.example")
    for name, content in other.items():
        first.file.path.with_name(name).write_bytes(content)
    preview = await first.pushing.preview(WITH_TLS, attachments=other, by="me", is_forced=False)
    assert {*preview.nodes["lb-1"].changes} == {"file key: replaced", "file pem: replaced"}
    with pytest.raises(AdminError) as caught:
        await first.push(WITH_TLS, attachments=other)
    assert len(caught.value.faults) == len(NAMES)
    assert "for shop.example, but the new one is for other.example" in caught.value.faults[0]
    assert (await first.push(WITH_TLS, attachments=other, is_forced=True)).number == 2


async def test_the_pushes_of_a_former_cluster_count_for_nothing(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path
) -> None:
    first = cluster.members[NAMES[0]]
    for number in range(3):
        await first.push(NEW_FILE + b"# %d" % number)
    await run_first_round(new_node(cluster, tmp_path / "lb-4", {}))
    cluster.value = None
    await first.push(NEW_FILE)
    returning = new_node(cluster, tmp_path / "lb-4", {})
    assert returning.common.running_config.number == 3
    await run_first_round(returning)
    assert returning.common.running_config == RunningConfig(1, digest_of(NEW_FILE))


async def test_a_record_that_has_lost_pushes_brings_no_removed_user_back(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first = cluster.members[NAMES[0]]
    await first.push(WITH_USERS, attachments={USERS: ALI + BEA})
    from_a_stale_voter = cluster.value
    await first.push(WITH_USERS, attachments={USERS: ALI})
    cluster.value = from_a_stale_voter
    await trio.sleep(CHECK_EVERY_S + 1)
    assert users_at(cluster) == [ALI] * 3
    assert [*dict(cluster.agreed.file.superseded)] == [USERS]


@pytest.mark.parametrize("is_tracked", [False, True])
@pytest.mark.parametrize("members_run", ["pushed pushed", "pushed waiting", "pushed other", ""])
async def test_members_of_0_10_0_make_no_notes_so_all_must_run_the_push(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path, members_run: str, is_tracked: bool
) -> None:
    await cluster.members[NAMES[0]].push()
    if not is_tracked:
        as_pushed_by_0_10_0(cluster)
    new = new_node(cluster, tmp_path / "lb-4", {})
    reports = {
        "pushed": RunningConfig(1, digest_of(NEW_FILE)),
        "waiting": RunningConfig(1, b"earlier", (NEEDS_UPGRADE_MESSAGE,)),
        "other": RunningConfig(1, b"other"),
    }
    for name, word in zip(NAMES, members_run.split(), strict=False):
        new.hear(name, RUNNING_CONFIG, reports[word])
    await run_first_round(new)
    is_applied = "other" not in members_run and (is_tracked or bool(members_run))
    assert new.file.has_content(NEW_FILE) == is_applied
    assert new.common.running_config.faults == (() if is_applied else (SKIPPED_MESSAGE,))


@pytest.mark.parametrize(("own", "is_applied"), [(ALI + BEA, True), (BEA, False)])
async def test_a_push_of_0_10_0_replaces_only_a_list_that_is_known_to_be_older(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path, own: bytes, is_applied: bool
) -> None:
    for users in ALI + BEA, ALI:
        await cluster.members[NAMES[0]].push(WITH_USERS, attachments={USERS: users})
    as_pushed_by_0_10_0(cluster)
    new = new_node(cluster, tmp_path / "lb-4", {"node.toml": WITH_USERS, USERS: own})
    for name in NAMES:
        new.hear(name, RUNNING_CONFIG, RunningConfig(2, digest_of(WITH_USERS)))
    await run_first_round(new)
    assert (tmp_path / "lb-4" / USERS).read_bytes() == (ALI if is_applied else own)
    assert ("may be newer" in str(new.common.running_config.faults)) != is_applied


async def test_an_upgraded_node_notes_what_a_tool_has_replaced_under_0_10_0(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path
) -> None:
    await cluster.members[NAMES[0]].push(WITH_USERS, attachments={USERS: ALI + BEA})
    as_pushed_by_0_10_0(cluster)
    (folder := tmp_path / "lb-4").mkdir()
    push_record_file(folder, LABEL).save((1, digest_of(WITH_USERS)))
    await run_first_round(new_node(cluster, folder, {"node.toml": WITH_USERS, USERS: ALI}))
    assert (folder / USERS).read_bytes() == ALI
    assert cluster.agreed.file.superseded == ((USERS, "lb-4"),)


async def test_a_report_of_many_files_is_cut_to_fit_a_message(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, second, _ = cluster.members.values()
    others = tuple(OtherFile(f"{number:88}", b"abcd", True) for number in range(1_000))
    first.common.files.set_own(FilesReport(b"a", others))
    assert len(second.common.files.of_peers[first.name].others) == REPORT_BYTES_MAX // 100
