"""A controller with a planted bug: what it costs, and that it heals without another change."""

import itertools
import pkgutil
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from structlog.testing import capture_logs

from meshlb.config.schema import KubernetesSettings
from meshlb.errors import ConfigError
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.controller import BISECT_STEPS_MAX, IngressController
from meshlb.kubernetes.kinds import SERVICES, SLICES, Name
from meshlb.kubernetes.mirror import Mirror
from meshlb.net.containment import PAUSE_S_MAX, keep_running
from tests.fakes.certificates import Authority
from tests.peers.harness import gateways
from tests.tasks import running_tasks

pytestmark = [pytest.mark.plants_bug, pytest.mark.usefixtures("no_threads")]

GUARD = {"nginx.ingress.kubernetes.io/whitelist-source-range": "10.0.0.0/8"}
LOGIN = {
    "nginx.ingress.kubernetes.io/auth-type": "basic",
    "nginx.ingress.kubernetes.io/auth-secret": "users",
}


class Cluster:
    """An API server and a data plane for one controller; the latter fails on `refused` hosts."""

    url = "https://api.test"

    def __init__(self, folder: Path) -> None:
        self._folder, self._versions = folder, itertools.count(1)
        self._events: list[tuple[str, Object]] = []
        self._changed = trio.Event()
        self.refused: set[str] = set()
        self.class_field = {"ingressClassName": "nginx"}
        self.put("gatewayclasses", gateways.gateway_class())
        self.put("gateways", gateways.gateway("shop/own", gateways.listener()))
        self.add("configmaps", "config", data={})
        for name in ("old", "new"):
            self.add("services", name, spec={"ports": [{"port": 80}]})

    def put(self, plural: str, whole: Object) -> None:
        version = str(next(self._versions))
        made = {"uid": "1", "creationTimestamp": "1", "generation": 1, "resourceVersion": version}
        self._events.append((plural, {**whole, "metadata": whole["metadata"] | made}))
        self._changed.set()
        self._changed = trio.Event()

    def add(self, plural: str, name: str, says: Object | None = None, **parts: object) -> None:
        metadata = {"namespace": "shop", "name": name, "annotations": says or {}}
        self.put(plural, {"metadata": metadata, **parts})

    def ingress(
        self, place: str, service: str, says: Object | None = None, *, is_restricted: bool = False
    ) -> None:
        host, _, path = place.partition("/")
        backend = {"service": {"name": service, "port": {"number": 80}}}
        paths = [{"path": f"/{path}", "pathType": "Prefix", "backend": backend}]
        spec = {**self.class_field, "rules": [{"host": host, "http": {"paths": paths}}]}
        self.add("ingresses", host + path, GUARD if is_restricted else says, spec=spec)

    def route(self, place: str, service: str, *, is_restricted: bool = False) -> None:
        host, _, path = place.partition("/")
        more = {"method": "GET"} if is_restricted else {}
        rule = gateways.to(service, gateways.prefix(f"/{path}") | more)
        whole = gateways.route(f"shop/{host}{path}", "shop/own", rule, hostnames=[host])
        self.put("httproutes", whole)

    async def list(self, path, query, keep):
        found = {e["metadata"]["name"]: e for kind, e in self._events if path.endswith(f"/{kind}")}
        return [*map(keep, found.values())], str(len(self._events))

    async def watch(self, path, query, version, take, accepted) -> None:
        accepted()
        while len(self._events) == int(version):
            await self._changed.wait()
        for kind, whole in self._events[int(version) :]:
            take("MODIFIED" if path.endswith(f"/{kind}") else "BOOKMARK", whole)

    async def aclose(self) -> None:
        pass

    async def _apply(self) -> None:
        routes = self.controller.routes
        for host, site in routes.sites.hosts.items():
            if site.pools - routes.pools.keys() or (host in self.refused and "new" in str(site)):
                raise ConfigError(["internal error"])
        self._sites = routes.sites

    def answers(self, *places: str):
        """Return the Service or the status for each `HOST/PATH`, for a client that is allowed."""
        found = []
        for host, _, path in (each.partition("/") for each in places):
            keys = self._sites.keys_to_try(host, has_tls=False)
            routes = (e for key in keys for e in self._sites.hosts[key].plain if e.refuse != 403)
            route = next(e for e in routes if f"/{path}".startswith((e.path or "").rstrip("*")))
            found.append(route.refuse or route.pool.split("_")[1])
        return found

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        own = KubernetesSettings(
            ingress_class="nginx",
            gateway_controller=gateways.CONTROLLER,
            gateway="shop/own",
            config_map="shop/config",
        )
        node = SimpleNamespace(name="node", bind=None)
        settings = SimpleNamespace(kubernetes=own, admin=node, node=node, redis=None, pools={})
        self.mirror = Mirror(self, None)
        self.controller = IngressController(self.mirror, settings, self._folder)
        async with running_tasks(self.mirror.run) as nursery:
            nursery.start_soon(keep_running, "test", self.controller.run, self._apply, bool)
            await trio.sleep(1)
            yield


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    return Cluster(tmp_path)


