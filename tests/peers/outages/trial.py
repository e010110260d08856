"""Runs services on real clusters, and compares what their clients get with what meshlb says."""

import json
import math
import re
import shutil
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache, partial
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import cycle
from pathlib import Path
from threading import Event, Thread
from typing import Any

from tests.browser.chromium import Browser, Page
from tests.descriptors import allow_descriptors
from tests.fakes.servers import in_thread
from tests.peers.harness.backends import accepts
from tests.peers.harness.child import end_successors, wait_until
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.outages.service import Outage, Service
from tests.peers.outages.table import CLUSTERS, RELOADED

HEALTHY_S = 30.0
"""How long clients are served before the faults, as the nodes compare with that."""

CHANNELS = ("status", "metric", "webhook", *["dashboard"] * bool(shutil.which("chromium")))

READ_DASHBOARD = """(async () => {
    unfolded.add("findings");
    await refresh();
    clearTimeout(timer);
    return byId("trouble").innerText;
})()"""
"""Refreshes the page, which then rests until it is read again."""


@dataclass
class Record:
    """What the clients of one service have seen, and when meshlb has reported it."""

    service: Service
    served: int = 0
    failed_at: list[float] = field(default_factory=list)
    """When each client that has failed began."""
    reported_at: dict[str, float] = field(default_factory=dict)
    """By channel: when it had the outage at all running nodes."""
    words: str = ""

    def visit(self, node: Node) -> None:
        began = time.monotonic()
        if self.service.is_served_at(node):
            self.served += 1
        else:
            self.failed_at.append(began)

    def is_about_it(self, finding: dict[str, Any]) -> bool:
        name = self.service.outage.named_as or self.service.outage.name
        subject = " ".join([finding["text"], *finding["about"].values()])
        is_named = re.search(rf"(?i)(?<![\w-]){name}(-2)?(?![\w-])", subject)
        return finding["severity"] in ("error", self.service.outage.severity) and bool(is_named)

    @property
    def has_cause(self) -> bool:
        outage = self.service.outage
        return bool(re.search(outage.cause, self.words.replace(outage.name, ""), re.IGNORECASE))

    def delay_s(self, channel: str) -> float:
        """Return the time from the first client that failed to the report."""
        return self.reported_at.get(channel, math.inf) - min(self.failed_at, default=-math.inf)


@dataclass
class Tier:
    """A cluster with the records of its services, and what its webhook has received."""

    mesh: Mesh
    records: list[Record]
    posts: list[dict[str, Any]]
    dashboard: Page | None = None

    def reload(self, nodes: Sequence[Node]) -> None:
        for node in nodes:
            node.write_config(self.mesh.plan, self.mesh.nodes)
            status, answer = node.ask("/v1/reload", method="POST", body={}, timeout_s=120)
            assert status == 200, answer

    def cause_faults(self) -> None:
        for record in self.records:
            record.failed_at.clear()
            record.service.outage.fault(record.service)
        if self.records[0].service.outage.cluster in RELOADED:
            self.reload(self.mesh.nodes)
        for record in self.records:
            record.service.has_clients = True

    def alarms(self) -> list[dict[str, Any]]:
        """Return the findings that count as reports; a busy machine causes others."""
        found = findings(self.mesh.nodes[0])
        return [each for each in found if any(it.is_about_it(each) for it in self.records)]

    def look(self) -> None:
        """Note which outages each channel reports now; read only those that may have news."""
        nodes = [node for node in self.mesh.nodes if accepts(node.admin_port)]
        waiting = [each for each in self.records if unreported([each]) or not each.has_cause]
        if not nodes or not waiting:  # All nodes may be in an upgrade.
            return
        found = findings(nodes[0])
        read = cache(partial(self._read, nodes, found))
        for record in waiting:
            own = [each for each in found if record.is_about_it(each)]
            if not own:
                continue
            if not record.has_cause:
                # Without `causes`: a reload or another service's trouble could match by chance.
                record.words = " | ".join(f"{each['text']}; {each['detail']}" for each in own)
            for channel in [each for each in CHANNELS if each not in record.reported_at]:
                if all(any(each["id"] in text for each in own) for text in read(channel)):
                    record.reported_at[channel] = time.monotonic()

    def _read(self, nodes: Sequence[Node], found: list[dict[str, Any]], channel: str) -> list[str]:
        """Return the texts of a channel; `found` are the findings of the first node."""
        if channel == "status":
            return [json.dumps(each) for each in (found, *map(findings, nodes[1:]))]
        if channel == "metric":
            return [node.ask("/metrics")[1] for node in nodes]
        if channel == "webhook":
            return [json.dumps(self.posts)]
        shown = self.dashboard.evaluate(READ_DASHBOARD)
        # It lists ten findings of a kind, and counts the others.
        more = re.search(r"And (\d+) more: errors", shown)
        rest = [it["id"] for it in found if it["kind"] == "errors" and it["id"] not in shown]
        return [shown + str(rest[: int(more[1]) if more else 0])]


