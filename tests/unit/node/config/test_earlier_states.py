"""An operator can undo a change, by an edit or from the history, but revives no credential."""

from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from meshlb.errors import AdminError
from meshlb.node.config.push_history import PUSHES_MAX
from meshlb.views import PushView
from tests.fakes.certificates import Authority
from tests.unit.config.samples import SECRET
from tests.unit.node.config.pushing_cluster import (
    ALI,
    BEA,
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
CLUSTER_TABLE = (
    f'[cluster]\nname = "shop"\nbind = "127.0.0.1:7946"\nsecrets = ["{SECRET}"]\n'.encode()
)
WITH_PAGE = NEW_FILE.replace(b"bind", b'error_pages = { maintenance = "closed.html" }\nbind')
NO_TOKEN = NEW_FILE + b'[admin]\ntoken_file = "../token"\n'
WITH_TOKEN = NO_TOKEN + b'tokens = [{ name = "ci", role = "read", token_file = "ci.token" }]\n'


@pytest.fixture(autouse=True)
def admin_token(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("t" * 40)


async def push_own_files(member: Member, main: bytes, files: dict[str, bytes]) -> PushView:
    """Edit the files in the member's folder, and push them."""
    await trio.sleep(1)  # The members clean up after the last push.
    for name, content in {"node.toml": main, **files}.items():
        (member.file.path.parent / name).parent.mkdir(exist_ok=True)
        (member.file.path.parent / name).write_bytes(content)
    return await member.push(main, attachments=files)


async def go_back(member: Member, number: int, *, is_forced: bool = False) -> PushView:
    content, included = await member.pushing.earlier_files(number)
    return await member.push(
        content, attachments=included, goes_back_to=number, is_forced=is_forced
    )


@pytest.mark.parametrize(
    ("before", "during"),
    [
        ((NEW_FILE, {}), (NEW_FILE.replace(b"bind", b'not_from = ["10.0.0.1"]\nbind'), {})),
        ((WITH_PAGE, {"closed.html": b"closed"}), (NEW_FILE, {})),
        ((WITH_USERS, {USERS: ALI}), (WITH_USERS, {USERS: ALI + BEA})),
    ],
    ids=["a block is lifted", "a page returns", "a guest is removed"],
)
async def test_an_edit_of_the_nodes_own_files_may_restore_an_earlier_state(
    mock_clock: MockClock, cluster: Cluster, before: tuple, during: tuple
) -> None:
    first, second, _ = cluster.members.values()
    await push_own_files(first, *before)
    await push_own_files(first, *during)
    if "closed.html" not in before[1]:
        with pytest.raises(AdminError, match="the file of an earlier push"):
            await second.push(before[0], attachments=before[1])  # This is a stale copy.
    assert (await push_own_files(first, *before)).taken_by == tuple(NAMES)


@pytest.mark.parametrize(
    ("before", "during", "error"),
    [
        ((WITH_USERS, {USERS: ALI + BEA}), (WITH_USERS, {USERS: ALI}), "lists/users: this is"),
        ((WITH_TOKEN, {"ci.token": b"c" * 40}), (NO_TOKEN, {}), "would accept ci.token again"),
    ],
)
async def test_no_edit_brings_a_removed_user_or_token_back_without_force(
    mock_clock: MockClock, cluster: Cluster, before: tuple, during: tuple, error: str
) -> None:
    first = cluster.members[NAMES[0]]
    await push_own_files(first, *before)
    await push_own_files(first, *during)
    with pytest.raises(AdminError, match=error):
        await push_own_files(first, *before)


async def test_a_token_whose_file_is_still_there_returns_only_by_force(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first = cluster.members[NAMES[0]]
    await first.push(WITH_TOKEN, attachments={"ci.token": b"c" * 40})
    await first.push(NO_TOKEN)
    with pytest.raises(AdminError, match=r"would accept ci\.token again"):
        await go_back(first, 1)
    with pytest.raises(AdminError, match=r"would accept ci\.token again"):
        await push_own_files(first, WITH_TOKEN, {})
    await go_back(first, 1, is_forced=True)
    assert cluster.all_use(WITH_TOKEN)


async def test_going_back_restores_the_main_and_included_files_but_no_user(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, second, _ = cluster.members.values()
    main = b'include = ["d/*.toml"]\n' + WITH_USERS
    await first.push(main, attachments={USERS: ALI + BEA, "d/a.toml": b"# 1"})
    await first.push(main + b"# 2", attachments={USERS: ALI, "d/a.toml": b"# 2", "d/b.toml": b""})
    assert (await go_back(second, 1)).number == 3
    for member in cluster.members.values():
        included = {
            path.name: path.read_bytes() for path in member.file.path.parent.glob("d/*.toml")
        }
        assert (member.file.has_content(main), included) == (True, {"a.toml": b"# 1"})
    assert users_at(cluster) == [ALI] * 3
    assert [entry.goes_back_to for entry in await first.pushing.history()] == [1, 0, 0]


@pytest.mark.parametrize("way", ["back-to", "edit", "forced back-to"])
async def test_a_file_that_a_push_has_only_left_unused_is_not_outdated(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path, way: str
) -> None:
    first = cluster.members[NAMES[0]]
    main, files = WITH_TLS, pair_for(tmp_path, "shop.example")
    if way == "forced back-to":
        main, files = WITH_USERS, {USERS: ALI}
    await push_own_files(first, main, files)
    await push_own_files(first, NEW_FILE, {})
    if way != "edit":
        await go_back(first, 1, is_forced=way == "forced back-to")
        main += b"# later"
    assert (await push_own_files(first, main, files)).taken_by == tuple(NAMES)


async def test_a_list_that_returns_to_use_is_compared_and_its_old_content_stays_outdated(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first = cluster.members[NAMES[0]]
    away = await cut_off_with_two_users(cluster)
    await push_own_files(first, WITH_USERS, {USERS: ALI})
    await push_own_files(first, NEW_FILE, {})
    await reconnect(cluster, away)
    await go_back(first, 2, is_forced=True)
    await trio.sleep(1)
    assert users_at(cluster) == [ALI, ALI, ALI + BEA]
    named = {"lb-3": f"it differs from lb-1 in the file {USERS}"}
    assert first.pushing.differing_members() == named

    with pytest.raises(AdminError) as caught:
        await push_own_files(away, WITH_USERS, {USERS: ALI + BEA})
    assert f"lb-1: {USERS} is outdated" in caught.value.faults[0]
    await push_own_files(first, WITH_USERS, {USERS: ALI})
    await trio.sleep(1)
    assert (users_at(cluster), first.pushing.differing_members()) == ([ALI] * 3, {})


@pytest.mark.parametrize("change", ["certificate", "role", "revocations"])
async def test_only_force_undoes_a_new_certificate_a_lower_role_or_a_further_crl(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path, change: str
) -> None:
    first = cluster.members[NAMES[0]]
    files = pair_for(tmp_path, "shop.example")
    if change == "certificate":
        before, after = WITH_TLS, WITH_TLS.replace(b'"pem"', b'"new.pem"')
        later_files = {"new.pem": files["pem"]}
        error = "the replaced certificate pem"
    elif change == "role":
        before, after = WITH_TOKEN.replace(b'"read"', b'"steer"'), WITH_TOKEN
        files = later_files = {"ci.token": b"c" * 40}
        error = "ci.token with the role steer"
    else:
        ca = Authority(tmp_path)
        files = later_files = files | {"ca": ca.ca.read_bytes(), "crl": ca.revoking()}
        checked = WITH_TLS.replace(b'"key" }', b'"key", client_ca = "ca", client_crl = "crl" }')
        second = b'[[listener]]\nname = "b"\nbind = "127.0.0.1:8444"\npool = "app"\n'
        second += b'tls = { cert = "pem", key = "key", client_ca = "ca"%s }\n'
        before, after = checked + second % b"", checked + second % b', client_crl = "crl"'
        error = "the certificates that crl revokes"
    await first.push(before, attachments=files)
    await first.push(after, attachments=later_files)
    with pytest.raises(AdminError, match=f"would accept {error} again"):
        await go_back(first, 1)
    await go_back(first, 1, is_forced=True)
    if change != "certificate":
        await go_back(first, 2)  # The stricter one needs no force.


async def test_a_certificate_that_a_reload_has_replaced_returns_only_by_force(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path
) -> None:
    first = cluster.members[NAMES[0]]
    files = pair_for(tmp_path, "shop.example")
    before = WITH_TLS + CLUSTER_TABLE
    after = before.replace(b'"pem"', b'"new.pem"')
    await first.push(before, attachments=files)
    await trio.sleep(1)
    for member in cluster.members.values():
        member.reload({"new.pem": files["pem"], "node.toml": after})
        member.file.path.write_bytes(before)
    with pytest.raises(AdminError, match="would accept the replaced certificate pem again"):
        await first.push(before)
    await first.push(before, is_forced=True)
    assert cluster.all_use(before)


def with_route(route: str) -> bytes:
    routes = b'routes = [{ path = "/api", %s }]\n' % route.encode()
    return NEW_FILE.replace(b"bind", routes + b"bind") + CLUSTER_TABLE


@pytest.mark.parametrize("way", ["back-to", "edit", "back-to after a reload"])
async def test_a_replaced_key_in_a_route_returns_only_by_force(
    mock_clock: MockClock, cluster: Cluster, way: str
) -> None:
    first = cluster.members[NAMES[0]]
    before, after = (
        with_route(f'pool = "app", header = {{ X-Key = "{key}" }}') for key in ("leaked", "fresh")
    )
    await push_own_files(first, before, {})
    if way == "back-to after a reload":
        first.reload({"node.toml": after})
    else:
        await push_own_files(first, after, {})
    with pytest.raises(AdminError, match="would accept a key in the header x-key again"):
        await (push_own_files(first, before, {}) if way == "edit" else go_back(first, 1))
    await go_back(first, 1, is_forced=True)
    assert cluster.all_use(before)


async def test_only_force_replaces_an_earlier_state_that_a_tool_has_installed_again(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first = cluster.members[NAMES[0]]
    await first.push(NO_TOKEN)
    await first.push(WITH_TOKEN, attachments={"ci.token": b"c" * 40})
    await trio.sleep(1)
    for member in cluster.members.values():
        member.reload({"node.toml": NO_TOKEN})
    with pytest.raises(AdminError) as caught:
        await first.push(WITH_TOKEN + b"# from a stale copy")
    assert "was edited on that node after push 2" in caught.value.faults[0]
    await first.push(WITH_TOKEN, is_forced=True)
    assert (first.file.path.parent / "node.toml.before-push-3").read_bytes() == NO_TOKEN


async def test_a_key_that_a_reload_has_replaced_returns_with_the_last_push_only_by_force(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first = cluster.members[NAMES[0]]
    before, after = (
        with_route(f'pool = "app", header = {{ X-Key = "{key}" }}') for key in ("leaked", "fresh")
    )
    await first.push(before)
    await trio.sleep(1)
    for member in cluster.members.values():
        member.reload({"node.toml": after})
        member.file.path.write_bytes(before)
    with pytest.raises(AdminError, match="would accept a key in the header x-key again"):
        await first.push(before)


async def test_a_refused_key_in_a_file_that_no_push_carries_does_not_hinder_going_back(
    mock_clock: MockClock, cluster: Cluster, tmp_path: Path
) -> None:
    first = cluster.members[NAMES[0]]
    route = 'routes = [{ header = { X-Key = "leaked" }, refuse = 403 }]'
    (local := tmp_path / "local.toml").write_text(f'[[listener]]\nname = "web"\n{route}')
    main = f'include = ["{local}"]\n'.encode() + NEW_FILE + CLUSTER_TABLE
    await first.push(main)
    await first.push(main + b"# 2")
    assert (await go_back(first, 1)).number == 3


async def test_the_history_has_the_last_ten_pushes_with_their_changes_and_no_secret(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first, second, _ = cluster.members.values()
    for number in range(1, PUSHES_MAX + 2):
        pool = b'[pool.app]\nconnect_timeout = "%ds"\n' % number
        hook = b'[webhook]\nurl = "https://hooks.example/secret-%d"\n' % number
        await first.push(NEW_FILE + pool + hook)
    entries = await second.pushing.history()
    assert [entry.number for entry in entries] == [*range(PUSHES_MAX + 1, 1, -1)]
    assert entries[0].changes == (
        "webhook.url: changed",
        "pool.app.connect_timeout: 10s → 11s",
        "file node.toml: replaced",
    )
    with pytest.raises(AdminError, match="one of the last 10 pushes"):
        await go_back(second, 1)


async def test_the_history_names_files_that_a_tool_had_installed_before_their_push(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first = cluster.members[NAMES[0]]
    await first.push(NEW_FILE + b"# 1")
    await trio.sleep(1)
    for member in cluster.members.values():
        member.reload({"node.toml": NEW_FILE})
    await first.push(NEW_FILE)
    await first.push(NEW_FILE)
    assert [entry.changes for entry in await first.pushing.history()][:2] == [
        (),
        ("the main file: new in this push, but already in force",),
    ]


async def test_the_history_ends_with_the_record_as_after_a_theft(
    mock_clock: MockClock, cluster: Cluster
) -> None:
    first = cluster.members[NAMES[0]]
    await first.push(NEW_FILE + b"# 1")
    await first.push(NEW_FILE + b"# 2")
    cluster.value = None
    assert await first.pushing.history() == []
    await first.push()
    with pytest.raises(AdminError, match="one of the last 10 pushes"):
        await go_back(first, 2)
