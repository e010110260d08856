"""Seeded histories of pushes, reloads, rotations and absences, among three nodes with real files.

The code of pushes, reloads and rotations is the real one. The mesh, the replicated values and the
data plane are fakes, and the time is simulated. After a history, the nodes must keep four promises:

- If they run different files, the status of each one says so.
- If they run the same files, no status says otherwise.
- Without reloads of other files, all run the last push.
- A file that a tool has installed at all nodes stays until the next push.

`make push-histories SEEDS=2000` runs many, and `SEED=7` prints one.
"""

import argparse
import random
import shutil
import sys
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import structlog
import trio
from trio.testing import MockClock

from meshlb.config import Settings
from meshlb.config.file import ConfigFile
from meshlb.errors import AdminError, ConfigError, NoMajorityError
from meshlb.model import MemberState, NodeName
from meshlb.node.addresses.new_addresses import NewAddressCheck
from meshlb.node.config.applied_push import PushRecord
from meshlb.node.config.common_file import PushParticipant
from meshlb.node.config.push_history import PushHistory
from meshlb.node.config.pushing import ConfigPusher
from meshlb.node.config.reloading import Reloader
from meshlb.node.config.rotations import CredentialRotator
from meshlb.store.disk_queue import DiskQueue
from meshlb.wire.seal import cluster_label
from meshlb.wire.topics import Topic
from meshlb.wire.versions import OUR_VERSIONS
from tests.fakes.mesh import a_member

NAMES = [NodeName(f"lb-{number}") for number in (1, 2, 3)]
SETTLED_S = 130
"""Longer than two rounds of checks, and than the time after which tables are compared."""

MAIN, USERS, PASSWORD = "node.toml", "users", "password"


def content_of(name: str, version: int) -> bytes:
    """Return one of the versions of a shared file."""
    if name == USERS:
        return f"user{version}:{{SHA}}qUqP5cyxm6YcTAhz05Hph5gvu9M=\n".encode()
    if name == PASSWORD:
        return f"password-{version}\n".encode()
    return f"""
[node]
own_file = "own.toml"
[cluster]
name = "shop"
secrets = ["{"A" * 43}="]
[redis]
bind = "127.0.0.1:6379"
password_file = "password"
[[listener]]
name = "web"
bind = "127.0.0.1:8080"
routes = [{{ path = "/{version}", users_file = "users", answer = {{ status = 200 }} }}]
""".encode()


