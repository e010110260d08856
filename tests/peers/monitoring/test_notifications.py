"""Real nodes post a finding once, answer as a Nagios plugin, and keep their events."""

import asyncio
import contextlib
import getpass
import json
import socket
import time
import zlib
from pathlib import Path

import httpx

from meshlb.config.schema.webhook import WebhookSettings
from meshlb.net.webhook_client import post
from tests.fakes.certificates import Authority
from tests.fakes.mail_relay import relaying
from tests.fakes.webhook_receiver import Post, receiving
from tests.peers.conftest import StartMesh
from tests.peers.harness import upgrades
from tests.peers.harness.backends import require, tool
from tests.peers.harness.child import Child, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Mesh, Plan, alive, new_secret
from tests.peers.harness.network import Network
from tests.peers.harness.ports import free_port

SQUID = """
http_port 127.0.0.1:{port}
acl receiver dstdomain -n localhost
http_access allow receiver
http_access deny all
visible_hostname localhost
dns_nameservers 127.0.0.1
pid_filename none
access_log none
cache_log /dev/null
netdb_filename none
pinger_enable off
"""


def starts(posts: list[Post]) -> list[tuple[str, str]]:
    """The sender and the finding's text of each start."""
    bodies = (it.body for it in posts if it.body["event"] == "start")
    return [(body["node"], body["finding"]["text"]) for body in bodies]


def test_a_finding_is_posted_once_although_a_post_fails_and_the_sender_dies(
    start_mesh: StartMesh,
) -> None:
    with receiving(503) as (url, posts):
        mesh = start_mesh(tables=lambda _: f'[webhook]\nurl = "{url}/s3cret"\n', workers=0)
        files = {node.folder / "node.toml": node for node in mesh.nodes}
        for file, node in files.items():
            file.write_text(file.read_text() + "\n[nonsense")
            node.ask("/v1/reload", method="POST")

        def told() -> list[dict[str, str]]:
            return [it.body for it in posts if it.body["id"].startswith("reload_failed")]

        said = meshlb(mesh.nodes[0], "status", "--nagios")
        assert (said.returncode, said.stdout[:16]) == (1, "MESHLB WARNING -")
        wait_until(lambda: bool(told()), "the start is posted")
        sender, other, _ = sorted(mesh.nodes, key=lambda node: node.name != told()[0]["node"])
        assert meshlb(other, "webhook", "test").returncode == 0
        (saved,) = sender.folder.rglob("events")
        wait_until(lambda: b"order given" in zlib.decompress(saved.read_bytes()), "it is saved")
        for file, node in files.items():
            file.write_text(file.read_text().removesuffix("[nonsense"))
            node.ask("/v1/reload", method="POST")
            node.status()
        sender.kill()
        assert meshlb(sender, "status", "--nagios").returncode == 2
        assert meshlb(other, "status", "--nagios", "--nonsense").returncode == 3
        mesh.start_again([sender])
        wait_until(lambda: len(told()) > 1, "the end is posted")
        events = json.dumps(sender.ask("/v1/events")[1])
        assert [each["event"] for each in told()] == ["start", "end"]
        request = f"Admin request by user {getpass.getuser()} at {other.name}"
        assert f"{request}: POST /v1/webhook/test" in events
        assert "finding started" in events
        assert not any("s3cret" in node.output() for node in mesh.nodes)


def test_https_and_mail_are_verified_both_directly_and_through_squid(tmp_path: Path) -> None:
    require("squid")
    authority, port, file = Authority(tmp_path), free_port(), tmp_path / "squid.conf"
    file.write_text(SQUID.format(port=port))
    argv = [tool("squid"), "-N", "-n", f"test{port}", "-f", str(file)]
    Child("squid", argv, tmp_path / "squid.log").start()

    def listens() -> bool:
        with socket.socket() as sock:
            return sock.connect_ex(("127.0.0.1", port)) == 0

    def failure(url: str, proxy: str | None, ca: Path | None) -> str:
        settings = WebhookSettings.model_construct(url=url, proxy=proxy, ca_file=ca)
        return str(post(settings, {"text": "x"}) or "")

    wait_until(listens, "Squid listens")
    files, squid = authority.sign("localhost"), f"http://127.0.0.1:{port}"
    for server in (receiving(host="localhost", tls=files), relaying("smtp+starttls", files)):
        with server as (url, messages):
            by_address = url.replace("localhost", "127.0.0.1")
            for proxy, refusal in ((None, "mismatch"), (squid, "status 403")):
                assert "certificate verify failed" in failure(url, proxy, None)
                assert refusal in failure(by_address, proxy, authority.ca)
                assert failure(url, proxy, authority.ca) == ""
        assert len(messages) == 2


