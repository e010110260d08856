"""Members that agree on one file, whichever of them is deaf, dies or is cut off."""

from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock

from meshlb.admin.commands.inviting import Inviter
from meshlb.admin.routes.keys import _recover_from_theft
from meshlb.cluster.asking import ERROR_CHARACTERS_MAX, ERRORS_BYTES_MAX
from meshlb.cluster.secrets import ClusterKeys
from meshlb.config.loader import read_secrets
from meshlb.config.secrets_file import Theft, theft_note_in, with_secrets
from meshlb.core.configuration.common_file import (
    AgreedFile,
    PushedFile,
    digest_of,
    forget_untrusted_pushes,
    propose_push,
)
from meshlb.core.consensus.value import Change
from meshlb.errors import AdminError, ConfigError
from meshlb.model import ClusterSecret, NodeName
from meshlb.node.config import common_file, pushing
from meshlb.node.config.applied_push import PushRecord
from meshlb.node.config.common_file import (
    APPLY_RETRY_S,
    FileProposal,
    RunningConfig,
)
from meshlb.node.config.comparison import SETTLE_S
from meshlb.node.config.pushing import (
    ABORT_S_MAX,
    APPLY_S_MAX,
    COMMIT_S_MAX,
    TRIAL_S_MAX,
    ValuesError,
)
from meshlb.node.config.reloading import PartlyAppliedError
from meshlb.store.files import keyring_file
from meshlb.wire.seal import key_id_of
from tests.fakes.collaborators import bare_keys
from tests.tasks import running_tasks
from tests.unit.config.samples import MINIMAL, WITH_CREDENTIALS
from tests.unit.node.config.credential_files import replace_all
from tests.unit.node.config.pushing_cluster import (
    ALI,
    BEA,
    LABEL,
    NAMES,
    NEW_FILE,
    WITH_USERS,
    Cluster,
    Member,
    cut_off_with_two_users,
    reconnect,
    users_at,
)
from tests.unit.node.config.pushing_cluster import cluster as cluster

STOLEN, NEW = b"s" * 32, b"n" * 32
THEFT = Theft(key_id_of(NEW))


def keys_in(folder: Path, *secrets: bytes, theft: Theft | None = None) -> ClusterKeys:
    """Start from the file of secrets in `folder`, after writing `secrets` there, if any."""
    folder.mkdir(exist_ok=True)
    path = folder / "secret"
    if secrets:
        path.write_bytes(with_secrets(path, secrets, theft).content)
    return bare_keys(
        NodeName(folder.name),
        tuple(read_secrets(path)),
        file=keyring_file(folder, LABEL),
        wall_ms=lambda: 1,
        secrets_file=path,
        theft=theft_note_in(path),
    )


def end_guard(keys: ClusterKeys) -> ClusterKeys:
    keys.end_theft(needed_by=())
    keys.review_lockdown({})
    return keys


async def test_a_push_may_give_all_nodes_one_public_address(cluster: Cluster) -> None:
    dns = b'[dns]\nbind = []\nnames = ["a.test"]\nnameservers = ["n.s"]\naddresses = ["10.0.0.1"]'
    told = await cluster.members[NAMES[0]].push(NEW_FILE + dns)
    assert sorted(told.taken_by) == sorted(NAMES)


async def test_all_members_take_a_file_or_none(mock_clock: MockClock, cluster: Cluster) -> None:
    first, second, third = cluster.members.values()
    told = await first.push()
    assert (told.number, told.taken_by, told.waiting_for) == (1, tuple(NAMES), ())
    assert cluster.all_use(NEW_FILE)
    with pytest.raises(AdminError) as caught:
        await first.push("# é".encode("latin-1"))
    assert caught.value.faults == (
        "the file, line 1: not valid UTF-8; save the file in that encoding",
    )
    third.refusal = ["a port is taken", "a file is missing"]
    with pytest.raises(AdminError) as caught:
        await second.push(MINIMAL.encode())
    assert caught.value.faults == ("lb-3: a port is taken", "lb-3: a file is missing")
    assert cluster.all_use(NEW_FILE)
    assert cluster.agreed.proposed is None


def files_below(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.glob("*/*")}


