"""After a push, all members include the same files."""

import os
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from meshlb.core.configuration.common_file import AttachedFile, PushedFile
from meshlb.errors import AdminError, ConfigError
from meshlb.node.config.pushed_includes import include_changes_for
from tests.unit.config.samples import MAIN_FILE, MINIMAL, team_file, write_files
from tests.unit.node.config.pushing_cluster import NAMES, Cluster, Member
from tests.unit.node.config.pushing_cluster import cluster as cluster


async def push(cluster: Cluster, teams: str, main: str = MAIN_FILE, **options: bool) -> str:
    """Push a file for each letter in `teams`; return why that was refused."""
    files = {f"conf.d/{name}.toml": team_file(name).encode() for name in teams}
    try:
        await cluster.members[NAMES[0]].push(main.encode(), attachments=files, **options)
    except AdminError as error:
        return "\n".join((str(error), *error.faults))
    return ""


def files_of(member: Member) -> list[str]:
    return sorted(os.listdir(member.file.path.parent / "conf.d"))


async def test_files_come_and_go_on_all_members_or_none(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, _, third = members = cluster.members.values()
    assert await push(cluster, "ab") == ""
    third.refusal = ["a port is taken"]
    assert "a port is taken" in await push(cluster, "ac", is_forced=True)
    await trio.sleep(2)
    assert [files_of(each) for each in members] == [["a.toml", "b.toml"]] * 3
    third.refusal = []
    assert await push(cluster, "ac", is_forced=True) == ""
    assert [files_of(each) for each in members] == [
        ["a.toml", "b.toml.before-push-2", "c.toml"]
    ] * 3
    assert first.pushing.differing_members() == {}
    assert "the file of an earlier push" in await push(cluster, "ab")
    assert await push(cluster, "ab", is_forced=True) == ""
    assert [*third.file.load().pools] == ["app", "a", "b"]


async def test_the_main_file_alone_removes_no_routes(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    await push(cluster, "a")
    assert "conf.d/a.toml is not in the push" in await push(cluster, "")
    assert "conf.d/a.toml was not sent" in await push(cluster, "", MAIN_FILE.replace("*", "a"))
    assert await push(cluster, "", is_forced=True) == ""


async def test_changes_by_hand_are_shown_and_need_force(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, second, third = cluster.members.values()
    await push(cluster, "a")
    (second.file.path.parent / "conf.d/a.toml").write_text(team_file("a", 1))
    target = third.file.path.with_name("available.toml")
    target.write_text(team_file("x"))
    (target.parent / "conf.d/x.toml").symlink_to(target)
    third.file.load()
    third.common.on_file_changed()
    assert [*first.pushing.differing_members()] == ["lb-3"]
    told = await push(cluster, "ab")
    assert "lb-2/conf.d/a.toml was edited" in told
    assert "lb-3/conf.d/x.toml was edited" in told
    assert await push(cluster, "ab", is_forced=True) == ""
    assert files_of(second) == ["a.toml", "a.toml.before-push-2", "b.toml"]
    assert files_of(third) == ["a.toml", "b.toml", "x.toml.before-push-2"]
    assert target.exists()
    assert first.pushing.differing_members() == {}


async def test_a_member_that_was_away_drops_removed_files(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    third = cluster.members[NAMES[2]]
    await push(cluster, "ab")
    third.is_deaf = third.is_cut_off = True
    cluster.live.remove(third.name)
    await push(cluster, "a", is_forced=True)
    await push(cluster, "ac")
    third.is_deaf = third.is_cut_off = False
    cluster.greet(third)
    await trio.sleep(3)
    assert files_of(third) == ["a.toml", "b.toml.before-push-3", "c.toml"]
    assert third.pushing.runs_shared_file


async def test_a_push_cannot_bring_the_notes_of_a_push(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first = cluster.members[NAMES[0]]
    (note,) = first.file.recovery_copy_for(MAIN_FILE.encode())
    text = team_file("a").replace("path", f'users_file = "{note.name}"\npath')
    with pytest.raises(AdminError) as caught:
        await first.push(
            MAIN_FILE.encode(), attachments={"conf.d/a.toml": text.encode(), note.name: b"a:!"}
        )
    assert "name another file" in caught.value.faults[0]


async def test_a_file_that_the_pusher_never_had_stays(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    third = cluster.members[NAMES[2]]
    await push(cluster, "ab")
    assert "conf.d/b.toml is not in the push" in await push(cluster, "ac")
    assert await push(cluster, "", MINIMAL) == ""
    (third.file.path.parent / "conf.d/a.toml").write_text(team_file("a", 1))
    assert "the file of an earlier push" in await push(cluster, "abc")
    (third.file.path.parent / "conf.d/c.toml").write_text(team_file("c", 1))
    assert "lb-3/conf.d/c.toml has other content" in await push(cluster, "c", MAIN_FILE + "# new")
    assert await push(cluster, "abc", is_forced=True) == ""
    assert "a.toml.before-push-3" in files_of(third)


@pytest.mark.parametrize("pushed", ["a", "x"], ids=["removed", "replaced"])
@pytest.mark.parametrize(
    ("content", "link"),
    [("a secret", ""), ('node = "lb"', ""), (MINIMAL, "node.toml"), ("[pool.app]", "own.toml")],
    ids=["secret", "data", "main", "own"],
)
def test_even_force_leaves_other_files_alone(
    tmp_path: Path, content: str, link: str, pushed: str
) -> None:
    config = write_files(tmp_path, f'node.own_file = "own.toml"\n{MINIMAL}', x=content)
    if link:
        (tmp_path / link).unlink(missing_ok=True)
        (tmp_path / link).symlink_to("conf.d/x.toml")
    beside = {f"conf.d/{pushed}.toml": AttachedFile(team_file(pushed).encode(), 0)}
    file = PushedFile.of(b"1", MAIN_FILE.encode(), by="me", asked=NAMES[0], attachments=beside)
    with pytest.raises(ConfigError, match=r"x\.toml is not a file of routes and pools"):
        include_changes_for(config, file, 1, previous_push=None, is_forced=True)