class Process:
    """One start of a node. It is also the mesh, the values and the data plane of the real parts."""

    keys = None
    draining = False

    def __init__(self, name: NodeName, site: Site) -> None:
        self.name, self.site = name, site
        self.folder = site.folder / name
        self.scope = trio.CancelScope()
        self.is_port_taken = False
        self.disk = DiskQueue()
        self.best_effort = self.broadcasts = self.plane = self
        self.handover = SimpleNamespace(is_paused=False)
        self.handlers: dict[str, tuple[Topic[Any], Callable[[NodeName, Any], None]]] = {}
        self.watchers: list[Mapping[str, Callable[[NodeName], None]]] = []

        file = ConfigFile(self.folder / MAIN)
        self.settings = file.load()
        file.mark_applied()
        self.users = self._users_of(self.settings)
        fake: Any = self
        self.reloader = Reloader(
            file.load,
            self.settings,
            folder=self.folder,
            mesh=fake,
            serving=fake,
            overrides=fake,
            add_sites=lambda settings: settings,
        )
        record = PushRecord(self.folder / "data", cluster_label("shop"))
        self.participant = PushParticipant(
            fake,
            file,
            values=fake,
            reloader=self.reloader,
            push_record=record,
            backup_folder=self.folder,
        )
        releases: Any = SimpleNamespace(of=lambda name: "this")
        self.pusher = ConfigPusher(
            self.participant, fake, releases, NewAddressCheck(fake, ()), PushHistory(fake)
        )
        self.rotator = CredentialRotator(
            fake, self.participant, values=fake, reloader=self.reloader
        )
        self.reloader.on_change.subscribe(lambda _: self.participant.on_file_changed())
        self.reloader.on_credentials.subscribe(self._on_credentials)
        self.reloader.allow_reloads()

    def _on_credentials(self, _: Settings) -> None:
        self.participant.compare_tables()
        self.participant.wake()

    async def run(self) -> None:
        with self.scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.participant.run)
                nursery.start_soon(self.rotator.run)

    @property
    def in_force(self) -> dict[str, object]:
        """What clients would find out about each shared file."""
        password = self.reloader.credentials.redis_password
        return {
            MAIN: self.settings.listeners[0].routes[0].path,
            USERS: self.users,
            PASSWORD: password,
        }

    @property
    def is_all_well(self) -> bool:
        return not (self.pusher.differing_members() or self.rotator.faults)

    # The data plane, and the overrides.

    def _users_of(self, settings: Settings) -> bytes:
        return settings.listeners[0].routes[0].users_file.read_bytes()

    async def prepare(self, settings: Settings, check_writable: bool = True) -> Any:
        await trio.sleep(self.site.random.choice((0, 0, 0.3, 1.5)))
        if self.is_port_taken and check_writable:
            raise ConfigError(["a port is taken"])
        users = self._users_of(settings)
        return SimpleNamespace(settings=settings, users=users, changed_pool_names=(), close=tuple)

    def commit(self, change: Any) -> None:
        self.settings, self.users = change.settings, change.users

    def backends(self, *_: object) -> tuple[()]:
        return ()

    apply_after_reload = splits_after_reload = reconfigure = backends

    async def wait_for_workers(self) -> None:
        await trio.lowlevel.checkpoint()

    # The replicated values.

    def clock_ms(self) -> int:
        return round(trio.current_time() * 1_000)

    @property
    def is_alone(self) -> bool:
        return not self.live_peers()

    def refuse_if_alone(self) -> None:
        if self.is_alone:
            raise NoMajorityError("this node is cut off from the majority")

    async def change(self, key: bytes, change: Any) -> Any:
        await trio.sleep(0.002)
        self.site.values[key], answer = change(self.site.values.get(key))
        return answer

    # The mesh.

    def live_peers(self) -> list[NodeName]:
        connected = self.site.connected
        return [name for name in connected if name != self.name] if self.name in connected else []

    def proxies(self) -> list[Any]:
        live = (self.name, *self.live_peers())
        states = {name: MemberState.ALIVE if name in live else MemberState.DEAD for name in NAMES}
        return [replace(a_member(*item), versions=OUR_VERSIONS) for item in states.items()]

    members = proxies

    @property
    def membership(self) -> Any:
        return SimpleNamespace(
            ownership=SimpleNamespace(quorate=not self.is_alone),
            me=SimpleNamespace(synced=False, is_witness=False),
            voters=frozenset(NAMES),
        )

    def handle(self, topic: Topic[Any], handler: Any, on_gone: Any = None, **_: object) -> None:
        self.handlers[topic.name] = topic, handler
        if on_gone is not None:
            self.watch(closed=on_gone)

    def watch(self, **callbacks: Callable[[NodeName], None]) -> None:
        self.watchers.append(callbacks)

    def notify(self, event: str, peer: NodeName) -> None:
        for callbacks in self.watchers:
            if event in callbacks:
                callbacks[event](peer)

    def post(self, topic: Topic[Any], value: Any, *, to: NodeName | None = None) -> None:
        for peer in self.live_peers():
            if to in (None, peer) and self.site.processes.get(self.name) is self:
                their_topic, handler = self.site.processes[peer].handlers[topic.name]
                handler(self.name, their_topic.unpack(topic.pack_checked(value)))