async def test_a_dry_run_lists_the_changes_without_secrets_and_changes_nothing(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path
) -> None:
    first, _, third = cluster.members.values()
    hook = '[webhook]\nurl = "https://hooks.example/{}"\n'
    step = '[[pool.app.health.step]]\nsend = "AUTH redis-secret"\nexpect = "OK"\n'
    await first.push((MINIMAL + step + hook.format("old-secret")).encode())
    for member in cluster.members.values():
        member.settings = member.file.load()
    files = files_below(tmp_path)
    text = MINIMAL + 2 * step + hook.format("new-secret") + '[admin]\ntoken_file = "../token"\n'
    text += 'tokens = [{ name = "ci", role = "read", token_file = "tokens/ci" }]\n'
    (tmp_path / "token").write_text("main-secret")
    beside = {"tokens/ci": b"ci-secret"}
    third.refusal = ["a port is taken"]
    preview = await first.pushing.preview(
        text.encode(), attachments=beside, by="me", is_forced=False
    )
    assert preview.faults == ("lb-3: a port is taken",)
    assert preview.nodes["lb-2"].needs == "upgrade"
    assert preview.nodes["lb-2"].changes[1:] == (
        "admin.tokens.ci: added",
        "webhook.url: changed",
        "pool.app.health.step: […] → […, …]",
        "file tokens/ci: added",
        "file node.toml: replaced",
    )
    assert "-secret" not in str(preview)
    await trio.sleep(5)
    assert files_below(tmp_path) == files
    assert (cluster.agreed.number, cluster.agreed.proposed) == (1, None)


@pytest.mark.parametrize("is_dry_run", [True, False])
async def test_trying_out_the_last_push_again_does_not_make_a_reloaded_node_ask_for_an_upgrade(
    mock_clock: MockClock, cluster: Cluster, is_dry_run: bool
) -> None:
    first, _, third = cluster.members.values()
    await first.push()
    await trio.sleep(1)  # The members clean up after the push.
    from_a_tool = NEW_FILE + b"# from a tool"
    for member in cluster.members.values():
        member.file.path.write_bytes(from_a_tool)
        member.settings = member.file.load()
        member.common.on_file_changed()
    if is_dry_run:
        await first.pushing.preview(NEW_FILE, attachments={}, by="me", is_forced=True)
    else:
        third.refusal = ["a port is taken"]
        with pytest.raises(AdminError):
            await first.push(is_forced=True)
    await trio.sleep(5)
    reports = [member.common.running_config for member in cluster.members.values()]
    assert reports == [RunningConfig(1, digest_of(from_a_tool))] * 3


async def test_stolen_credentials_are_not_replaced_while_a_push_could_read_the_new_ones(
    mock_clock: MockClock, cluster: Cluster, nursery: trio.Nursery
) -> None:
    first = cluster.members[NAMES[0]]
    first.closed(NAMES[2])

    async def push() -> None:
        with pytest.raises(AdminError, match="not pushed"):
            await first.push()

    async def is_pushing(*_: object, **__: object) -> bool:
        return first.pushing.waiting_for is not None

    nursery.start_soon(push)
    reloader = SimpleNamespace(reload=partial(trio.sleep, 1))
    call: Any = SimpleNamespace(
        path={"key": "00000000"},
        flag=bool,
        config=SimpleNamespace(pusher=first.pushing, reloader=reloader),
        parts=SimpleNamespace(keys=SimpleNamespace(recover_from_theft=is_pushing)),
    )
    assert not await _recover_from_theft.handler(call)


async def test_no_push_from_before_the_end_of_a_theft_reaches_an_empty_disk(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path, nursery: trio.Nursery
) -> None:
    first, own = cluster.members[NAMES[0]], MINIMAL.replace("s1", "s3").encode()
    await first.push(own)
    await first.push(NEW_FILE)
    planted = cluster.value

    async def theft() -> None:
        keys = keys_in(tmp_path / "keys", STOLEN)
        keys.is_locked_down = True
        for member in cluster.members.values():
            member.keys = keys
            member.common.wake()
        await trio.sleep(3)
        cluster.value, keys.is_locked_down = planted, False  # A member can write until the end.

    await theft()
    await trio.sleep(3)
    empty = Member(NodeName("lb-4"), cluster, tmp_path / "lb-4")
    cluster.greet(empty)
    nursery.start_soon(empty.common.run)
    await trio.sleep(3)
    assert empty.file.path.read_text() == MINIMAL

    await theft()
    first.file.path.write_text(f"{MINIMAL}# corrected\n")
    assert (await first.push(own)).number == 3  # At once, and without force.
    cluster.greet(empty)
    await trio.sleep(common_file.CHECK_EVERY_S + 3)
    assert empty.file.path.read_bytes() == own