def findings(node: Node) -> list[dict[str, Any]]:
    return node.ask("/v1/findings")[1]["findings"]


@contextmanager
def _receiver(posts: list[dict[str, Any]]) -> Iterator[str]:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            posts.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response_only(204)
            self.end_headers()

    with in_thread(ThreadingHTTPServer(("127.0.0.1", 0), Handler)) as server:
        yield f"http://127.0.0.1:{server.server_port}/"


def _send_clients(record: Record, is_over: Event) -> None:
    """Start clients at a steady rate, however long the earlier ones wait."""
    with ThreadPoolExecutor(record.service.outage.clients_max) as clients:
        for node in cycle(record.service.mesh.nodes):
            if is_over.wait(record.service.outage.pause_s):
                clients.shutdown(cancel_futures=True)
                return
            if record.service.has_clients:
                clients.submit(record.visit, node)


@contextmanager
def serving(outages: Sequence[Outage], folder: Path, more: str = "", **plan: Any) -> Iterator[Tier]:
    """Run three nodes with these services and their clients; `more` is further configuration."""
    allow_descriptors()
    with ExitStack() as stack:
        stack.callback(end_successors, folder)
        services = [Service(outage, folder) for outage in outages]
        posts: list[dict[str, Any]] = []
        webhook = f'[webhook]\nurl = "{stack.enter_context(_receiver(posts))}"\n'

        def tables(node: Node) -> str:
            own = more.replace("$door", f"127.0.0.1:{node.port}")
            return webhook + "".join(service.tables(node) for service in services) + own

        mesh = Mesh(
            folder, Plan(tables=tables, secret=new_secret(), redis_port=free_port(), **plan)
        )
        for service in services:
            service.mesh = mesh
            stack.callback(service.close)
        for node in mesh.nodes:
            stack.callback(node.kill)
        mesh.start_voting()
        records, is_over = [Record(service) for service in services], Event()
        stack.callback(is_over.set)
        for record in records:
            Thread(target=_send_clients, args=(record, is_over), daemon=True).start()
        yield Tier(mesh, records, posts)


@contextmanager
def failing(
    outages: Sequence[Outage], folder: Path, patience_s: float, *, pause_s: float = 1
) -> Iterator[list[Tier]]:
    """Serve clients, cause all outages at once, and wait up to `patience_s` for their reports.

    `pause_s` is the time between two looks, and so the precision of the measured delays.
    """
    with ExitStack() as stack:
        tiers = [
            stack.enter_context(serving(own, folder / name, **plan))
            for name, plan in CLUSTERS.items()
            if (own := [outage for outage in outages if outage.cluster == name])
        ]
        records = [record for tier in tiers for record in tier.records]
        faults_at = time.monotonic() + HEALTHY_S
        if "dashboard" in CHANNELS:
            browser = stack.enter_context(Browser(folder))
            for tier in tiers:
                url = f"http://127.0.0.1:{tier.mesh.nodes[0].admin_port}/"
                tier.dashboard = stack.enter_context(browser.open(url))
                tier.dashboard.wait_for('typeof refresh === "function"')
                tier.dashboard.evaluate(READ_DASHBOARD)
        time.sleep(max(0, faults_at - time.monotonic()))
        for record in (each for each in records if each.service.has_clients):
            wait_until(lambda each=record: each.served > 3, f"{record.service.outage.name} serves")
        for tier in tiers:
            wait_until(lambda each=tier: not each.alarms(), "no service fails", timeout_s=180)
        # Some faults take long to cause, which must not delay the look at the others.
        threads = stack.enter_context(ThreadPoolExecutor(len(tiers)))
        faults = [threads.submit(tier.cause_faults) for tier in tiers]
        deadline = time.monotonic() + patience_s
        while unreported(records) and time.monotonic() < deadline:
            if not all(each.done() for each in faults):
                deadline = time.monotonic() + patience_s
            time.sleep(pause_s)
            for tier in tiers:
                with suppress(OSError, HTTPException):  # A busy node is asked again.
                    tier.look()
        for each in faults:
            each.result()
        yield tiers


def unreported(records: Sequence[Record]) -> list[str]:
    """Return the services whose clients are served, or whose outage a channel lacks."""
    return [
        record.service.outage.name
        for record in records
        if any(math.isinf(record.delay_s(channel)) for channel in CHANNELS)
    ]
