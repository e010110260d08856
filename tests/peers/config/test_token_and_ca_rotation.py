"""`meshlb keys rotate` for tokens, the Redis password and the CA, as their clients see it."""

import shutil
import ssl
from contextlib import closing
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import pytest
import redis

from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.empty_machines import (
    INIT,
    STATUS_PAGE,
    EmptyMachine,
    flags,
    get,
    run,
    token_in,
)

NAMED = '[[admin.tokens]]\nname = "graphs"\nrole = "read"\ntoken_file = "graphs.token"\n'
CREDENTIALS = ("token", "token graphs", "redis-password", "ca")
SHARED = ("graphs.token", "redis-password", "issuer.pem", "ca.pem")


@pytest.fixture
def machines(machines: list[EmptyMachine]) -> list[EmptyMachine]:
    invitation = token_in(machines[0].set_up(*INIT, "--tls", "--redis"))
    for machine in machines[1:]:
        machine.set_up("join", invitation)
    wait_until(lambda: all(each.members() == 3 for each in machines), "the nodes see each other")
    return machines


def status_at(node: EmptyMachine, token: Path, ca: Path) -> int:
    context = ssl.create_default_context(cafile=ca)
    api = HTTPSConnection(node.host.address, 7900, context=context, timeout=PATIENCE_S)
    with closing(api):
        return get(node.host, api, "/metrics", token.read_text().strip())[0]


def logged_in(node: EmptyMachine, folder: Path) -> redis.Connection:
    """Return a connection with the password in `folder`."""
    connection = redis.SSLConnection(
        host=node.host.address,
        password=(folder / "redis-password").read_text().strip(),
        ssl_ca_certs=str(node.folder / "ca.pem"),
        socket_timeout=PATIENCE_S,
    )
    with node.host.entered():
        connection.connect()
    return connection


def rotate(node: EmptyMachine, words: str) -> str:
    return run(node, "keys", "rotate", *words.split(), *flags(node))


def shared_files(folder: Path) -> list[bytes]:
    return [(folder / name).read_bytes() for name in SHARED]


def test_each_credential_is_replaced_on_all_nodes_that_share_it(machines, tmp_path, request):
    first, own, away = machines
    new, config, ca = first.folder, first.folder / "node.toml", first.folder / "ca.pem"
    (new / "graphs.token").write_text("for-graphs")
    (own.folder / "token").write_text("its-own")
    text = config.read_text() + STATUS_PAGE + NAMED
    config.write_text(text)
    wait_until(lambda: not first.meshlb("push", str(config), *flags(first)).returncode, "a push")
    old = shutil.copytree(new, tmp_path / "checkout", ignore=shutil.ignore_patterns("data"))
    config.write_text(text + "an edit that is not finished")

    (away.folder / "token").write_text("not-in-force")
    refused = first.meshlb("keys", "rotate", "token", *flags(first))
    assert refused.returncode == 1
    assert f"lb-3: {away.folder / 'token'} was edited" in refused.stderr
    assert (new / "token").read_text() == (old / "token").read_text()
    shutil.copy(old / "token", away.folder)

    request.addfinalizer((early := logged_in(own, old)).disconnect)
    assert "lb-2 does not share this token" in rotate(first, "token")
    assert "begun before" in rotate(away, "token")
    away.node.terminate()
    for each in CREDENTIALS[1:]:
        assert "lb-2 has the old and the new" in rotate(first, each)
    request.addfinalizer((late := logged_in(own, new)).disconnect)
    for folder in (old, new):
        assert status_at(first, folder / "token", folder / "ca.pem") == 200
        assert status_at(own, folder / "graphs.token", folder / "ca.pem") == 200
        assert status_at(own, folder / "token", ca) == 401
        logged_in(first, folder).disconnect()
    assert not early.can_read()
    both = shutil.copy(ca, tmp_path)

    for each in CREDENTIALS:
        assert "lb-1 uses only the new" in rotate(first, f"{each} --finish")
    with pytest.raises(redis.ConnectionError):
        early.read_response()
    assert not late.can_read()
    with closing(HTTPConnection(first.host.address, 8404, timeout=PATIENCE_S)) as page:
        assert get(own.host, page, "/v1/status")[0] == 200

    away.node.start()
    present = shared_files(new)
    wait_until(lambda: shared_files(away.folder) == present, "the node catches up")
    assert config.read_text().endswith("not finished")
    config.write_text(text)
    for node, folder in ((first, new), (own, old)):
        run(node, "push", str(folder / "node.toml"), *flags(node))
    for node in machines:
        assert shared_files(node.folder) == present
        assert "lb-1" in run(node, "members", *flags(node))
        assert status_at(node, new / "graphs.token", both) == 200
        assert {status_at(node, old / name, ca) for name in ("token", "graphs.token")} == {401}
        with pytest.raises(ssl.SSLCertVerificationError):
            status_at(node, new / "graphs.token", old / "ca.pem")
        with pytest.raises(redis.AuthenticationError):
            logged_in(node, old)
    assert (own.folder / "token").read_text() == "its-own"
    assert (old / "ca.pem").read_text() not in ca.read_text()