@pytest.mark.parametrize("was_stopped", [False, True])
async def test_a_thiefs_push_is_withdrawn_although_the_node_restarts_first(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path, was_stopped: bool
) -> None:
    await cluster.members[NAMES[0]].push(NEW_FILE)
    keys = keys_in(tmp_path / "keys", STOLEN)
    keys.is_locked_down = was_stopped
    start = partial(Member, NodeName("lb-4"), cluster, tmp_path / "lb-4", keys)
    member = start()
    if not was_stopped:
        keys.is_locked_down = True
        member.common.on_file_changed()
    keys.is_locked_down = False
    assert (await start().common.read_agreed()).file is None
    assert cluster.agreed.file is None

    await cluster.members[NAMES[0]].push(MINIMAL.encode())
    assert (await start().common.read_agreed()).file is not None


@pytest.mark.parametrize("start", ["without the record", "with an empty disk", "by invitation"])
async def test_a_node_that_starts_between_guard_and_withdrawal_ignores_the_thiefs_push(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path, start: str
) -> None:
    first, old, new = cluster.members[NAMES[0]], tmp_path / "old", tmp_path / "new"
    first.keys = keys_in(tmp_path / "lb-1", STOLEN)
    await first.push(NEW_FILE)
    keys = end_guard(keys_in(old, STOLEN, NEW, theft=THEFT))
    content = (old / "secret").read_bytes()
    if start == "by invitation":
        config = Mock()
        config.file.path = old / "node.toml"
        config.reloader.settings.cluster.secrets_file = old / "secret"
        files = Mock(content={"secret": (0o640, b"")}, _replace=SimpleNamespace)
        content = (
            Inviter(None, config, tuple)._with_current_secrets(files, keys).content["secret"][1]
        )
    folder = old if start == "without the record" else new
    folder.mkdir(exist_ok=True)
    (folder / "secret").write_bytes(content)

    member = Member(NodeName("lb-4"), cluster, folder, keys_in(folder))
    end_guard(member.keys)
    assert (await member.common.read_agreed()).file is None
    assert (read_secrets(folder / "secret"), theft_note_in(folder / "secret")) == ([NEW], None)


def test_the_note_of_a_theft_never_calls_a_later_secret_stolen(tmp_path: Path) -> None:
    keys = end_guard(keys_in(tmp_path / "lb-1", STOLEN, NEW, theft=THEFT))
    keys.use(keys.install(ClusterSecret(b"l" * 32)), live=(), force=False)
    assert theft_note_in(tmp_path / "lb-1/secret") is None


async def test_a_node_that_gets_the_code_late_applies_the_push_from_after_the_theft(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path, nursery: trio.Nursery
) -> None:
    first, folder = cluster.members[NAMES[0]], tmp_path / "lb-4"
    first.keys = keys_in(tmp_path / "lb-1", NEW)
    await first.push(NEW_FILE)
    await trio.sleep(1)  # The members compare their files with the push.
    late = Member(NodeName("lb-4"), cluster, folder, keys_in(folder, STOLEN, NEW, theft=THEFT))
    cluster.greet(late)
    nursery.start_soon(late.common.run)
    await trio.sleep(3)
    assert late.file.path.read_text() == MINIMAL
    end_guard(late.keys)
    await trio.sleep(3)
    assert late.file.path.read_bytes() == NEW_FILE

    file = cluster.agreed.file
    assert file is not None
    assert forget_untrusted_pushes(AgreedFile(1, file._replace(packed=b"other")), NEW).file is None


