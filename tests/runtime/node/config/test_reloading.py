"""A reload of a whole node: what it changes, what it refuses, and what operators said before."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from operator import attrgetter
from pathlib import Path
from unittest.mock import DEFAULT, Mock

import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from meshlb.cluster.backends.mute_overrides import MUTE
from meshlb.cluster.backends.overrides import ABSENT_S_MAX, WEIGHT, target_of
from meshlb.cluster.backends.split_overrides import SPLIT
from meshlb.config.advice import revoked_credentials
from meshlb.config.loader import load
from meshlb.core.affinity.split import SplitOverride
from meshlb.core.configuration.keyring import first_hash_key
from meshlb.errors import ConfigError
from meshlb.logs.bugs import bugs
from meshlb.model import BackendName, BackendState, NodeName, PoolName
from meshlb.monitoring.rules.left_behind import ROLLOUT
from meshlb.monitoring.rules.reloads import config_change_findings
from meshlb.net.reactor import Reactor
from meshlb.node.backends.overrides import AppliedOverrides
from meshlb.node.config.reloading import WAITING_MAX, Reloader
from meshlb.node.serving import Serving
from meshlb.proxy.admission.client_register import ListenerClients
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.upstream.discovery.service_discovery import PodDiscovery
from meshlb.workers.supervisor import Supervisor
from meshlb.workers.worker_process import WorkerSpawner
from tests.fakes.certificates import DAY, Authority
from tests.fakes.collaborators import bare_mesh
from tests.fakes.evidence import evidence_from
from tests.fakes.pins import DictStore
from tests.runtime.cluster.kit import until
from tests.tasks import running_tasks
from tests.unit.node.config.credential_files import contents, node_in, replace_all

FILE = """
[node]
name = "solo"
shutdown_timeout = "3s"
[[listener]]
name = "web"
bind = "127.0.0.1:0"
pool = "app"
[[pool.app.backend]]
name = "s1"
address = "127.0.0.1:1"
"""
SECOND = """
[[pool.app.backend]]
name = "s2"
address = "127.0.0.1:2"
"""
APP = PoolName("app")


class ReloadedNode:
    """A node without its admin API, its file, and what it was ordered."""

    def __init__(self, folder: Path, text: str = FILE) -> None:
        self.path = folder / "node.toml"
        self.path.write_text(text)
        settings = load(self.path)
        self.reactor = Reactor()
        solo = NodeName("solo")
        self.mesh = bare_mesh(solo, cluster=None, store=DictStore(), reactor=self.reactor)
        self.plane = DataPlane(
            settings,
            self.mesh.table,
            reactor=self.reactor,
            table_now=self.mesh.clock.now,
            cookie_secrets=(b"s" * 32,),
            key_secret=first_hash_key(b"s" * 32),
        )
        workers = Supervisor(
            0,
            store=DictStore(),
            table=self.mesh.table,
            table_now=self.mesh.clock.now,
            is_strict=False,
            spawner=WorkerSpawner(),
        )
        self.reads = 0
        serving = Serving(self.plane, workers)
        self.applied = AppliedOverrides(self.mesh.overrides, serving)
        self.reloader = Reloader(
            self._load,
            settings,
            folder=folder,
            mesh=self.mesh,
            serving=serving,
            overrides=self.applied,
            add_sites=lambda settings: settings,
        )

    def _load(self):  # type: ignore[no-untyped-def]  # what `load` gives
        self.reads += 1
        return load(self.path)

    def states(self) -> dict[str, BackendState]:
        return {name: backend.state for name, backend in self.plane.pools[APP].backends.items()}

    def faults(self) -> tuple[str, ...]:
        failure = self.reloader.last_failure
        return () if failure is None else failure.faults


@asynccontextmanager
async def running(folder: Path, text: str = FILE) -> AsyncIterator[ReloadedNode]:
    scene = ReloadedNode(folder, text)
    may_listen = trio.Event()
    may_listen.set()
    async with running_tasks(scene.reactor.run) as nursery:
        await nursery.start(partial(scene.plane.run, may_listen=may_listen))
        await scene.plane.accepting.wait()
        yield scene
    scene.reactor.close()


async def test_a_reload_says_what_has_changed_and_counts_from_then_on(tmp_path: Path) -> None:
    async with running(tmp_path) as scene:
        scene.reloader.allow_reloads()
        before = scene.reloader.loaded_at
        scene.path.write_text(FILE.replace("3s", "4s") + SECOND)
        changes = await scene.reloader.reload()
        assert list(map(str, changes)) == [
            "node.shutdown_timeout: 3s → 4s",
            "pool.app.backend.s2: added",
        ]
        assert scene.reloader.settings == load(scene.path)
        assert scene.reloader.loaded_at > before
        assert await scene.reloader.reload() == ()


async def test_a_reload_speaks_of_certificates_that_clients_refuse(tmp_path: Path) -> None:
    Authority(tmp_path).sign("late", begins=-3 * DAY, ends=-DAY)
    async with running(tmp_path) as scene:
        scene.reloader.allow_reloads()
        tls = 'bind = "127.0.0.1:0"\ntls = { cert = "late.pem", key = "late.key" }'
        scene.path.write_text(FILE.replace('bind = "127.0.0.1:0"', tls))
        with capture_logs() as lines:
            await scene.reloader.reload()
        (told,) = (line["certificate"] for line in lines if "certificate" in line)
        assert told.startswith(f"{tmp_path / 'late.pem'}: expired at ")


async def test_a_faulty_file_changes_nothing_and_every_fault_is_told(tmp_path: Path) -> None:
    async with running(tmp_path) as scene:
        scene.reloader.allow_reloads()
        before = scene.reloader.settings, scene.reloader.loaded_at, dict(scene.plane.pools)
        for text, faults in (
            (FILE.replace("127.0.0.1:1", "nowhere").replace("3s", "3 years"), 2),
            (FILE.replace("[node]", "[node"), 1),
            (FILE.replace('name = "solo"', 'name = "duo"') + '[admin]\nbind = "127.0.0.1:1"', 2),
            (FILE + '[[listener]]\nname = "x"\nbind = "192.0.2.1:1"\npool = "app"', 1),
            (FILE.replace('pool = "app"', 'pool = "gone"'), 1),
        ):
            scene.path.write_text(text)
            with pytest.raises(ConfigError) as caught:
                await scene.reloader.reload()
            assert len(caught.value.faults) == faults
            assert scene.faults() == tuple(caught.value.faults)
        scene.path.unlink()
        with pytest.raises(ConfigError, match="No such file"):
            await scene.reloader.reload()
        after = scene.reloader.settings, scene.reloader.loaded_at, dict(scene.plane.pools)
        assert after == before
        scene.path.write_text(FILE)
        await scene.reloader.reload()
        assert scene.faults() == ()


async def test_a_reload_names_the_options_that_need_a_restart(tmp_path: Path) -> None:
    async with running(tmp_path) as scene:
        scene.reloader.allow_reloads()
        scene.path.write_text(FILE.replace('name = "solo"', 'name = "duo"'))
        with pytest.raises(ConfigError, match=r"node\.name: solo → duo; this needs a restart"):
            await scene.reloader.reload()


async def test_a_reload_names_the_changes_that_need_an_upgrade(tmp_path: Path) -> None:
    async with running(tmp_path) as scene:
        scene.reloader.allow_reloads()
        scene.path.write_text(FILE.replace("[node]", "[node]\nworkers = 2"))
        needed = r"node\.workers: 0 → 2; this needs `meshlb upgrade`, or a restart"
        with pytest.raises(ConfigError, match=needed):
            await scene.reloader.reload()


async def test_what_was_said_of_a_backend_counts_once_it_is_there(tmp_path: Path) -> None:
    async with running(tmp_path) as scene:
        scene.reloader.allow_reloads()
        s2 = BackendName("s2")
        await scene.mesh.set_backend_states(APP, [s2], BackendState.MAINTENANCE)
        scene.path.write_text(FILE + SECOND)
        await scene.reloader.reload()
        assert scene.states()["s2"] is BackendState.MAINTENANCE
        scene.path.write_text(FILE + SECOND.replace("127.0.0.1:2", "127.0.0.1:3"))
        await scene.reloader.reload()
        assert scene.states()["s2"] is BackendState.MAINTENANCE


async def test_each_kind_of_override_ends_after_its_subject_and_no_sooner(tmp_path: Path) -> None:
    more = """