class Site:
    """Three machines, their operator, and a configuration tool."""

    def __init__(self, seed: int, folder: Path, nursery: trio.Nursery) -> None:
        self.random = random.Random(seed)
        self.folder, self.nursery = folder, nursery
        self.steps: list[str] = []
        self.values: dict[bytes, Any] = {}
        self.processes: dict[NodeName, Process] = {}
        self.connected: list[NodeName] = []
        self.last_version = 0
        self.desk = {name: content_of(name, 0) for name in (MAIN, USERS, PASSWORD)}
        self.from_tool: dict[str, bytes] = {}
        """The files that the tool has installed at all nodes since the last push."""
        self.edited_lists: set[bytes] = set()
        """The user lists that the tool has written."""
        self.has_sent_files = False
        self.last_push_has_files = False
        self.has_tool = seed % 3 > 0
        for name in NAMES:
            (folder / name / "data").mkdir(parents=True)
            own = f'[node]\nname = "{name}"\n[cluster]\nbind = "127.0.0.1:794{name[-1]}"\n'
            self._write(name, {**self.desk, "own.toml": own.encode()})
            self._bring_back(name)

    def _write(self, node: NodeName, files: Mapping[str, bytes]) -> None:
        for name, content in files.items():
            (self.folder / node / name).write_bytes(content)

    def _bring_back(self, name: NodeName) -> None:
        if name not in self.processes:
            self.processes[name] = Process(name, self)
            self.nursery.start_soon(self.processes[name].run)
        if name not in self.connected:
            self.connected.append(name)
            self._notify_both_sides("opened", name)

    def _cut_off(self, name: NodeName) -> None:
        if name in self.connected:
            self._notify_both_sides("closed", name)
            self.connected.remove(name)

    def _notify_both_sides(self, event: str, name: NodeName) -> None:
        for peer in self.processes[name].live_peers():
            self.processes[name].notify(event, peer)
            self.processes[peer].notify(event, name)

    def _stop(self, name: NodeName) -> None:
        self._cut_off(name)
        if name in self.processes:
            self.processes.pop(name).scope.cancel()

    def _new_content(self, name: str) -> bytes:
        """Return a new version of a file, or sometimes an earlier one."""
        self.last_version += 1
        is_earlier = name != PASSWORD and self.random.random() < 0.2
        version = self.random.randrange(self.last_version) if is_earlier else self.last_version
        return content_of(name, version)

    def _some_process(self) -> Process:
        return self.processes[self.random.choice(self.connected or [*self.processes])]

    # Each step returns its description.

    async def push(self) -> str:
        process = self._some_process()
        if self.random.random() < 0.5:  # The operator works in the node's folder.
            self.desk = {name: (process.folder / name).read_bytes() for name in self.desk}
        changed = self.random.choice(([MAIN], [USERS], [MAIN, USERS], [PASSWORD], []))
        self.desk |= {name: self._new_content(name) for name in changed}
        has_files = self.random.random() < 0.75
        is_forced = self.random.random() < 0.3
        view = await process.pusher.push(
            self.desk[MAIN],
            attachments={name: self.desk[name] for name in (USERS, PASSWORD) if has_files},
            by="me",
            is_forced=is_forced,
            is_for_upgrade=False,
        )
        self.from_tool.clear()
        self.has_sent_files |= has_files
        self.last_push_has_files = has_files
        return f"{view.number} at {process.name} of {changed}, {has_files=}, {is_forced=}"

    async def install(self) -> str:
        """Have the tool write a file at some nodes or all, and reload those that run."""
        name = self.random.choice((MAIN, USERS))
        content = self._new_content(name)
        nodes = self.random.choice((NAMES, NAMES, [*self.connected], [self.random.choice(NAMES)]))
        self.edited_lists.add(content)
        self.from_tool.pop(name, None)
        is_everywhere = nodes is NAMES and len(self.connected) == len(NAMES)
        if is_everywhere:
            await trio.sleep(5)  # A node that is just catching up would overwrite the file.
        for node in nodes:
            self._write(node, {name: content})
            if node in self.processes:
                try:
                    await self.processes[node].reloader.reload()
                except ConfigError:
                    is_everywhere = False
        if is_everywhere:
            self.from_tool[name] = content
        return f"{name} {content[-70:]!r} at {nodes}"

    async def rotate(self) -> str:
        process = self._some_process()
        await process.rotator.rotate("redis-password", finish=False)
        await process.rotator.rotate("redis-password", finish=True)
        return f"at {process.name}"

    async def leave(self) -> str:
        name = self.random.choice(NAMES)
        how = self.random.choice(("stops", "stops", "is cut off", "loses its data_dir"))
        if how == "is cut off":
            self._cut_off(name)
        elif len(self.processes) > 1:
            self._stop(name)
            if how == "loses its data_dir":
                await trio.sleep(0.1)
                shutil.rmtree(self.folder / name / "data")
                (self.folder / name / "data").mkdir()
        return f"{name} {how}"

    async def come_back(self) -> str:
        away = [name for name in NAMES if name not in self.connected]
        for name in away:
            self._bring_back(name)
            self.processes[name].is_port_taken = self.random.random() < 0.25
        return str({name: self.processes[name].is_port_taken for name in away})

    async def free_ports(self) -> str:
        for process in self.processes.values():
            process.is_port_taken = False
        return ""

    async def play(self) -> list[str]:
        """Play a history, and return the promises that the nodes have broken."""
        steps = [self.push] * 4 + [self.leave, self.come_back] * 2 + [self.rotate, self.free_ports]
        steps += [self.install] * 3 * self.has_tool
        for _ in range(self.random.randint(4, 14)):
            await trio.sleep(self.random.choice((0.05, 0.05, 2, 8)))
            step = self.random.choice(steps)
            try:
                outcome = await step()
            except AdminError as error:
                outcome = f"refused: {error} {error.faults}"
            self.steps.append(f"{step.__name__} {outcome}")
        await self.come_back()
        if is_repaired := self.random.random() < 0.8:
            await self.free_ports()
        await trio.sleep(SETTLED_S)
        return self._broken_promises(is_repaired=is_repaired)

    def _broken_promises(self, *, is_repaired: bool) -> list[str]:
        processes = [self.processes[name] for name in NAMES]
        files = [process.in_force for process in processes]
        self.steps += [f"{each.in_force} {each.pusher.differing_members()}" for each in processes]
        differing = {name for name in self.desk if len({each[name] for each in files}) > 1}
        is_same = not differing
        # A list that no push has sent is each node's own, and so is the tool's after such a push.
        is_from_tool = {each[USERS] for each in files} <= self.edited_lists
        if not self.has_sent_files or (is_from_tool and not self.last_push_has_files):
            differing.discard(USERS)

        broken = []
        if differing and any(process.is_all_well for process in processes):
            broken.append(f"all is well, although the nodes differ in {sorted(differing)}")
        if is_repaired and is_same and not all(process.is_all_well for process in processes):
            broken.append("the status names a node, although all run the same files")
        if is_repaired and not self.has_tool and not is_same:
            broken.append("the nodes have not converged")
        for name, content in self.from_tool.items():
            if any((process.folder / name).read_bytes() != content for process in processes):
                broken.append(f"the tool's {name} was overwritten")
        return broken


