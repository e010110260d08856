"""How much monitoring data is lost while nodes and collectors fail?

Nine devices send numbered messages through three floating addresses to real collectors: rsyslog to
rsyslog, radclient to FreeRADIUS, and Prometheus to Prometheus. The bench makes the traps for
snmptrapd, and the NetFlow v9 for nfcapd, with a template every 5 s.

    meshlb   the recipes of docs/collectors.md; `--transparent` also for syslog by UDP
    peers    keepalived; HAProxy for TCP and HTTP, with the recipes' checks and `shutdown-sessions`;
             nginx for UDP, with a hash of the address and no health checks

`--otlp DIR` adds OTLP; it names a virtual environment with opentelemetry-sdk,
opentelemetry-exporter-otlp and the collector rotel. `--events` chooses among devices, nodes and
collectors. A full run takes about eight minutes. It needs root, and Debian's rsyslog, rsyslog-relp,
snmptrapd, nfdump, freeradius, prometheus, keepalived, haproxy, nginx and libnginx-mod-stream.
"""

import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from tests.bench.collectors.balancers import Balancers, Meshlb, Peers
from tests.bench.collectors.devices import Agent, Device, Ledger, sending
from tests.bench.collectors.events import UNCOUNTED, at_collectors, at_devices, at_nodes
from tests.bench.collectors.receivers import Receiver, samples
from tests.bench.collectors.results import Results, count, show
from tests.bench.collectors.site import SERVICES, Lan
from tests.bench.frame import chosen, ending
from tests.peers.harness.backends import require
from tests.peers.harness.child import Child, end_successors

NEEDS_INSTALLED_RIVALS = True

SETTLE_S = 12
"""The time before the first event and after the last, for templates and retries."""

LEAD_S = 1.5
"""An event's count begins this long before it, to include the batches that are under way."""

MakeBalancers = Callable[[Path, Lan, Sequence[str]], Balancers]


def bench(
    root: Path, proxies: str = "", events: str = "", otlp: str = "", *, transparent: bool = False
) -> None:
    """Run both sites at the same time, because they mostly wait."""
    known = {"meshlb": partial(Meshlb, is_syslog_transparent=transparent), "peers": Peers}
    sites = chosen(proxies, known)
    require("rsyslogd", "snmptrapd", "nfcapd", "freeradius", "radclient", "prometheus")
    if "peers" in sites:
        require("keepalived", "haproxy", "nginx")
    with Lan():  # It says why if there can be none.
        pass
    otlp = otlp and str(Path(otlp).absolute())
    with ProcessPoolExecutor(len(sites)) as pool:
        runs = {name: pool.submit(run, sites[name], root / name, events, otlp) for name in sites}
    for name, done in runs.items():
        show(name, done.result())


def run(make_balancers: MakeBalancers, root: Path, events: str, otlp: str) -> Results:
    """Put one site through the events."""
    root.mkdir()
    services = [name for name in SERVICES if otlp or not name.startswith("otlp")]
    ledger = Ledger()
    with Lan() as lan, ending(Child.started), ExitStack() as stack:
        stack.callback(end_successors, root / "lb-3")
        devices = [Device(number, root, lan, ledger) for number in range(1, 10)]
        receivers = [Receiver(f"c{number}", root, lan, otlp) for number in range(1, 5)]
        balancers = make_balancers(root, lan, services)
        balancers.configure(receivers[:3])
        for machine in (*receivers, *balancers.machines):
            machine.start()
        balancers.wait_for_addresses()
        time.sleep(SETTLE_S)  # All collectors must be up before the devices are pinned.
        agent = Agent(root, lan, ledger, otlp)
        groups = {
            "devices": at_devices(devices),
            "nodes": at_nodes(balancers, receivers[:3]),
            "collectors": at_collectors(balancers, receivers),
        }
        with sending(devices, agent):
            time.sleep(SETTLE_S)
            for group in chosen(events, groups).values():
                for event in group:
                    ledger.event = event
                    time.sleep(LEAD_S)
            ledger.event = UNCOUNTED
            time.sleep(SETTLE_S)
        scraped = set(samples(agent))
        sent = {
            message: event
            for message, event in ledger.sent.copy().items()
            if event != UNCOUNTED and (message.service != "remote-write" or message in scraped)
        }
        return count(sent, devices, receivers)
