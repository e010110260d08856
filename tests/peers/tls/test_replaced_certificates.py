"""Real nodes whose certificate files are replaced while they run."""

import http.client
import os
import signal
import socket
import ssl
from contextlib import closing
from pathlib import Path

from tests.fakes.certificates import DAY, Authority, Files, unverified
from tests.fakes.passwords import HASH
from tests.peers.harness import backends
from tests.peers.harness.backends import NGINX_WITH_TLS
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Mesh, Node, Plan, alive, new_secret
from tests.peers.harness.operating import rename_onto
from tests.peers.harness.ports import free_port

LISTENER = """
tls = { cert = "../live/a.pem", key = "../live/a.key", client_ca = "../cas", client_crl = "../crl" }
access_log = "logs/access"
routes = [{ path = "/ok", answer = { text = "first" } },
          { path = "/private", pool = "app", users_file = "../users" }]
"""
OWN_PORT = 'tls = { cert = "../own.pem", key = "../own.key" }'


def connect(port: int, client: Files) -> http.client.HTTPSConnection:
    context = unverified()
    context.load_cert_chain(client.cert, client.key)
    connection = http.client.HTTPSConnection("127.0.0.1", port, context=context)
    connection.auto_open = 0
    connection.sock = context.wrap_socket(socket.create_connection(("127.0.0.1", port), 60))
    return connection


def get(connection: http.client.HTTPSConnection) -> bytes | None:
    try:
        connection.request("GET", "/ok")
        return connection.getresponse().read()
    except OSError, http.client.HTTPException:
        return None


def admits(node: Node, client: Files) -> bool:
    with closing(connect(node.port, client)) as connection:
        return get(connection) == b"first"


def presents(port: int, server: Files, client: Files) -> bool:
    with closing(connect(port, client)) as connection:
        return connection.sock.getpeercert(True) == ssl.PEM_cert_to_DER_cert(
            server.cert.read_text()
        )


def refused(node: Node) -> list[str]:
    return [str(each) for each in node.status()["findings"] if "changed file" in str(each)]


def renew_by_link(authority: Authority, version: str) -> Files:
    """Swap a link to a folder, as the kubelet does."""
    files, folder = authority.sign("a", ends=90 * DAY), authority.directory / version
    folder.mkdir()
    moved = Files(files.cert.rename(folder / "a.pem"), files.key.rename(folder / "a.key"))
    folder.with_name("link").symlink_to(folder)
    folder.with_name("link").rename(folder.with_name("live"))
    return moved


def start_nodes(tmp_path: Path, main: Authority, origin: Files, redis_port: int) -> list[Node]:
    """Start a node that watches its files and has a worker, and one that does neither."""
    port = free_port()
    server = NGINX_WITH_TLS.format(port=port, cert=origin.cert, key=origin.key)
    backends.start([backend := backends.nginx_with(server, "n1", tmp_path, port)])
    plan = Plan(
        backends=[backend],
        authority=main,
        secret=new_secret(),
        listener=LISTENER,
        pool='tls = { ca = "../pool-ca", server_name = "localhost" }',
        own={"lb-1": "watch_certificates = true"},
        workers=0,
        redis_port=redis_port,
        redis=OWN_PORT,
    )
    mesh = Mesh(tmp_path, plan, size=2)
    node = mesh.nodes[0]
    for each in mesh.nodes:
        (each.folder / "logs").mkdir()
    config = node.config.read_text().replace("workers = 0", "workers = 1")
    node.config.write_text(config.replace("[admin]", f"[admin]\n{OWN_PORT}"))
    mesh.start()
    return mesh.nodes


def revoke_next_to_a_damaged_list(
    node: Node, crl: Path, authorities: tuple[Authority, Authority], eve: Files, bob: Files
) -> None:
    main, second = authorities
    fired = main.sign("fired")
    assert admits(node, fired)
    rename_onto(crl, main.revoking(eve, fired) + second.revoking()[:100])
    wait_until(lambda: not admits(node, fired), "the revocation applies")
    wait_until(lambda: len(refused(node)) == 3, "the file of lists is a finding")
    assert admits(node, bob)
    rename_onto(crl, main.revoking(eve, fired) + second.revoking())


