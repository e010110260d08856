"""Named tokens at two real nodes: what a reader sees, events, and rotation by a push."""

import base64
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from meshlb.admin.api import ROUTES
from meshlb.admin.commands import invitations
from meshlb.config import load
from tests.peers.harness.backends import accepts
from tests.peers.harness.child import wait_until
from tests.peers.harness.clock import FakeClock
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Node, new_secret

SECRET = new_secret()
FILE = f"""
node = {{ own_file = "own.toml", data_dir = "state", workers = 0 }}
cluster = {{ name = "roles", secrets = ["{SECRET}"] }}

[admin]
token_file = "main"
tokens = [
    {{ name = "prometheus", role = "read", token_file = "reader" }},
    {{ name = "deploy", role = "steer", token_file = "steerer" }},
]

[[listener]]
name = "web"
bind = "127.0.0.1:0"
pool = "app"
routes = [
    {{ path = "/go", redirect = "https://files.example/?signature=s3cret" }},
    {{ path = "/", pool = "app", headers.set_request.X-Key = "s3cret" }},
]

[pool.app]
sticky = [{{ by = "header", name = "X-Session" }}]
backend = [{{ name = "s1", address = "127.0.0.1:PORT" }}]
"""


def ask(node: Node, token: str, path: str, method: str = "GET") -> httpx.Response:
    url, headers = (
        f"http://127.0.0.1:{node.admin_port}{path}",
        {"Authorization": f"Bearer s3cret-{token}"},
    )
    return httpx.request(method, url, headers=headers, timeout=60, verify=False)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    both = [Node(name, tmp_path_factory.mktemp(name)) for name in ("lb-1", "lb-2")]
    with ExitStack() as stack:
        for node, other in (both, both[::-1]):
            for name in ("main", "reader", "steerer"):
                (node.folder / name).write_text(f"s3cret-{name}")
            node.config.write_text(FILE.replace(":PORT", f":{both[0].admin_port}"))
            (node.folder / "own.toml").write_text(
                f'node.name = "{node.name}"\nadmin.bind = "127.0.0.1:{node.admin_port}"\n'
                f'cluster.bind = "{node.cluster_address}"\n'
                f'cluster.join = ["{other.cluster_address}"]\n'
            )
            node.start()
            stack.callback(node.terminate)
        wait_until(lambda: all(map(has_joined, both)), "the nodes form a cluster")
        yield both


def has_joined(node: Node) -> bool:
    if not accepts(node.admin_port):
        return False
    status = ask(node, "main", "/v1/status").json()
    return status["ready"] and status["members"]["alive"] == 2


def test_a_reader_sees_no_secret_and_no_session_key(nodes: list[Node]) -> None:
    node = nodes[0]
    address = ask(node, "reader", "/v1/listeners").json()["listeners"][0]["address"]
    httpx.get(f"http://{address}/healthz", headers={"X-Session": "s3cret"}, timeout=60)
    good = node.config.read_text()
    for old, new in ((SECRET, f'{SECRET}" "'), (SECRET, f"{SECRET}x"), ("secrets", "secrts")):
        node.config.write_text(good.replace(old, new))
        assert ask(node, "main", "/v1/reload", "POST").status_code == 422
    node.config.write_text(good)
    query = f"?pool=app&key=s3cret&url=http://{address}/go&backends=s1&state=draining"
    for route in (each.path for each in ROUTES if each.role == "read"):
        answer = ask(node, "reader", route.format(pool="app", backend="s1") + query)
        assert answer.status_code == 200, (route, answer.text)
        assert "s3cret" not in answer.text, route
        assert SECRET[:20] not in answer.text, route
    assert "s3cret" in ask(node, "main", f"/v1/routes{query}").text


def test_the_events_of_another_member_name_the_token(nodes: list[Node]) -> None:
    node, other = nodes
    order = ("weight", "app/s1", "5", "--token-file")
    refused = meshlb(node, *order, str(node.folder / "reader"))
    assert refused.returncode == 1
    assert 'needs the role "steer", but the token "prometheus"' in refused.stderr
    assert meshlb(node, *order, str(node.folder / "steerer")).returncode == 0
    wait_until(lambda: "by token deploy (" in ask(other, "reader", "/v1/events").text, "the event")


