"""Three nodes and three instances of Traefik serve the same Ingress objects of a real API server.

    --parts sessions,scaling,websockets,outage,hosts,cost,routes,neighbours,conformance
    --proxies meshlb,traefik
    --sessions N --drain-s S --changes N --away-s S --objects N --trials N --workers N

It needs root and the programs of `.ci/kubernetes traefik`, and takes about 20 minutes.

sessions: clients of four kinds come back through all instances in turn while a Deployment rolls
twice. Old pods serve for `drain-s` more seconds. An instance is killed during the second rollout
and started again later. A session is lost if it misses its pod while that still serves; the pod of
a JSESSIONID is the one that got the first request with the cookie. New clients keep coming, and a
pod counts as ending from `NOTICE_S` after the API server first listed it so.
scaling: the same sessions while 3 pods become 6, and 6 become 3.
websockets: half of them have TLS, and each change is served by all instances before the next.
outage: the API server is killed. One instance is killed and started again after a third of the
time, and the others after two thirds. Requests are counted from `START_S` after a start.
hosts: the time from the request that creates an Ingress until all instances serve its host. Each
Ingress has a Service of its own, and with TLS a Secret. Only one of the proxies runs at a time.
cost: the CPU time of one instance with all its processes, from its start until it has nothing left
to do, and for each new Ingress. Each has a Service, an EndpointSlice and a Secret of its own.
routes: the same without TLS for meshlb alone, with Ingress objects and then with HTTPRoutes. Each
request has a new connection.
neighbours: one namespace applies the largest objects that the API server accepts, and many. The
wait of another host's request is the CPU time that the instance uses meanwhile, so that other
programs on the machine do not count.
conformance: the tests of `tests/peers/kubernetes/test_ingress_conformance.py`, for meshlb alone.
"""

import re
import ssl
import statistics
import subprocess
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from itertools import count, pairwise, product
from pathlib import Path

import pytest
from rich.console import Console
from rich.table import Table

from tests.bench import curves
from tests.bench.frame import chosen
from tests.bench.heavy_objects import addresses_of, heavy_objects, own_site, served_by
from tests.peers.harness import gateways
from tests.peers.harness.child import PATIENCE_S, PYTHON, REPOSITORY, Child, wait_until
from tests.peers.harness.gateway_definitions import define_gateway_api
from tests.peers.harness.ingress_nodes import IngressNodes
from tests.peers.harness.kubernetes import Cluster, Object, path_of, program
from tests.peers.harness.ports import free_port
from tests.peers.harness.visitors import (
    STICKINESS,
    Entrance,
    Visitors,
    WebSocket,
    create_sticky_sites,
)
from tests.peers.harness.workloads import (
    App,
    churn,
    host_of,
    ingress_class,
    namespace,
    service,
    site,
    tls_secret,
)

NEEDS_INSTALLED_RIVALS = True

PARTS = (
    "sessions",
    "scaling",
    "websockets",
    "outage",
    "hosts",
    "cost",
    "routes",
    "neighbours",
    "conformance",
)

NOTICE_S = 1.0
START_S = 10.0
ROUND_PAUSE_S = 0.5
QUIET_S = 3.0
"""How long the proxies get to take in a change before a measurement begins."""

SETTLE_S = 8.0
"""How long the proxies get to take in the heaviest objects."""

LOOK_S = 0.02
"""The pause between two requests for a host that is not served yet."""

REQUESTS = 3_000
WEBSOCKETS = 24
FEW_OBJECTS = 10
HEAVY = ("heavy", "heavy-2")

IDLE_SHARE = 0.05
"""An instance that uses less of a core than this has nothing left to do."""


@dataclass(frozen=True, slots=True)
class Proxy:
    """The three instances of one product."""

    name: str
    instances: Sequence[Child]
    all_entrances: Sequence[Entrance]
    single: Proxy | None = None
    """An instance that serves without the others, if these cannot."""

    @property
    def entrances(self) -> list[Entrance]:
        """Those of the instances that run."""
        pairs = zip(self.instances, self.all_entrances, strict=True)
        return [entrance for instance, entrance in pairs if instance.is_running]

    def start(self) -> None:
        for instance in self.instances:
            if not instance.is_running:
                instance.start()

    def kill(self) -> None:
        for instance in self.instances:
            instance.kill()

    def wait_for(self, status: int, host: str, tls: ssl.SSLContext | None = None) -> None:
        """Wait until each instance has answered with this status."""
        deadline = time.monotonic() + PATIENCE_S
        for entrance in self.entrances:
            while (seen := entrance.status(host, tls=tls)) != status:
                assert time.monotonic() < deadline, f"{self.name}, {host}: {seen}, not {status}"
                time.sleep(LOOK_S)