[pool.new]
backend = [{ name = "n1", address = "127.0.0.1:4" }]
[[listener]]
name = "both"
protocol = "tcp"
bind = "127.0.0.2:0"
split = { app = 1, new = 1 }
"""
    async with running(tmp_path) as scene:
        scene.reloader.allow_reloads()
        mesh = scene.mesh
        await mesh.set_backend_states(APP, ["s1", "s2"], BackendState.DRAINING)
        await mesh.override_setting(WEIGHT, APP, "s2", 7)
        await mesh.override_setting(ROLLOUT, "new", "", None)
        await mesh.override_setting(MUTE, "7", "", None)
        await mesh.override_setting(SPLIT, "app+new", "", SplitOverride({APP: 0, "new": 1}, False))
        scene.applied.apply(*mesh.overrides.settings(SPLIT))
        for text, count, splits in ((FILE + SECOND + more, 6, ["app+new"]), (FILE, 2, [])):
            scene.path.write_text(text)
            await scene.reloader.reload()
            mesh.review_overrides(ABSENT_S_MAX)
            assert (len(mesh.overrides.all()), [*scene.plane.splits.overrides]) == (count, splits)
        assert [*map(target_of, mesh.overrides.all())] == [(APP, "s1"), ("mute", "7", "")]


async def test_an_order_does_not_end_while_discovery_fails(tmp_path: Path, monkeypatch) -> None:
    async with running(tmp_path) as scene:
        mesh, sources = scene.mesh, {}
        monkeypatch.setattr(scene.plane.backend_watch.discoverer, "state_of", sources.get)
        await mesh.set_backend_states(APP, ["pod"], BackendState.MAINTENANCE)
        await mesh.override_setting(WEIGHT, APP, "pod", 7)
        for answered_at, fault, count in ((None, "", 2), (1.0, "timed out", 2), (1.0, "", 0)):
            sources[APP] = PodDiscovery(None, answered_at, fault)
            mesh.review_overrides(ABSENT_S_MAX)
            assert len(mesh.overrides.all()) == count


async def test_a_reload_warns_once_when_it_drops_a_cookie_prefix(tmp_path: Path) -> None:
    sticky = FILE + '[pool.app]\nsticky = [{ by = "app-cookie", name = "ID" }]\n'
    prefix = 'old_proxy = { cookie = "ID", part = "prefix" }'
    async with running(tmp_path, sticky + prefix) as scene:
        scene.reloader.allow_reloads()
        scene.path.write_text(sticky)
        for warns in (True, False):
            await scene.reloader.reload()
            assert ("set_cookie = false" in "".join(scene.reloader.warnings)) == warns


async def test_a_reload_keeps_a_weight_override_and_says_when_it_hides_a_change(
    tmp_path: Path,
) -> None:
    async with running(tmp_path) as scene:
        scene.reloader.allow_reloads()
        await scene.mesh.override_setting(WEIGHT, APP, "s2", 7)
        for added, is_mentioned in (("", True), ("", False), ("weight = 2\n", True)):
            scene.path.write_text(FILE + SECOND + added)
            await scene.reloader.reload()
            assert scene.plane.pools[APP].backends[BackendName("s2")].weight == 7
            assert ("weight s2 --reset" in "".join(scene.reloader.warnings)) == is_mentioned


async def test_a_reload_waits_for_the_start_and_for_the_one_before_it(tmp_path: Path) -> None:
    async with running(tmp_path) as scene, trio.open_nursery() as nursery:
        for _ in range(WAITING_MAX):
            nursery.start_soon(scene.reloader.reload)
        await trio.testing.wait_all_tasks_blocked()
        assert scene.reads == 0
        assert scene.reloader.is_waiting
        with pytest.raises(ConfigError, match="already waiting"):
            await scene.reloader.reload()
        scene.path.write_text(FILE + SECOND)
        scene.reloader.allow_reloads()
        await until(lambda: scene.reads == WAITING_MAX)
        assert set(scene.states()) == {"s1", "s2"}


async def test_a_node_that_leaves_takes_no_other_configuration(tmp_path: Path) -> None:
    async with running(tmp_path) as scene:
        scene.reloader.allow_reloads()
        await scene.plane.drain(timeout_s=1)
        scene.path.write_text(FILE + SECOND)
        with pytest.raises(ConfigError, match="leaving"):
            await scene.reloader.reload()
        assert set(scene.states()) == {"s1"}


@pytest.mark.parametrize("way", ["same file", "other file", "history deleted"])
async def test_no_reload_brings_a_stolen_token_back(tmp_path: Path, way: str) -> None:
    replace_all(config := node_in(tmp_path))
    async with running(config.parent, text := config.read_text()) as scene:
        scene.reloader.allow_reloads()
        if way == "history deleted":
            config.with_name("token.replaced").unlink()
            await scene.reloader.reload()
        elif way == "other file":
            named = '[[admin.tokens]]\nname = "ci"\nrole = "read"\ntoken_file = "ci"\n'
            config.write_text(text + named)
        config.with_name("ci" if way == "other file" else "token").write_text(" first\r\n")
        before = scene.reloader.credentials
        with pytest.raises(ConfigError, match="has revoked"):
            await scene.reloader.reload()
        assert scene.reloader.credentials is before


async def test_a_node_that_starts_with_stolen_credentials_refuses_them_and_can_reload(
    tmp_path: Path,
) -> None:
    stolen = contents(config := node_in(tmp_path))
    replace_all(config)
    for name, content in stolen.items():
        config.with_name(name).write_bytes(content)
    token = config.with_name("token").rename(config.with_name("renamed"))
    async with running(config.parent, config.read_text().replace('"token"', '"renamed"')) as scene:
        scene.reloader.allow_reloads()
        assert len([*revoked_credentials(load(config))]) == 3
        assert scene.reloader.credentials.admin_token not in (None, "first")
        token.write_text("second")
        await scene.reloader.reload()
        secrets = scene.reloader.credentials
    assert secrets.admin_token == "second"
    assert secrets.redis_password not in (None, "hush")
    status = {"config": {}, "upgrade": {"failed_at": None}}
    found = config_change_findings(
        evidence_from(status, (), refused_credentials=secrets.revoked_files)
    )
    assert [each.text.split("`")[1] for each in found] == ["redis-password", "ca"]


@pytest.mark.plants_bug
@pytest.mark.parametrize("step", ["prepare", "use_secrets", "_set_up_listener"])
async def test_a_bug_fails_a_reload_and_keeps_the_rules(tmp_path: Path, step: str) -> None:
    async with running(tmp_path) as scene:
        scene.reloader.allow_reloads()
        scene.path.write_text(FILE + SECOND)
        once = Mock(wraps=getattr(scene.plane, step), side_effect=[KeyError, *9 * [DEFAULT]])
        setattr(scene.plane, step, once)
        before = bugs.total
        with pytest.raises(ConfigError, match=r"internal error \(KeyError"):
            await scene.reloader.reload()
        assert ([*scene.states()], scene.reloader.failed, bugs.total - before) == (["s1"], 1, 1)
        await scene.reloader.reload()
        assert [*scene.states()] == ["s1", "s2"]


@pytest.mark.plants_bug
@pytest.mark.parametrize("step", ["plane.use_secrets", "reloader.on_change.notify"])
async def test_a_reload_that_is_not_undone_says_so(tmp_path: Path, step: str) -> None:
    async with running(tmp_path) as scene:
        scene.reloader.allow_reloads()
        owner, _, name = step.rpartition(".")
        setattr(attrgetter(owner)(scene), name, Mock(side_effect=KeyError))
        with pytest.raises(ConfigError):
            await scene.reloader.reload()
        assert "partly applied" in scene.faults()[0]


@pytest.mark.plants_bug
async def test_partly_applied_credentials_are_reported_until_a_reload(tmp_path: Path) -> None:
    async with running(tmp_path) as scene:
        scene.reloader.allow_reloads()
        scene.reloader.on_credentials.subscribe(Mock(side_effect=[KeyError, None]))
        with pytest.raises(ConfigError):
            await scene.reloader.apply_file_contents(scene.reloader.settings, {})
        assert "partly applied" in scene.faults()[0]
        await scene.reloader.reload()
        assert scene.reloader.last_failure is None


@pytest.mark.plants_bug
async def test_a_listener_whose_drain_has_failed_is_restored_in_full(tmp_path, monkeypatch) -> None:
    async with running(tmp_path) as scene:
        scene.reloader.allow_reloads()
        address = str(scene.plane.addresses["web"])
        text = FILE.replace("127.0.0.1:0", address)
        scene.path.write_text(text)
        await scene.reloader.reload()
        scene.path.write_text(text.replace('"web"', '"renamed"'))
        monkeypatch.setattr(ListenerClients, "drain", Mock(side_effect=KeyError))
        with pytest.raises(ConfigError, match=r"internal error \(KeyError"):
            await scene.reloader.reload()
        (listener,) = scene.plane.listeners.current
        assert (str(scene.plane.addresses["web"]), listener.clients.draining) == (address, False)


@pytest.mark.plants_bug
async def test_a_retried_rotation_clears_only_its_own_failure(tmp_path: Path) -> None:
    async with running(tmp_path) as scene:
        reloader = scene.reloader
        reloader.allow_reloads()
        reloader.on_change.subscribe(Mock(side_effect=KeyError))
        for _ in ("without a failed reload", "after one"):
            before = reloader.last_failure
            reloader.on_credentials.subscribe(Mock(side_effect=[KeyError, KeyError, None, None]))
            for _ in range(2):
                with pytest.raises(ConfigError):
                    await reloader.apply_file_contents(reloader.settings, {})
            await reloader.apply_file_contents(reloader.settings, {})
            assert reloader.last_failure is before
            with pytest.raises(ConfigError):
                await reloader.reload()
