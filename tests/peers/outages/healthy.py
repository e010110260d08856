"""A cluster that serves all its clients, among scanners and an operator's routine work."""

import random
import socket
import ssl
import time
from contextlib import ExitStack, suppress
from http.client import HTTPException
from pathlib import Path
from threading import Event, Thread

from tests.peers.harness.commands import meshlb
from tests.peers.outages.origins import Origin
from tests.peers.outages.service import Outage
from tests.peers.outages.table import OUTAGES
from tests.peers.outages.trial import Tier, findings, serving

SCANS = (
    b"",
    b"\x16\x03\x01\x00\x05hello",
    b"SSH-2.0-scanner\r\n\r\n",
    b"GET /.env HTTP/1.1\r\nHost: other\r\n\r\n",
    b"GET / HTTP/1.1\r\nHost: site\r\nAuthorization: Basic YWRtaW46YWRtaW4=\r\n\r\n",
    b"PROPFIND / HTTP/9.9\r\n\r\n",
    b"POST / HTTP/1.1\r\nHost: site\r\nTransfer-Encoding: unknown\r\n\r\n",
    b"CONNECT 127.0.0.1:1 HTTP/1.1\r\nHost: 127.0.0.1:1\r\n\r\n",
    b"AUTH admin\r\n",
    None,
)
"""What scanners send; None is a handshake of a client that trusts no certificate."""

UNUSED = """
[[listener]]
name = "unused"
bind = "$door"
routes = [{ host = "shop.example", pool = "shop" }]
"""
"""A listener that only scanners visit."""


def _scan(doors: list[tuple[str, int]], is_over: Event) -> None:
    """Visit one port after the other, each with a burst of attempts."""
    chance, distrust = random.Random(1), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    while not is_over.wait(1):
        door = chance.choice(doors)
        for scan in chance.choices(SCANS, k=30):
            with suppress(OSError), socket.create_connection(door, 0.2) as scanner:
                if scan is None:
                    distrust.wrap_socket(scanner, server_hostname="site").close()
                elif scan:
                    scanner.sendall(scan)
                    scanner.recv(4_096)


def _operate(tier: Tier, pause_s: float, failures: list[str]) -> None:
    nodes = tier.mesh.nodes
    rollout = (
        "rollout --pool shop --deploy true --drain 0s --move 1s --observe 3s --min-requests 10"
    )
    for words in ("reload", "upgrade", rollout, "reload"):
        time.sleep(pause_s)
        for node in nodes[:1] if words is rollout else nodes:
            done = meshlb(node, *words.split())
            print(f"{words.split()[0]} at {node.name}: exit code {done.returncode}", flush=True)
            if done.returncode:
                failures.append(done.stdout + done.stderr)
    time.sleep(pause_s)


def false_alarms(folder: Path, duration_s: float) -> list[str]:
    """Return each finding, post and failed command of about `duration_s` of healthy traffic."""
    served_first = (each for each in OUTAGES if not each.never_served)
    distinct = {(each.listener, each.pool, each.client): each for each in served_first}.values()
    # Scanners would fill these tiny limits, which is a true finding.
    services = [each for each in distinct if "max_connections" not in each.listener + each.pool]
    services.append(Outage("front", print, "", listener='pool = "shop"', pause_s=0.1))
    alarms: list[str] = []
    with ExitStack() as stack:
        shop = '[pool.shop]\nsticky = [{ by = "cookie" }]\nhealth = { path = "/health" }\n'
        for name in "abc":
            origin = Origin()
            stack.callback(origin.stop)
            shop += f'[[pool.shop.backend]]\nname = "{name}"\naddress = "127.0.0.1:{origin.port}"\n'
        tier = stack.enter_context(serving(services, folder, UNUSED + shop))
        nodes, is_over = tier.mesh.nodes, Event()
        stack.callback(is_over.set)
        ports = [tier.mesh.plan.redis_port, *(each.service.port for each in tier.records)]
        doors = [(node.redis_host, port) for node in nodes for port in ports]
        Thread(target=_scan, args=(doors + tier.mesh.doors, is_over), daemon=True).start()
        operator = Thread(target=_operate, args=(tier, duration_s / 5, alarms), daemon=True)
        operator.start()
        while operator.is_alive():
            operator.join(1)
            for node in nodes:
                with suppress(OSError, HTTPException):  # An upgrade cuts the admin API off.
                    for each in findings(node):
                        if each["text"] not in alarms:
                            alarms.append(each["text"])
                            print(f"{node.name}: {each['text']}; {each['detail']}", flush=True)
        served = sum(each.served for each in tier.records)
        failed = {e.service.outage.name: len(e.failed_at) for e in tier.records if e.failed_at}
        alarms += [f"webhook: {post['text']}" for post in tier.posts]
        print(f"{served:,} clients served; failed: {failed or 0}; false alarms: {alarms or 0}")
    return alarms