def test_a_witness_that_is_cut_off_speaks_for_itself(tmp_path: Path) -> None:
    with Network() as network, contextlib.ExitStack() as stack:
        receiver, *hosts = (network.host() for _ in range(4))
        with receiver.entered():
            url, posts = stack.enter_context(receiving(host=receiver.address))
        plan = Plan(tables=lambda _: "", secret=new_secret(), witness="lb-3", workers=0)
        nodes = Mesh(tmp_path, plan, places=hosts).nodes
        for node in nodes:
            node.config.write_text(node.config.read_text() + f'[webhook]\nurl = "{url}"\n')
            node.start()
        # A request to the witness would wake it.
        wait_until(lambda: nodes[0].is_ready and len(alive(nodes[0])) == 3, "all have met")
        network.cut(hosts[:2], hosts[2:])
        wait_until(lambda: ("lb-3", "Member lb-1 is dead") in starts(posts), "the witness posts")
        wait_until(lambda: "Member lb-3 is dead" in str(starts(posts)), "the majority posts")
        assert str(starts(posts)).count("Member lb-3 is dead") == 1


def test_sixty_findings_are_posted_once_also_through_an_upgrade(start_mesh: StartMesh) -> None:
    def pool(number: int) -> str:
        return (
            f'[[listener]]\nname = "l{number}"\nbind = "127.0.0.1:{free_port()}"\n'
            f'pool = "p{number}"\n[[pool.p{number}.backend]]\nname = "s"\n'
            f'address = "127.0.0.1:{free_port()}"\n'
        )

    with receiving() as (url, posts):
        (node,) = start_mesh(size=1, tables=lambda _: f'[webhook]\nurl = "{url}"\n').nodes
        said = meshlb(node, "status", "--nagios")
        assert (said.returncode, said.stdout.count(" | errors=0;")) == (0, 1)
        node.config.write_text(node.config.read_text() + "".join(map(pool, range(60))))
        assert node.ask("/v1/reload", method="POST")[0] == 200
        wait_until(lambda: len(posts) >= 60, "all are posted")
        old = upgrades.pid_of(node)
        asyncio.run(upgrades.order(node))
        wait_until(lambda: upgrades.pid_of(node) not in (None, old), "the new process answers")
        node.config.write_text("[nonsense")
        wait_until(lambda: upgrades.node_is_ready(node), "it is ready")
        node.ask("/v1/reload", method="POST")
        wait_until(lambda: "reload_failed" in str(posts), "the new process posts")
        stages = {(it.body["id"], it.body["finding"]["severity"]) for it in posts}
        assert len(stages) == len(posts)