def test_a_push_adds_replaces_and_removes_tokens_at_all_nodes(
    nodes: list[Node], tmp_path: Path
) -> None:
    file, main = tmp_path / "node.toml", str(nodes[0].folder / "main")
    before = nodes[0].config.read_text()
    with_new = before.replace('"steerer"', '"new"').replace('"deploy"', '"ci"')
    for text, content, valid in (
        (with_new, "first", "first"),
        (with_new, "second", "second"),
        (before, "second", "steerer"),
    ):
        file.write_text(text)
        (tmp_path / "new").write_text(f"s3cret-{content}")
        pushed = meshlb(nodes[0], "push", str(file), "--token-file", main)
        assert pushed.returncode == 0, pushed.stderr
        for node in nodes:
            tokens = ("steerer", "first", "second")
            assert [it for it in tokens if ask(node, it, "/v1/pools").is_success] == [valid]
            if text is with_new:
                assert not (node.folder / "new").stat().st_mode & 0o007


@pytest.mark.parametrize("token", [None, "reader", "steerer", "main"])
def test_only_the_admin_token_leads_to_other_credentials(
    nodes: list[Node], token: str | None
) -> None:
    node, settings = nodes[0], load(nodes[0].config)
    admin = settings.admin.model_copy(update={"token_file": token and node.folder / token})
    secret = invitations.inviting_secret(
        base64.b64decode(SECRET), settings.model_copy(update={"admin": admin})
    )
    made = invitations.invite("roles", secret, [], time.time())
    sealed = base64.b64decode(ask(node, "", f"/v1/invitation?until={made.until}").json()["sealed"])
    assert "without proof of an invitation" in ask(node, "reader", "/v1/events").text
    if token == "main":
        assert "steerer" in invitations.decrypt_files(sealed, made.key).content
        return
    with pytest.raises(invitations.InvitationError):
        invitations.decrypt_files(sealed, made.key)
    assert ask(node, token or "", "/v1/configuration", "PUT").status_code in (401, 403)


def test_strangers_neither_flood_the_events_nor_hide_a_join(nodes: list[Node]) -> None:
    node = nodes[1]
    secret = invitations.inviting_secret(base64.b64decode(SECRET), load(node.config))
    made = invitations.invite("roles", secret, [], time.time())
    first, second = (invitations.make_proof(made.key) for _ in range(2))
    for proof in (*["", "%ff", invitations.make_proof(b"other"), first] * 5, second):
        assert ask(node, "", f"/v1/invitation?until={made.until}&proof={proof}").is_success
    # A thread writes the log, so the last line may follow its response.
    wait_until(lambda: node.output().count("encrypted for an invitation") >= 2, "the log line")
    log = node.log.read_text()
    assert log.count("encrypted for an invitation") == 2
    assert 1 <= log.count("without proof of an invitation") < 5


def test_a_steer_token_gets_no_other_credential(nodes: list[Node]) -> None:
    for route, role in ((f"{it.method} {it.path}", it.role) for it in ROUTES if it.role):
        method, path = route.format_map(defaultdict(lambda: "s1", pool="app")).split()
        answer = ask(nodes[0], "steerer", f"{path}?pool=app&key=k&url=http://a/go", method)
        assert (answer.status_code == 403) == (role == "everything"), route
        assert answer.status_code != 401
        assert "s3cret" not in answer.text, route
        assert SECRET[:20] not in answer.text, route


def test_a_push_names_a_node_until_it_has_reloaded_the_same_token(nodes: list[Node]) -> None:
    node, other = nodes
    for before, after in (("main", "odd"), ("odd", "main")):
        (other.folder / "main").write_text(f"s3cret-{after}")
        assert ask(other, before, "/v1/reload", "POST").is_success
        pushed = meshlb(node, "push", str(node.config), "--token-file", str(node.folder / "main"))
        assert pushed.returncode == 0, pushed.stderr
        assert ("still valid at lb-2" in pushed.stderr) == (after == "odd")


def test_a_member_with_a_slow_clock_refuses_an_expired_invitation(nodes: list[Node]) -> None:
    node, slow = nodes
    clock = FakeClock(slow.folder / "clock", ahead_s=-7_200)
    clock.use(slow)
    slow.terminate()
    slow.start()
    wait_until(lambda: has_joined(slow), "the node is back")
    expired, valid = (f"/v1/invitation?until={int(time.time()) + s}" for s in (-5_000, 3_000))
    wait_until(lambda: "clocks of other" in ask(slow, "", expired).text, "the refusal")
    assert ask(node, "", valid).is_success
    clock.set(0)
    wait_until(lambda: ask(slow, "", valid).is_success, "the corrected node invites again")


def test_a_reload_replaces_the_main_token(nodes: list[Node]) -> None:
    node = nodes[0]
    for old, new in (("main", "next"), ("next", "main")):
        (node.folder / "main").write_text(f"s3cret-{new}")
        assert ask(node, old, "/v1/reload", "POST").status_code == 200
        assert [ask(node, it, "/v1/pools").status_code for it in (old, new)] == [401, 200]