def meshlb(cluster: Cluster, workers: int) -> Proxy:
    nodes = IngressNodes(cluster, workers=workers)
    one = IngressNodes(cluster, "single", size=1, workers=workers)
    single = Proxy("meshlb", one.nodes, [one.entrance(one.nodes[0])])
    return Proxy("meshlb", nodes.nodes, [nodes.entrance(node) for node in nodes.nodes], single)


def traefik(cluster: Cluster, _workers: int) -> Proxy:
    provider = "--providers.kubernetesingressnginx"
    instances, entrances = [], []
    for number in range(1, 4):
        entrance = Entrance(cluster.place, free_port(), free_port())
        argv = [
            program("traefik"),
            "--global.checknewversion=false",
            f"--entrypoints.web.address=127.0.0.1:{entrance.http_port}",
            f"--entrypoints.websecure.address=127.0.0.1:{entrance.https_port}",
            *(f"{provider}.httpentrypoint=web", f"{provider}.httpsentrypoint=websecure"),
            *(f"{provider}.endpoint={cluster.url}", f"{provider}.token={cluster.admin_token}"),
            f"{provider}.certauthfilepath={cluster.ca_file}",
        ]
        name = f"traefik-{number}"
        instances.append(Child(name, argv, cluster.folder / f"{name}.log", place=cluster.place))
        entrances.append(entrance)
    return Proxy("traefik", instances, entrances)


class Stage:
    """The cluster, the proxies in front of it, and the table of results."""

    def __init__(self, cluster: Cluster, proxies: Sequence[Proxy]) -> None:
        self.cluster, self.proxies = cluster, proxies
        self.trust = ssl.create_default_context(cafile=cluster.authority.ca)
        self._rows: defaultdict[tuple[str, str], dict[str, str]] = defaultdict(dict)

    def note(self, row: str, goal: str, proxy: str, result: str) -> None:
        self._rows[row, goal][proxy] = result
        print(f"{row}: {proxy} {result}", flush=True)

    def print_table(self) -> None:
        names = [proxy.name for proxy in self.proxies]
        table = Table("", "goal", *names)
        for (row, goal), results in self._rows.items():
            table.add_row(row, goal, *(results.get(name, "") for name in names))
        Console(width=130).print(table)

    @contextmanager
    def shop(self, name: str, drain_s: float) -> Iterator[App]:
        """Serve three pods under a host for each kind of session, and one with TLS: `secure`."""
        self.cluster.create(namespace(name))
        app = App(self.cluster, f"{name}/app", replicas=3, drain_s=drain_s)
        app.wait_settled()
        self.cluster.create(tls_secret(f"{name}/secure", self.cluster.authority))
        self.cluster.create(site(f"{name}/secure", "app", tls=True))
        hosts = create_sticky_sites(app)
        for proxy in self.proxies:
            proxy.start()
            proxy.wait_for(200, host_of(f"{name}/secure"), self.trust)
            for host in hosts:
                proxy.wait_for(200, host)
        time.sleep(QUIET_S)
        yield app
        self.clear(name)

    def clear(self, name: str) -> None:
        """Delete the Ingress objects of a namespace."""
        self.cluster.request("DELETE", path_of("Ingress", name)).raise_for_status()