def test_replaced_files_are_used_but_bad_and_staged_ones_are_not(tmp_path: Path) -> None:
    main, second, third = (Authority(tmp_path, name) for name in ("main", "second", "third"))
    ann, bob, eve = main.sign("ann"), second.sign("bob"), main.sign("eve")
    first, own, origin = renew_by_link(main, "v1"), main.sign("own"), third.sign("localhost")
    cas, crl, pool_ca, users = (tmp_path / name for name in ("cas", "crl", "pool-ca", "users"))
    cas.write_bytes(main.ca.read_bytes() + second.ca.read_bytes())
    crl.write_bytes(main.revoking() + second.revoking())
    pool_ca.write_bytes(main.ca.read_bytes())
    users.write_text(f"ali:{HASH}\n")
    node, unwatched = start_nodes(tmp_path, main, origin, redis_port := free_port())
    assert node.backend_states() == {"n1": "down"}
    with closing(connect(node.port, bob)) as stays, closing(connect(node.port, eve)) as revoked:
        assert get(stays) == get(revoked) == b"first"

        # Good files arrive together with staged ones, half a bundle, and a key on its own.
        node.config.write_text(node.config.read_text().replace('"first"', '"staged"'))
        (node.folder / "logs").rename(node.folder / "old-logs")  # A reload would fail.
        users.write_text("half a li")
        cas.write_bytes(main.ca.read_bytes())
        next_own = main.sign("next-own", names=("own",))
        rename_onto(own.key, next_own.key.read_bytes())
        rename_onto(crl, main.revoking(eve) + second.revoking())
        pool_ca.write_bytes(main.ca.read_bytes() + third.ca.read_bytes())
        member, renewed = main.sign(node.name), renew_by_link(main, "v2")
        took_s = wait_until(lambda: presents(node.port, renewed, ann), "the renewal is served")
        print(f"served after {took_s:.1f} s")
        wait_until(lambda: len(refused(node)) == 2, "both files are findings")
        assert "lacks the CA CN=second" in str(refused(node))
        assert (get(stays), get(revoked)) == (b"first", None)
    assert presents(node.cluster_port, member, ann)
    assert presents(node.admin_port, own, ann)
    wait_until(lambda: node.backend_states() == {"n1": "up"}, "the backend's CA is trusted")

    (worker,) = node.status()["workers"]
    os.kill(worker["pid"], signal.SIGKILL)
    wait_until(lambda: node.status()["workers"][0]["restarts"] == 1, "the worker is replaced")
    assert presents(node.port, renewed, ann)
    assert [admits(node, each) for each in (ann, bob, eve)] == [True, True, False]
    revoke_next_to_a_damaged_list(node, crl, (main, second), eve, bob)

    rename_onto(own.cert, next_own.cert.read_bytes())
    rename_onto(cas, main.ca.read_bytes())
    wait_until(lambda: not refused(node), "the findings end")
    assert presents(node.admin_port, next_own, ann)
    assert presents(redis_port, next_own, ann)
    assert [admits(node, each) for each in (ann, bob)] == [True, False]
    assert presents(unwatched.port, first, ann)
    assert len(alive(unwatched)) == 2
    assert "Traceback" not in node.output()

    # A reload switches it on, here without workers.
    users.write_text(f"ali:{HASH}\n")
    config = unwatched.config.read_text()
    unwatched.config.write_text(config.replace("[node]", "[node]\nwatch_certificates = true"))
    assert unwatched.ask("/v1/reload", method="POST")[0] == 200
    last = renew_by_link(main, "v3")
    wait_until(lambda: presents(unwatched.port, last, ann), "the other node serves a renewal")