def test_alertmanager_has_an_alert_until_its_end_also_after_losing_it(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    require("prometheus-alertmanager")
    address, file = f"127.0.0.1:{free_port()}", tmp_path / "alertmanager.yml"
    file.write_text("{route: {receiver: none}, receivers: [{name: none}]}")
    argv = [tool("prometheus-alertmanager"), f"--config.file={file}", f"--storage.path={tmp_path}"]
    argv += [f"--web.listen-address={address}", "--cluster.listen-address="]
    manager, url = Child("alerts", argv, tmp_path / "alerts.log"), f"http://{address}/api/v2/alerts"
    manager.start()

    def alerts() -> str:
        with contextlib.suppress(httpx.TransportError):
            return httpx.get(url, trust_env=False, verify=False).text
        return ""

    table = f'[webhook]\nurl = "{url}"\nformat = "alertmanager"\nheartbeat = "1s"\n'
    (node,) = start_mesh(size=1, tables=lambda _: table, workers=0).nodes
    good = node.config.read_text()
    node.config.write_text("[nonsense")
    node.ask("/v1/reload", method="POST")
    wait_until(lambda: "reload_failed" in alerts(), "the alert fires")
    manager.kill()
    manager.start()
    wait_until(lambda: "reload_failed" in alerts(), "it is sent again", timeout_s=120)
    node.config.write_text(good)
    node.ask("/v1/reload", method="POST")
    wait_until(
        lambda: "MeshlbHeartbeat" in (now := alerts()) and "reload_failed" not in now, "it ends"
    )


def test_a_deferred_recipient_alone_gets_the_mail_again(start_mesh: StartMesh) -> None:
    with relaying() as (url, mails):
        table = f'[webhook]\nurl = "{url},grey@example.test,nobody@example.test"\n'
        table += "".join(
            f'[[listener]]\nname = "{name}"\nbind = "127.0.0.1:{free_port()}"\npool = "{name}"\n'
            f'[[pool.{name}.backend]]\nname = "s"\naddress = "127.0.0.1:{free_port()}"\n'
            for name in ("left", "right")
        )
        start_mesh(size=1, tables=lambda _: table, workers=0)

        def recipients() -> list[str]:
            return [it["Delivered-To"] for it in mails if it["Subject"] == mails[0]["Subject"]]

        wait_until(lambda: len(recipients()) > 1, "the mail is sent again")
        assert recipients() == ["a+b@example.test", "grey@example.test"]
        wait_until(lambda: any("more)" in it["Subject"] for it in mails), "findings share a mail")


def test_many_dead_backends_are_one_incident_that_can_be_muted(start_mesh: StartMesh) -> None:
    with receiving() as (url, posts), socket.create_server(("127.0.0.1", 0)) as up:
        ports = [up.getsockname()[1], *(free_port() for _ in range(40))]
        table = f'[webhook]\nurl = "{url}"\n' + "".join(
            f'[[pool.big.backend]]\nname = "s{port}"\naddress = "127.0.0.1:{port}"\n'
            for port in ports
        )
        (node,) = start_mesh(size=1, tables=lambda _: table, workers=0).nodes
        wait_until(lambda: "40 in all" in str(posts), "all are posted")
        assert len({it.body["id"] for it in posts if "backends_down" in it.body["id"]}) <= 4
        (name,) = {it.body["id"] for it in posts if "40 in all" in it.body["text"]}
        assert meshlb(node, "mute", name, "--for", "1h").returncode == 0
        found = node.ask("/v1/findings")[1]["findings"]
        assert sum(bool(each["muted_until"]) for each in found) == 40


def test_another_node_sends_the_heartbeat_once_its_sender_is_dead(start_mesh: StartMesh) -> None:
    with receiving() as (url, posts):
        table = f'[webhook]\nurl = "{url}"\nheartbeat = "1s"\n'
        nodes = start_mesh(size=2, tables=lambda _: table, workers=0).nodes

        def senders() -> list[str]:
            return [it.body["node"] for it in posts if it.body["event"] == "heartbeat"]

        wait_until(lambda: bool(senders()), "a heartbeat arrives")
        other, sender = sorted(nodes, key=lambda node: node.name == senders()[-1])
        sender.kill()
        posts.clear()
        wait_until(lambda: other.name in senders(), "the other node takes over")


def test_no_heartbeat_is_sent_while_findings_cannot_be_delivered(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    with receiving() as (monitor, pings), receiving(*[503] * 1_000) as (url, _):
        file = tmp_path / "url"
        table = f'[webhook]\nurl_file = "{file}"\nheartbeat_url = "{monitor}/s3cret"\n'
        (node,) = start_mesh(size=1, tables=lambda _: f'{table}heartbeat = "1s"\n', workers=0).nodes
        wait_until(lambda: "webhook-" in str(node.ask("/v1/events")), "the missing file is noticed")
        time.sleep(2)
        assert not pings
        file.write_text(url)
        node.config.write_text("[nonsense")
        wait_until(lambda: bool(pings) or "status 503" in node.output(), "the file is used")
        node.ask("/v1/reload", method="POST")
        wait_until(lambda: "status 503" in node.output(), "a post fails")
        pings.clear()
        time.sleep(2)
        assert not pings
        assert "s3cret" not in node.output()