class Crowd:
    """Sessions at every proxy, and new clients that keep coming."""

    def __init__(self, stage: Stage, app: App) -> None:
        self._proxies, self._app = stage.proxies, app
        self._groups: defaultdict[str, list[Visitors]] = defaultdict(list)
        self._ending_since: dict[str, float] = {}
        self.newcomers: Counter[str] = Counter()
        """How many came to each proxy while pods were ending."""
        self.misled: Counter[str] = Counter()

    def add(self, sessions: int) -> None:
        for proxy in self._proxies:
            self._groups[proxy.name].append(Visitors(self._app, proxy.entrances, sessions))

    def go_on(self, seconds: float = 0, until: Callable[[], bool] = lambda: True) -> None:
        """Keep all sessions busy for that long, and then until a condition holds."""
        end = time.monotonic() + seconds
        while time.monotonic() < end or not until():
            assert time.monotonic() < end + 10 * PATIENCE_S, "the pods do not change as they should"
            for proxy in self._proxies:
                self._welcome(proxy)
                for visitors in self._groups[proxy.name]:
                    visitors.come_back(proxy.entrances)
            time.sleep(ROUND_PAUSE_S)

    def _welcome(self, proxy: Proxy) -> None:
        listed, now = self._app.ending(), time.monotonic()
        ending = {pod for pod in listed if now - self._ending_since.setdefault(pod, now) > NOTICE_S}
        if ending:
            for visitor in Visitors(self._app, proxy.entrances, len(proxy.entrances)).sessions:
                self.newcomers[proxy.name] += 1
                self.misled[proxy.name] += visitor.pod in ending

    def failures(self, proxy: Proxy) -> int:
        return sum(len(visitors.failures) for visitors in self._groups[proxy.name])

    def take_lost(self, proxy: Proxy, kind: str = "") -> str:
        """Say how many sessions of a kind, or of all kinds, were lost; then forget these losses."""
        lost = total = 0
        for visitors in self._groups[proxy.name]:
            numbers = [each.number for each in visitors.sessions if kind in ("", each.kind)]
            lost += sum(visitors.lost.pop(number, None) is not None for number in numbers)
            total += len(numbers)
        return f"{lost} of {total}"


def roll_twice(stage: Stage, sessions: int, drain_s: float) -> None:
    with stage.shop("rolling", drain_s) as app:
        crowd = Crowd(stage, app)
        crowd.add(sessions)
        app.roll()
        crowd.go_on(until=lambda: app.is_settled() and not app.ending())
        app.roll()
        for proxy in stage.proxies:
            proxy.instances[0].kill()
        crowd.go_on(drain_s / 3)
        for proxy in stage.proxies:
            proxy.start()
            for kind in STICKINESS:
                proxy.wait_for(200, host_of(f"rolling/{kind}"))
        crowd.go_on(until=lambda: app.is_settled() and not app.ending())
        crowd.go_on(QUIET_S)
    for proxy in stage.proxies:
        for kind in STICKINESS:
            row = f"sessions by {kind} lost in two rollouts, one instance killed"
            stage.note(row, "0", proxy.name, crowd.take_lost(proxy, kind))
        stage.note("their requests that failed", "", proxy.name, str(crowd.failures(proxy)))
        misled = f"{crowd.misled[proxy.name]} of {crowd.newcomers[proxy.name]}"
        stage.note("new clients sent to pods that are ending", "0", proxy.name, misled)


def scale(stage: Stage, sessions: int) -> None:
    with stage.shop("scaling", drain_s=QUIET_S) as app:
        crowd = Crowd(stage, app)
        for replicas in (6, 3):
            crowd.add(sessions)
            row = f"clients moved off a serving pod when {app.replicas} pods become {replicas}"
            app.scale(replicas)
            crowd.go_on(until=lambda: app.is_settled() and not app.ending())
            crowd.go_on(QUIET_S)
            for proxy in stage.proxies:
                stage.note(row, "0", proxy.name, crowd.take_lost(proxy))