def plant(monkeypatch: pytest.MonkeyPatch, function: str) -> list[str]:
    """Make a function fail if its first two arguments contain a word of the returned list."""
    target, words = f"meshlb.kubernetes.{function}", ["faulty"]
    original = pkgutil.resolve_name(target)

    def failing(*arguments, **keywords):
        if any(word in repr(arguments[:2]) for word in words):
            raise ZeroDivisionError
        return original(*arguments, **keywords)

    monkeypatch.setattr(target, failing)
    return words


@pytest.mark.parametrize(
    ("kind", "function"),
    [
        ("ingress", "ingresses.split_by_host"),
        ("ingress", "ingresses._missing_service_notes"),
        ("ingress", "hosts.translate_host"),
        ("ingress", "ingresses.IngressTranslator._site_of"),
        ("ingress", ""),
        ("route", "gateway.index.attach"),
        ("route", "gateway.index.translate_route"),
        ("route", "gateway.sites.tables_of"),
    ],
)
async def test_a_failed_object_keeps_its_routes_unless_it_is_new_or_guarded(
    autojump_clock, cluster, monkeypatch, kind, function
):
    put = getattr(cluster, kind)
    hosts = "good.test", "faulty-open.test", "faulty-guarded.test", "faulty-added.test"
    for host in ("*.test", *hosts[:3]):
        put(host, "old")
    async with cluster.running():
        cluster.refused = set() if function else set(hosts[1:])
        cause = plant(monkeypatch, function) if function else cluster.refused
        for host in hosts:
            put(host, "new", is_restricted="guarded" in host)
        await trio.sleep(1)
        assert cluster.answers(*hosts) == ["new", "old", 503, 503]
        assert "faulty-" in cluster.controller.fault
        cause.clear()
        await trio.sleep(PAUSE_S_MAX)
        assert cluster.answers(*hosts) == ["new"] * 4
        assert not cluster.controller.fault


@pytest.mark.parametrize(
    ("kind", "function"),
    [("ingress", "translation.host.password_login"), ("route", "gateway.routes.backends_of")],
)
async def test_an_object_that_fails_at_the_start_closes_only_its_own_paths(
    autojump_clock, cluster, monkeypatch, kind, function
):
    plant(monkeypatch, function)
    getattr(cluster, kind)("shop.test", "old")
    getattr(cluster, kind)("shop.test/faulty", "new", is_restricted=True)
    async with cluster.running():
        assert cluster.answers("shop.test", "shop.test/faulty") == ["old", 503]