async def _run_at_once(job: Callable[..., Any], *arguments: Any, **_: object) -> Any:
    await trio.lowlevel.checkpoint()
    return job(*arguments)


def play(seed: int) -> tuple[list[str], list[str]]:
    """Return (the steps of a history, the promises that were broken)."""

    async def main(folder: Path) -> tuple[list[str], list[str]]:
        async with trio.open_nursery() as nursery:
            site = Site(seed, folder, nursery)
            broken = await site.play()
            nursery.cancel_scope.cancel()
        return site.steps, broken

    # Simulated time cannot wait for threads, and nothing here needs to outlast a power cut.
    with (
        tempfile.TemporaryDirectory() as folder,
        patch("trio.to_thread.run_sync", _run_at_once),
        patch("os.fsync", int),
    ):
        return trio.run(main, Path(folder), clock=MockClock(autojump_threshold=0))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--seeds", type=int, default=200)
    options = parser.parse_args()
    seeds = range(options.seeds) if options.seed is None else [options.seed]
    if options.seed is None:
        structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    failed_count = 0
    for seed in seeds:
        steps, broken = play(seed)
        if options.seed is not None:
            print(*steps, sep="\n")
        if broken:
            failed_count += 1
            print(f"seed {seed}: {'; '.join(broken)}", flush=True)
    print(f"{failed_count} of {len(seeds)} histories break a promise")
    return 1 if failed_count else 0


if __name__ == "__main__":
    sys.exit(main())