def change_others(stage: Stage, changes: int) -> None:
    ways = ((host_of("chat/cookie"), None), (host_of("chat/secure"), stage.trust))
    with stage.shop("chat", drain_s=0) as app, ExitStack() as stack:
        sockets = {
            proxy.name: [
                stack.enter_context(closing(WebSocket(entrance, host, tls)))
                for entrance in proxy.entrances * (WEBSOCKETS // 6)
                for host, tls in ways
            ]
            for proxy in stage.proxies
        }
        for host, status in churn(app, changes):
            for proxy in stage.proxies:
                proxy.wait_for(status, host)
                for each in sockets[proxy.name]:
                    each.is_open()  # They are in use, so no idle timeout ends them.
        for name, opened in sockets.items():
            cut = f"{sum(not each.is_open() for each in opened)} of {len(opened)}"
            stage.note(f"WebSockets cut by {changes} changes of other objects", "0", name, cut)


def lose_api(stage: Stage, sessions: int, away_s: float) -> None:
    with stage.shop("outage", drain_s=0) as app:
        groups = {each.name: Visitors(app, each.entrances, sessions) for each in stage.proxies}
        stage.cluster.stop_api()
        for title, restarted in (("no", slice(0)), ("one", slice(1)), ("every", slice(1, 3))):
            end = time.monotonic() + away_s / 3
            for proxy in stage.proxies:
                for instance in proxy.instances[restarted]:
                    instance.kill()
                proxy.start()
            time.sleep(0 if title == "no" else START_S)
            row = f"API server away for {away_s:.0f} s, {title} instance restarted: requests amiss"
            for name, (amiss, sent) in count_amiss(stage, groups, end).items():
                stage.note(row, "0", name, f"{amiss} of {sent}")
        stage.cluster.start_api()
        began = time.monotonic()
        stage.cluster.create(site("outage/new", "app"))
        waiting = list(stage.proxies)

        def all_serve() -> bool:
            for proxy in list(waiting):
                if {each.status(host_of("outage/new")) for each in proxy.entrances} == {200}:
                    waiting.remove(proxy)
                    row = "API server back: a new host is served after"
                    stage.note(row, "", proxy.name, f"{time.monotonic() - began:.1f} s")
            return not waiting

        wait_until(all_serve, "the proxies follow the API server again")


def count_amiss(stage: Stage, groups: dict[str, Visitors], end: float) -> dict[str, list[int]]:
    """Count the requests that fail or miss their pod, and all requests, for each proxy."""
    counted = {name: [0, 0] for name in groups}
    for turn in count():
        for proxy in stage.proxies:
            entrances = proxy.entrances
            amiss = [e.status(host_of("outage/secure"), tls=stage.trust) != 200 for e in entrances]
            for number, visitor in enumerate(groups[proxy.name].sessions, turn):
                amiss.append(visitor.visit(entrances[number % len(entrances)]) != visitor.pod)
            counted[proxy.name][0] += sum(amiss)
            counted[proxy.name][1] += len(amiss)
        if time.monotonic() > end:
            break
        time.sleep(ROUND_PAUSE_S)
    return counted


def add_hosts(stage: Stage, objects: int, trials: int, *, tls: bool) -> None:
    cluster, space = stage.cluster, f"hosts-{objects}{'-tls' * tls}"
    trust = stage.trust if tls else None
    for proxy in stage.proxies:
        proxy.kill()
    cluster.create(namespace(space))
    App(cluster, f"{space}/app", replicas=2).wait_settled()

    def prepare(name: str) -> None:
        cluster.create(service(f"{space}/{name}", "app"))
        if tls:
            cluster.create(tls_secret(f"{space}/{name}", cluster.authority))

    for number in range(objects):
        prepare(f"web{number}")
        cluster.create(site(f"{space}/web{number}", f"web{number}", tls=tls))
    among = f"among {objects:,}{' with TLS' * tls}"
    for proxy in stage.proxies:
        began = time.monotonic()
        proxy.start()
        proxy.wait_for(200, host_of(f"{space}/web{objects - 1}"), trust)
        started_s, took_s = time.monotonic() - began, []
        for name in (f"{proxy.name}{number}" for number in range(trials)):
            prepare(name)
            time.sleep(QUIET_S)
            began = time.monotonic()
            cluster.create(site(f"{space}/{name}", name, tls=tls))
            proxy.wait_for(200, host_of(f"{space}/{name}"), trust)
            took_s.append(time.monotonic() - began)
        result = f"{statistics.median(took_s):.2f} s ({min(took_s):.2f} to {max(took_s):.2f})"
        stage.note(f"a new host is served by all, {among}", "≤ 1 s", proxy.name, result)
        stage.note(f"all serve after their start, {among}", "", proxy.name, f"{started_s:.1f} s")
        proxy.kill()
    for kind in ("Ingress", "Service", "Secret"):
        cluster.request("DELETE", path_of(kind, space)).raise_for_status()
    wait_until(lambda: not cluster.items("EndpointSlice", space, limit="1"), "the slices are gone")


def cpu_s(instance: Child) -> float:
    """Return the CPU time of a process and its descendants, to the nanosecond."""
    pids, total_s = [instance.pid], 0.0
    for pid in pids:
        with suppress(OSError):
            total_s += time.clock_gettime(~pid << 3 | 2)  # As `clock_getcpuclockid` makes it.
            for children in Path(f"/proc/{pid}/task").glob("*/children"):
                pids += map(int, children.read_text().split())
    return total_s


def cpu_until_idle_s(instance: Child) -> float:
    """Wait until an instance has nothing left to do, and return its CPU time."""
    while True:
        before_s = cpu_s(instance)
        time.sleep(QUIET_S / 2)
        if (now_s := cpu_s(instance)) - before_s < IDLE_SHARE * QUIET_S / 2:
            return now_s


@contextmanager
def alone(stage: Stage, proxy: Proxy, host: str) -> Iterator[tuple[Child, Entrance]]:
    """Run only one instance of a proxy, and wait until it serves `host`."""
    for each in stage.proxies:
        each.kill()
    one = proxy.single or Proxy(proxy.name, proxy.instances[:1], proxy.all_entrances[:1])
    one.start()
    one.wait_for(200, host, stage.trust)
    yield one.instances[0], one.all_entrances[0]
    one.kill()


def measure_cost(stage: Stage, sizes: Sequence[int], trials: int) -> None:
    cluster, created = stage.cluster, 0
    cluster.create(namespace("cost"))
    pods = addresses_of(App(cluster, "cost/app"))
    for size in sizes:
        with ThreadPoolExecutor(4) as threads:
            sites = [own_site(cluster, f"cost/web{n}", pods) for n in range(created, size)]
            list(threads.map(lambda objects: cluster.create(*objects), sites))
        created = size
        for proxy in stage.proxies:
            with alone(stage, proxy, host_of(f"cost/web{size - 1}")) as (instance, entrance):
                started_s, took_s = cpu_until_idle_s(instance), []
                for name in (f"cost/{proxy.name}{size}-{number}" for number in range(trials)):
                    *others, new = own_site(cluster, name, pods)
                    cluster.create(*others)
                    before_s = cpu_until_idle_s(instance)
                    cluster.create(new)
                    took_s.append(cpu_until_idle_s(instance) - before_s)
                    assert entrance.status(host_of(name), tls=stage.trust) == 200
            goal = {1_000: "≤ 3 s", 3_000: "≤ 6 s"}.get(size, "")
            stage.note(f"CPU of a start, {size:,} objects", goal, proxy.name, f"{started_s:.1f} s")
            row, median_s = f"CPU of a new Ingress among {size:,}", statistics.median(took_s)
            stage.note(row, "≤ 0.05 s", proxy.name, f"{median_s:.3f} s")
    stage.clear("cost")


def compare_kinds(stage: Stage, size: int, trials: int, workers: int) -> None:
    cluster, names = stage.cluster, [f"kinds/web{number}" for number in range(size + trials)]
    for proxy in stage.proxies:
        proxy.kill()
    define_gateway_api(cluster)
    listener = gateways.listener(allowedRoutes={"namespaces": {"from": "All"}})
    cluster.create(
        namespace("kinds"), gateways.gateway_class(), gateways.gateway("meshlb/meshlb", listener)
    )
    pods = addresses_of(App(cluster, "kinds/app"))
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda name: cluster.create(*served_by(name, pods)), names))
    for kind in ("Ingress", "HTTPRoute"):
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(cluster.create, [site_of_kind(kind, name) for name in names[:size]]))
        settings = f'{gateways.SETTINGS}status_addresses = ["192.0.2.1"]'
        nodes = IngressNodes(cluster, kind, settings=settings, size=1, workers=workers)
        (node,) = nodes.nodes
        node.start()
        nodes.wait_for(200, host_of(names[0]))
        results = {"a start": f"{cpu_s(node):.1f} s"}
        used_s = [cpu_until_idle_s(node)]
        results["a start, and writing each status"] = f"{used_s[0]:.1f} s"
        for name in names[size:]:
            cluster.create(site_of_kind(kind, name))
            nodes.wait_for(200, host_of(name))
            used_s.append(cpu_until_idle_s(node))
        results["a new object"] = f"{statistics.median(b - a for a, b in pairwise(used_s)):.3f} s"
        for number in range(REQUESTS):
            assert nodes.statuses(host_of(names[number % FEW_OBJECTS])) == {200}
        results["a request"] = f"{(cpu_s(node) - used_s[-1]) / REQUESTS * 1e6:.0f} µs"
        for row, result in results.items():
            stage.note(f"{size:,} objects of the kind {kind}: CPU of {row}", "", "meshlb", result)
        nodes.kill()
        if kind == "Ingress":  # One request for all of them may time out.
            with ThreadPoolExecutor(4) as threads:
                list(threads.map(cluster.delete, [kind] * len(names), names))