@pytest.mark.parametrize(
    ("kind", "function"),
    [
        ("ingress", "controller._watch_scopes"),
        ("ingress", "mirror.Mirror.get"),
        ("route", "controller._is_served"),
        ("route", "gateway.index.GatewayIndex.put"),
    ],
)
async def test_a_new_access_rule_closes_its_host_at_once_while_rounds_fail(
    autojump_clock, cluster, monkeypatch, kind, function
):
    put, hosts = getattr(cluster, kind), ("unchanged.test", "changed.test")
    put(hosts[0], "old", is_restricted=True)
    put(hosts[1], "old")
    async with cluster.running():
        (cause := plant(monkeypatch, function)).append("")
        cluster.ingress("other.test", "new")
        await trio.sleep(10)
        put(hosts[1], "new", is_restricted=True)
        await trio.sleep(1)
        assert cluster.answers(*hosts) == ["old", 503]
        cause.clear()
        await trio.sleep(PAUSE_S_MAX)
        assert cluster.answers(*hosts) == ["old", "new"]


@pytest.mark.parametrize(
    "function",
    ["mirror.Mirror.unlisted_namespaces", "ingresses._missing_service_notes", "hosts._route_of"],
)
async def test_an_unchanged_ingress_keeps_its_routes_until_its_passwords_change(
    autojump_clock, cluster, monkeypatch, function
):
    def set_user(name: str) -> None:
        line = f"{name}:{{SHA}}{'A' * 27}="
        cluster.add("secrets", "users", data={"auth": b64encode(line.encode()).decode()})

    set_user("ann")
    cluster.ingress("shop.test", "old")
    cluster.ingress("shop.test/staff", "old", LOGIN)
    async with cluster.running():
        plant(monkeypatch, function).append("")
        cluster.ingress("shop.test", "new")
        cluster.add("services", "old", spec={"ports": [{"port": 80}, {"port": 81}]})
        await trio.sleep(1)
        assert cluster.answers("shop.test", "shop.test/staff") == ["old", "old"]
        set_user("bob")
        await trio.sleep(1)
        assert cluster.answers("shop.test/staff") == [503]


async def test_a_new_access_rule_for_all_hosts_closes_them_while_rounds_fail(
    autojump_clock, cluster, monkeypatch
):
    cluster.ingress("shop.test", "old")
    async with cluster.running():
        plant(monkeypatch, "mirror.Mirror.unlisted_namespaces").append("")
        cluster.add("configmaps", "config", data={"whitelist-source-range": "10.0.0.0/8"})
        await trio.sleep(1)
        assert cluster.answers("shop.test") == [503]


async def test_a_failed_check_of_a_certificate_loses_no_dates_and_is_repeated(
    autojump_clock, cluster, monkeypatch, tmp_path
):
    cause = plant(monkeypatch, "certificates.Lifetime")
    pair = Authority(tmp_path).sign("shop.test")
    async with cluster.running():
        checks = cluster.controller.certificates
        for name in ("first", "faulty", "last"):
            (tmp_path / name).write_bytes(pair.cert.read_bytes() + pair.key.read_bytes())
            checks.add(tmp_path / name, Name("shop", name))
        cluster.ingress("shop.test", "old")
        await trio.sleep(1)
        assert {path.name for path in checks.lifetimes} == {"first", "last"}
        cause.clear()
        await trio.sleep(PAUSE_S_MAX)
        assert len(checks.lifetimes) == 3