async def test_a_push_names_members_that_are_unreachable(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first = cluster.members[NAMES[0]]
    cluster.live.append(NodeName("lb-4"))
    first.closed(NAMES[2])
    with pytest.raises(AdminError) as caught:
        await first.push()
    assert caught.value.faults == (
        "lb-3: does not answer; see `meshlb members`",
        "lb-4: does not answer; see `meshlb members`",
    )
    assert cluster.all_use(MINIMAL.encode())


async def test_a_hanging_member_fails_the_push_unless_it_is_declared_dead(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, _, third = cluster.members.values()
    third.is_deaf = True
    with pytest.raises(AdminError) as caught:
        await first.push()
    assert caught.value.faults == ("lb-3: did not finish checking the file within 75 s",)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(first.push)
        await trio.sleep(20)
        assert first.pushing.waiting_for == ("lb-3",)
        cluster.live.remove(third.name)
    assert cluster.all_use(NEW_FILE, third.name)


async def test_a_proposal_is_dropped_when_the_pushing_member_dies(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, second, third = cluster.members.values()
    third.is_deaf = True
    async with running_tasks(first.push):
        await trio.sleep(3)
        first.is_cut_off = True
    assert cluster.agreed.proposed is not None
    with pytest.raises(AdminError, match="another push by me at lb-1 is under way"):
        await second.push()
    cluster.live.remove(first.name)
    await trio.sleep(2)
    assert cluster.agreed.proposed is None
    third.is_deaf = False
    await second.push()
    assert cluster.all_use(NEW_FILE, first.name)


async def test_a_member_cut_off_during_a_push_applies_the_file_later(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, second, third = cluster.members.values()
    third.is_deaf = True
    async with trio.open_nursery() as nursery:
        nursery.start_soon(first.push)
        await trio.sleep(3)
        second.is_cut_off = second.is_deaf = True
        cluster.live.remove(second.name)
        third.is_deaf = False
    assert cluster.all_use(NEW_FILE, second.name)
    await trio.sleep(300)
    assert second.file.digest == digest_of(MINIMAL.encode())
    second.is_cut_off = False
    cluster.greet(second)
    await trio.sleep(common_file.READ_RETRY_S + common_file.CHECK_EVERY_S)
    assert cluster.all_use(NEW_FILE)


async def test_a_push_without_a_majority_is_refused(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first = cluster.members[NAMES[0]]
    first.is_cut_off = True
    with pytest.raises(AdminError, match="the majority, so nothing was changed: this node is"):
        await first.push()


async def test_losing_the_majority_during_a_push_is_reported_and_changes_nothing(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, _, third = cluster.members.values()
    third.is_deaf = True

    async def push() -> None:
        with pytest.raises(AdminError, match="the majority was lost during the push"):
            await first.push()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(push)
        await trio.sleep(3)
        first.is_cut_off = True
        third.is_deaf = False
    first.is_cut_off = False
    await trio.sleep(pushing.TRIAL_S_MAX + 60)
    assert cluster.agreed.proposed is None
    assert cluster.all_use(MINIMAL.encode())


async def test_a_missed_push_that_a_member_refuses_is_reported_and_retried(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, _, third = cluster.members.values()
    cluster.live.remove(third.name)
    third.is_deaf = third.is_cut_off = True
    await first.push()
    third.refusal, third.is_deaf, third.is_cut_off = ["x" * 20_000, "y"], False, False
    cluster.live.append(third.name)
    cluster.greet(third)
    await trio.sleep(common_file.CHECK_EVERY_S)
    told = first.pushing.differing_members()
    assert told == {"lb-3": f"push 1: this node refuses it; {'x' * ERROR_CHARACTERS_MAX}; y"}
    third.refusal = []
    await trio.sleep(common_file.APPLY_RETRY_S + 1)
    assert first.pushing.differing_members() == {}
    assert cluster.all_use(NEW_FILE)


async def test_files_come_with_the_configuration_to_all_members_or_to_none(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, second, third = cluster.members.values()
    third.refusal = ["a port is taken"]
    with pytest.raises(AdminError) as caught:
        await first.push(WITH_USERS, attachments={"lists/users": ALI})
    assert caught.value.faults == ("lb-3: a port is taken",)
    await trio.sleep(2)
    assert users_at(cluster) == [None] * 3
    assert not (first.file.path.parent / "lists").exists()

    third.refusal = []
    told = await first.push(WITH_USERS, attachments={"lists/users": ALI})
    assert (told.taken_by, users_at(cluster)) == (tuple(NAMES), [ALI] * 3)
    assert (first.file.path.parent / "lists/users").stat().st_mode & 0o777 == 0o640

    # Another list of users, and the same configuration.
    told = await second.push(WITH_USERS, attachments={"lists/users": BEA})
    assert (told.number, told.taken_by, users_at(cluster)) == (2, tuple(NAMES), [BEA] * 3)
    with pytest.raises(AdminError) as caught:
        await first.push(WITH_USERS, attachments={"lists/users": b"no user"})
    assert "lists/users, line 1" in caught.value.faults[0]
    assert users_at(cluster) == [BEA] * 3


async def test_a_hand_edited_file_is_kept_or_backed_up_on_a_forced_push(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, second, _ = cluster.members.values()
    await first.push(WITH_USERS, attachments={"lists/users": ALI})
    place = second.file.path.parent / "lists/users"
    place.write_bytes(ALI + BEA)
    # A push that does not change it leaves it alone.
    more = WITH_USERS + b"# more"
    await first.push(more, attachments={"lists/users": ALI})
    assert users_at(cluster) == [ALI, ALI + BEA, ALI]
    with pytest.raises(AdminError) as caught:
        await first.push(more, attachments={"lists/users": BEA})
    assert caught.value.faults == (
        f"lb-2: {place} was edited on that node after push 2; --force replaces it and keeps a copy",
    )
    await first.push(more, attachments={"lists/users": BEA}, is_forced=True)
    assert users_at(cluster) == [BEA] * 3
    assert {each.name for each in place.parent.iterdir()} == {"users", "users.before-push-3"}
    assert (place.parent / "users.before-push-3").read_bytes() == ALI + BEA


@pytest.mark.parametrize("is_forced", [False, True])
async def test_a_push_without_files_brings_no_removed_user_back(
    mock_clock: MockClock, cluster: Cluster, is_forced: bool
) -> None:
    first, _, away = cluster.members.values()
    await first.push(WITH_USERS, attachments={"lists/users": ALI + BEA})
    for member in cluster.members.values():
        (member.file.path.parent / "lists/users").write_bytes(ALI)
    cluster.live.remove(away.name)
    away.is_deaf = away.is_cut_off = True
    more = WITH_USERS + b"# more"
    await first.push(more, is_forced=is_forced)
    away.is_deaf = away.is_cut_off = False
    cluster.live.append(away.name)
    cluster.greet(away)
    await trio.sleep(common_file.CHECK_EVERY_S + 1)
    assert cluster.all_use(more)
    assert users_at(cluster) == [ALI] * 3

    (first.file.path.parent / "lists/users").unlink()
    with pytest.raises(AdminError):
        await first.push(more + b"# again", is_forced=is_forced)
    assert users_at(cluster) == [None, ALI, ALI]

    # The operator can still go back to the list, by sending it.
    await first.push(more, attachments={"lists/users": ALI + BEA}, is_forced=True)
    assert users_at(cluster) == [ALI + BEA] * 3


@pytest.mark.parametrize("sent", [{"lists/users": ALI}, {}])
async def test_a_member_that_has_refused_a_missed_push_gets_its_files_with_the_next_one(
    mock_clock: MockClock, cluster: Cluster, sent: dict[str, bytes]
) -> None:
    first, _, away = cluster.members.values()
    await first.push(WITH_USERS, attachments={"lists/users": ALI + BEA})
    cluster.live.remove(away.name)
    away.is_deaf = away.is_cut_off = True
    await first.push(WITH_USERS + b"# more", attachments={"lists/users": ALI})
    away.refusal = ["a port is taken"]
    away.is_deaf = away.is_cut_off = False
    cluster.live.append(away.name)
    cluster.greet(away)
    await trio.sleep(2)
    assert users_at(cluster) == [ALI, ALI, ALI + BEA]

    away.refusal = []
    await first.push(WITH_USERS + b"# with another port", attachments=sent)
    assert users_at(cluster) == [ALI] * 3


@pytest.mark.parametrize("is_edited_later", [False, True])
async def test_a_file_that_a_member_has_missed_is_not_taken_for_an_edit(
    mock_clock: MockClock, cluster: Cluster, is_edited_later: bool
) -> None:
    first = cluster.members[NAMES[0]]
    away = await cut_off_with_two_users(cluster)
    await first.push(WITH_USERS + b"# more", attachments={"lists/users": ALI})
    away.refusal = ["a port is taken"]
    await reconnect(cluster, away)

    away.refusal = []
    push = partial(first.push, WITH_USERS + b"# another port", attachments={"lists/users": BEA})
    if is_edited_later:
        (away.file.path.parent / "lists/users").write_bytes(BEA + ALI)
        with pytest.raises(AdminError) as caught:
            await push()
        assert "was edited on that node after push 2" in caught.value.faults[0]
    else:
        await push()
        assert users_at(cluster) == [BEA] * 3


async def test_a_missed_push_that_waits_for_its_reload_is_not_written_over_the_next_one(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first = cluster.members[NAMES[0]]
    away = await cut_off_with_two_users(cluster)
    await first.push(WITH_USERS + b"# missed")
    try_settings = away.try_pushed_settings
    written = []

    async def try_late(*args, **options) -> None:
        await trio.sleep(0 if written else common_file.CHECK_EVERY_S + 10)
        await try_settings(*args, **options)
        written.append(away.file.path.read_bytes())

    away.try_pushed_settings = try_late
    await reconnect(cluster, away)
    await first.push(WITH_USERS + b"# next")
    await trio.sleep(common_file.CHECK_EVERY_S)
    assert written == [WITH_USERS + b"# missed", WITH_USERS + b"# next"]


@pytest.mark.parametrize("has_restarted", [False, True])
async def test_a_returning_member_loads_pushed_files_that_are_already_on_its_disk(
    mock_clock: MockClock, cluster: Cluster, has_restarted: bool
) -> None:
    away = await cut_off_with_two_users(cluster)
    (away.file.path.parent / "lists/users").write_bytes(ALI)
    await cluster.members[NAMES[0]].push(WITH_USERS, attachments={"lists/users": ALI})
    await trio.sleep(1)
    if has_restarted:
        away.reload({})
    reload_count = away.reload_count
    await reconnect(cluster, away)
    assert away.common.running_config.number == 2
    assert (away.reload_count == reload_count) == has_restarted


@pytest.mark.parametrize("is_forced", [False, True])
async def test_a_forced_push_also_undoes_an_edit_at_a_member_that_is_away(
    mock_clock: MockClock, cluster: Cluster, is_forced: bool
) -> None:
    away = await cut_off_with_two_users(cluster)
    place = away.file.path.parent / "lists/users"
    place.write_bytes(BEA)
    first = cluster.members[NAMES[0]]
    await first.push(WITH_USERS, attachments={"lists/users": ALI + BEA}, is_forced=is_forced)
    await reconnect(cluster, away)
    assert place.read_bytes() == (ALI + BEA if is_forced else BEA)


@pytest.mark.parametrize("name", ["../users", "{elsewhere}/users", "own.toml"])
async def test_a_push_cannot_write_outside_the_folder_or_over_the_own_file(
    mock_clock: MockClock, cluster: Cluster, name: str, tmp_path_factory: pytest.TempPathFactory
) -> None:
    name = name.format(elsewhere=tmp_path_factory.mktemp("elsewhere"))
    first = cluster.members[NAMES[0]]
    named = WITH_USERS.replace(b"lists/users", name.encode()) if "/" in name else NEW_FILE
    with pytest.raises(AdminError) as caught:
        await first.push(named, attachments={name: ALI})
    assert name in caught.value.faults[0]
    assert not (first.file.path.parent / name).is_file()


async def test_remembered_proposals_are_bounded(mock_clock: MockClock, cluster: Cluster) -> None:
    first = cluster.members[NAMES[0]]
    for number in range(common_file.REPLIES_MAX + 5):
        first.hear(NAMES[1], common_file.PROPOSAL, FileProposal(b"%d" % number, False, False))
    await trio.sleep(1)
    assert len(first.common._replies) == common_file.REPLIES_MAX
    assert cluster.all_use(MINIMAL.encode())


async def test_a_proposal_is_dropped_once_its_time_is_over(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, second, _ = cluster.members.values()
    file = PushedFile.of(b"a", NEW_FILE, by="me", asked=first.name)
    now_ms = first.clock_ms()
    until_ms = now_ms + 30_000
    step = partial(
        propose_push, file=file, now_ms=now_ms, until_ms=until_ms, is_live=lambda name: True
    )
    await first.common.update_agreed(step)
    second.hear(first.name, common_file.PROPOSAL, FileProposal(b"a", False, False))
    await trio.sleep(29)
    assert cluster.agreed.proposed is not None
    await trio.sleep(3)
    assert cluster.agreed.proposed is None


async def test_a_damaged_record_of_the_last_push_is_treated_as_empty(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path
) -> None:
    await cluster.members[NAMES[0]].push()
    path = tmp_path / NAMES[0] / "pushed"
    record = PushRecord(path.parent, LABEL)
    assert (record.load(), record.applied[:2]) == (True, (1, digest_of(NEW_FILE)))
    path.write_bytes(path.read_bytes()[:-40])
    assert not PushRecord(path.parent, LABEL).load()


async def test_a_stopped_member_does_not_check_proposals(
    mock_clock: MockClock, tmp_path: Path
) -> None:
    cluster = Cluster(tmp_path)
    first = cluster.members[NAMES[0]]
    async with running_tasks(first.common.run):
        await trio.testing.wait_all_tasks_blocked()
    first.hear(NAMES[1], common_file.PROPOSAL, FileProposal(b"a", False, False))
    assert first.common._replies == {}


async def test_a_member_reports_no_more_faults_than_a_message_takes(
    mock_clock, cluster: Cluster
) -> None:
    first, second, _ = cluster.members.values()
    second.refusal = [f"{number:100}" for number in range(ERRORS_BYTES_MAX // 50)]
    with pytest.raises(AdminError) as caught:
        await first.push()
    assert "and more" in caught.value.faults[-1]


async def test_a_push_that_loses_the_majority_before_its_decision_ends(
    mock_clock, cluster: Cluster
) -> None:
    first, second, _ = cluster.members.values()
    try_out = second.try_pushed_settings

    async def cut_off_the_first(*arguments, **options):
        await trio.sleep(1)
        first.is_cut_off = True
        await try_out(*arguments, **options)

    second.try_pushed_settings = cut_off_the_first
    with trio.fail_after(2 * COMMIT_S_MAX), pytest.raises(AdminError, match="majority was lost"):
        await first.push()


async def test_a_push_names_a_member_that_never_applies_the_file(
    mock_clock, cluster: Cluster
) -> None:
    first, second, _ = cluster.members.values()

    async def hang(load, may_begin, *, is_for_upgrade):
        load()
        await may_begin()
        await trio.sleep_forever()

    second.try_pushed_settings = hang
    with trio.fail_after(2 * APPLY_S_MAX):
        assert (await first.push()).waiting_for == (second.name,)


async def test_a_proposal_expires_soon_after_its_trial(mock_clock, cluster: Cluster) -> None:
    first, _, third = cluster.members.values()
    third.is_deaf = True
    async with running_tasks(first.push):
        await trio.sleep(2)
        assert (
            0 < cluster.agreed.until_ms - first.clock_ms() <= 1_000 * (TRIAL_S_MAX + COMMIT_S_MAX)
        )


async def test_a_cancelled_push_ends_even_if_the_voters_do_not_answer(
    mock_clock, cluster: Cluster
) -> None:
    first, _, third = cluster.members.values()
    third.is_deaf = True
    waited_out = []

    async def hang(key: bytes, change: Change[Any]) -> None:
        await trio.sleep(4 * ABORT_S_MAX)
        waited_out.append(key)
        raise ValuesError("TRYAGAIN", "no answer")

    async with running_tasks(first.push):
        await trio.sleep(2)
        first.change = hang
    assert not waited_out


@pytest.mark.parametrize("cut_after_s", [0, 2])
async def test_a_member_that_cannot_learn_the_decision_gives_the_file_up(
    mock_clock, cluster: Cluster, cut_after_s: int
) -> None:
    first, second, third = cluster.members.values()
    third.is_deaf = True
    decisions = []

    async def refuse(key: bytes, change: Change[Any]) -> None:
        raise ValuesError("TRYAGAIN", "no majority")

    async def try_out(load, may_begin, **_) -> None:
        load()
        if not cut_after_s:
            second.change = refuse
        decisions.append(await may_begin())

    second.try_pushed_settings = try_out
    async with running_tasks(first.push):
        await trio.sleep(2)
        second.change = refuse
    mock_clock.jump(TRIAL_S_MAX + COMMIT_S_MAX + common_file.HOLD_S_MAX)
    await trio.sleep(2)
    assert decisions == [False]


async def test_a_member_starts_even_if_it_cannot_fetch_the_newer_file(
    tmp_path: Path, autojump_clock
) -> None:
    first = Cluster(tmp_path).members[NAMES[0]]
    first.hear(NAMES[1], common_file.RUNNING_CONFIG, RunningConfig(number=1))
    with trio.fail_after(common_file.CATCH_UP_S_MAX + 1):
        await first.common.wait_until_caught_up()


@pytest.mark.parametrize("origin", ["pushed", "by hand", "removed"])
async def test_replaced_content_returns_only_by_force(
    mock_clock: MockClock, cluster: Cluster, origin: str
) -> None:
    first, second, _ = cluster.members.values()
    if origin == "by hand":
        (second.file.path.parent / "lists").mkdir()
        (second.file.path.parent / "lists/users").write_bytes(ALI)
    else:
        await first.push(WITH_USERS, attachments={"lists/users": ALI})
    await (
        first.push()
        if origin == "removed"
        else first.push(WITH_USERS, attachments={"lists/users": BEA})
    )
    stale = partial(second.push, WITH_USERS + b"# more", attachments={"lists/users": ALI})
    with pytest.raises(AdminError) as caught:
        await stale()
    assert "outdated" in f"{caught.value.code} {caught.value.faults}"
    assert (await stale(is_forced=True)).changed == ("the main file", "lists/users")


async def test_a_file_that_all_members_have_is_not_listed_as_changed(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, *_ = members = [*cluster.members.values()]
    for users, have_it, changed in ((ALI, members, "the main file"), (BEA, [first], "lists/users")):
        for member in have_it:
            (member.file.path.parent / "lists").mkdir(exist_ok=True)
            (member.file.path.parent / "lists/users").write_bytes(users)
        assert (await first.push(WITH_USERS, attachments={"lists/users": users})).changed == (
            changed,
        )


async def test_after_a_theft_no_old_checkout_brings_its_password_back(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    async def push(password: bytes, edit: bytes = b"") -> None:
        await cluster.members[NAMES[0]].push(
            WITH_CREDENTIALS.encode() + edit, attachments={"password": password}
        )

    configs = [each.file.path for each in cluster.members.values()]
    for config in configs:
        config.with_name("token").write_text("first")
        config.with_name("password").write_text("from init")
    await push(b"replaced")
    await push(b"stolen")
    for config in configs:
        replace_all(config)
    new = configs[0].with_name("password").read_text()
    for edit in (b"# one", b"# two"):
        for password in (b"from init", b"replaced"):
            with pytest.raises(AdminError) as caught:
                await push(password, edit)
            assert "outdated" in f"{caught.value.code} {caught.value.faults}"
        await push(b"stolen", edit)
    assert {config.with_name("password").read_text() for config in configs} == {new}


async def test_a_push_names_members_with_another_admin_token(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, second, third = cluster.members.values()
    first.credentials.admin_token = second.credentials.admin_token = "new"
    assert (await first.push()).other_admin_token == (third.name,)


async def test_an_outdated_included_file_is_refused_next_to_a_new_one(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    push = partial(cluster.members[NAMES[0]].push, b'include = ["d/*.toml"]\n' + NEW_FILE)
    await push(attachments={"d/a.toml": b"# 1", "d/b.toml": b"# 1"})
    await push(attachments={"d/a.toml": b"# 2", "d/b.toml": b"# 1"})
    with pytest.raises(AdminError, match=r"d/a\.toml: this is the file of an earlier"):
        await push(attachments={"d/a.toml": b"# 1", "d/b.toml": b"# 2"})


async def test_members_of_one_release_are_compared_without_a_push(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, second, _ = members = cluster.members.values()
    for member in members:
        member.common.tables.set_own_digests({"cluster": b"", "pool.app": member.name.encode()})
    mock_clock.jump(SETTLE_S)
    expected = {"lb-2": "it differs from lb-1 in pool.app"}
    assert first.pushing.differing_members() == second.pushing.differing_members() == expected


async def test_a_member_whose_stream_has_closed_is_not_said_to_use_another_file(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, _, third = cluster.members.values()
    await first.push()
    first.closed(third.name)  # It was killed, and nobody has declared it dead yet.
    assert first.pushing.differing_members() == {}


async def test_equal_files_that_a_tool_wrote_after_a_push_are_no_finding(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first = cluster.members[NAMES[0]]
    await first.push()
    for member, named in zip(cluster.members.values(), (NAMES[:1], NAMES[:2], []), strict=True):
        member.file.path.write_text(MINIMAL)
        member.file.load()
        member.common.on_file_changed()
        assert ([*first.pushing.differing_members()], first.pushing.runs_shared_file) == (
            named,
            not named,
        )


@pytest.mark.parametrize("is_pushed", [False, True])
async def test_different_redis_passwords_are_a_finding(
    mock_clock: MockClock, cluster: Cluster, is_pushed: bool
) -> None:
    first, second, _ = cluster.members.values()
    if is_pushed:
        await first.push()
    named = {"lb-2": "it differs from lb-1 in the Redis password"}
    for other, expected in (("other", named), ("same", {})):
        for member, password in ((first, "same"), (second, other)):
            member.file.table_digests, member.credentials.redis_password = {"redis": b""}, password
            member.common.compare_tables()
        mock_clock.jump(SETTLE_S)
        assert first.pushing.differing_members() == expected


@pytest.mark.plants_bug
async def test_a_bug_at_one_member_refuses_the_push(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, _, third = cluster.members.values()
    third.changes_to = Mock(side_effect=KeyError)
    with pytest.raises(AdminError) as caught:
        await first.push()
    assert caught.value.faults[0].startswith("lb-3: internal error (KeyError)")
    assert cluster.all_use(MINIMAL.encode())


async def test_a_member_that_fails_after_the_decision_tries_again(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, _, third = cluster.members.values()

    def fail_once() -> None:
        del third.common.on_file_changed
        raise ConfigError(["internal error"])

    third.common.on_file_changed = fail_once
    await first.push()
    assert cluster.all_use(NEW_FILE)


async def test_a_partly_applied_push_is_retried_with_pauses(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, _, third = cluster.members.values()
    tried_at = []

    def fail_three_times() -> None:
        tried_at.append(trio.current_time())
        if len(tried_at) == 3:
            del third.common.on_file_changed
        third.common.wake()  # As a node does when it has applied credentials.
        raise PartlyAppliedError

    third.common.on_file_changed = fail_three_times
    await first.push()
    await trio.sleep(3 * APPLY_RETRY_S)
    assert tried_at[2] - tried_at[1] > APPLY_RETRY_S / 2
    assert cluster.all_use(NEW_FILE)