def site_of_kind(kind: str, name: str) -> Object:
    own = name.partition("/")[2]
    if kind == "Ingress":
        return site(name, own)
    return gateways.route(name, "meshlb/meshlb", gateways.to(own), hostnames=[host_of(name)])


def longest_wait_s(
    stage: Stage, instance: Child, entrance: Entrance, host: str, is_done: Callable[[], bool]
) -> float:
    """Send requests until `SETTLE_S` after `is_done`; return the most CPU time during one."""
    longest_s, done_at = 0.0, time.monotonic()
    while time.monotonic() < done_at + SETTLE_S:
        before_s = cpu_s(instance)
        assert entrance.status(host, tls=stage.trust) == 200
        longest_s = max(longest_s, cpu_s(instance) - before_s)
        time.sleep(LOOK_S)
        if not is_done():
            done_at = time.monotonic()
    return longest_s


def measure_neighbours(stage: Stage, objects: int) -> None:
    cluster, host = stage.cluster, host_of("quiet/app")
    cluster.create(*map(namespace, ("quiet", *HEAVY)))
    pods = addresses_of(App(cluster, "quiet/app"))
    cluster.create(tls_secret("quiet/app", cluster.authority), site("quiet/app", "app", tls=True))
    for proxy in stage.proxies:
        with alone(stage, proxy, host) as (instance, entrance), ThreadPoolExecutor(1) as thread:
            for kind, apply in heavy_objects(cluster, "heavy", pods, objects).items():
                done = thread.submit(apply)
                longest_s = longest_wait_s(stage, instance, entrance, host, done.done)
                done.result()
                row = f"longest wait of another host: {kind}"
                stage.note(row, "≤ 0.1 s", proxy.name, f"{longest_s:.2f} s")
        for kind, space in product(("Ingress", "Service", "Secret", "EndpointSlice"), HEAVY):
            cluster.request("DELETE", path_of(kind, space)).raise_for_status()