async def test_a_good_site_is_found_among_more_faulty_ones_than_one_round_tries(
    autojump_clock, cluster
):
    cluster.refused = {f"{number}.test" for number in range(BISECT_STEPS_MAX // 2 + 1)}
    for host in (*cluster.refused, "good.test"):
        cluster.ingress(host, "new")
    async with cluster.running():
        await trio.sleep(PAUSE_S_MAX)
        assert cluster.answers("good.test", "0.test") == ["new", 503]


async def test_a_slice_that_cannot_be_read_holds_up_no_other(autojump_clock, cluster, monkeypatch):
    cause = plant(monkeypatch, "kinds._endpoint")
    async with cluster.running():
        for name in ("faulty", "good"):
            pods = [{"addresses": [name]}]
            cluster.add("endpointslices", name, addressType="FQDN", endpoints=pods)
        await trio.sleep(1)
        assert [name.name for name, _ in cluster.mirror.all(SLICES)] == ["good"]
        cause.clear()
        await trio.sleep(PAUSE_S_MAX)
        assert len([*cluster.mirror.all(SLICES)]) == 2


async def test_a_watch_that_fails_is_reported_and_loses_no_change(
    autojump_clock, cluster, monkeypatch
):
    cause = plant(monkeypatch, "controller._without_addresses")
    async with cluster.running():
        cluster.ingress("faulty.test", "new")
        await trio.sleep(1)
        assert "ingresses" in cluster.mirror.fault
        cause.clear()
        await trio.sleep(PAUSE_S_MAX)
        assert (cluster.answers("faulty.test"), cluster.mirror.fault) == (["new"], "")


@pytest.mark.parametrize(
    "function", ["controller._watch_scopes", "mirror.Mirror.unlisted_namespaces"]
)
async def test_an_access_rule_that_comes_with_the_default_class_closes_a_held_host(
    autojump_clock, cluster, monkeypatch, function
):
    cluster.ingress("shop.test", "old")
    cluster.class_field = {}
    cluster.ingress("shop.test/admin", "new", is_restricted=True)
    async with cluster.running():
        assert cluster.answers("shop.test/admin") == ["old"]
        plant(monkeypatch, function).append("")
        default = {"ingressclass.kubernetes.io/is-default-class": "true"}
        cluster.put("ingressclasses", {"metadata": {"name": "nginx", "annotations": default}})
        await trio.sleep(1)
        assert cluster.answers("shop.test/admin") == [503]


async def test_a_failed_round_after_a_lasting_failure_closes_only_outdated_hosts(
    autojump_clock, cluster, monkeypatch
):
    hosts = "good.test", "faulty.test"
    cluster.ingress("faulty.test", "old")
    async with cluster.running():
        cause = plant(monkeypatch, "ingresses.IngressTranslator._read_ingress")
        for host in hosts:
            cluster.ingress(host, "new", is_restricted=True)
        await trio.sleep(PAUSE_S_MAX)
        assert cluster.answers(*hosts) == ["new", 503]
        cause.clear()
        plant(monkeypatch, "ingresses.IngressTranslator._publish_routes").append("")
        await trio.sleep(2 * PAUSE_S_MAX)
        assert cluster.answers(*hosts) == ["new", 503]


async def test_a_copy_that_could_not_be_saved_is_saved_without_another_change(
    autojump_clock, cluster, tmp_path
):
    folder = tmp_path / "copy"
    mirror = Mirror(cluster, folder)
    mirror.follow([(SERVICES, ""), (SLICES, "")])
    folder.touch()  # A file is in the folder's place.
    with capture_logs() as logs:
        async with running_tasks(mirror.run):
            await trio.sleep(100)
            folder.unlink()
            await trio.sleep(100)
            assert {file.name for file in folder.iterdir()} == {
                "services.json",
                "endpointslices.json",
            }
    assert sum("cannot save" in entry["event"] for entry in logs) == 1


async def test_only_the_copy_that_could_not_be_saved_is_saved_again(
    autojump_clock, cluster, tmp_path
):
    folder = tmp_path / "copy"
    mirror = Mirror(cluster, folder)
    mirror.follow([(SERVICES, ""), (SLICES, "")])
    blocked = folder / "services.json"
    blocked.mkdir(parents=True)  # A folder is in the file's place.
    async with running_tasks(mirror.run):
        await trio.sleep(100)
        # Remove the other copy, so that saving it again leaves a trace.
        assert (folder / "endpointslices.json").is_file()
        for file in folder.glob("endpointslices*"):
            file.unlink()
        blocked.rmdir()
        await trio.sleep(100)
        assert blocked.is_file()
        assert list(folder.glob("endpointslices*")) == []