def conformance() -> str:
    """Run the tests, and return the summary of pytest."""
    argv = [PYTHON, "-m", "pytest", "--tb=no", "tests/peers/kubernetes/test_ingress_conformance.py"]
    done = subprocess.run(argv, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    return re.sub(r" in [\d.]+s.*", "", done.stdout.splitlines()[-1])


def bench(
    root: Path,
    parts: str = "",
    proxies: str = "",
    sessions: int = 40,
    drain_s: float = 75.0,
    changes: int = 100,
    away_s: float = 600.0,
    objects: int = 1_000,
    trials: int = 7,
    workers: int = 0,
) -> None:
    curves.announce()
    wanted = chosen(parts, dict.fromkeys(PARTS))
    makers = chosen(proxies, {"meshlb": meshlb, "traefik": traefik})
    try:
        if "traefik" in makers:
            program("traefik")
        cluster = Cluster(root)
    except pytest.skip.Exception as reason:
        raise SystemExit(str(reason)) from None
    with cluster:
        cluster.create(ingress_class())
        stage = Stage(cluster, [make(cluster, workers) for make in makers.values()])
        if "sessions" in wanted:
            roll_twice(stage, sessions, drain_s)
        if "scaling" in wanted:
            scale(stage, sessions)
        if "websockets" in wanted:
            change_others(stage, changes)
        if "outage" in wanted:
            lose_api(stage, sessions, away_s)
        for size in sorted({FEW_OBJECTS, objects}) if "hosts" in wanted else ():
            for tls in (False, True):
                add_hosts(stage, size, trials, tls=tls)
        if "cost" in wanted:
            measure_cost(stage, (objects // 10, objects, 3 * objects), trials)
        if "routes" in wanted and "meshlb" in makers:
            compare_kinds(stage, 3 * objects, trials, workers)
        if "neighbours" in wanted:
            measure_neighbours(stage, objects)
    if "conformance" in wanted and "meshlb" in makers:
        stage.note("scenarios of ingress-controller-conformance", "all", "meshlb", conformance())
    stage.print_table()
