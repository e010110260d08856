"""Three members in one process that push files to each other."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from meshlb.config import Settings
from meshlb.config.changes import differences
from meshlb.config.file import ConfigFile
from meshlb.config.named_files import read_named_files, replaced_files
from meshlb.core.configuration.common_file import AgreedFile, digest_of, unpack
from meshlb.core.consensus.value import Change, Value
from meshlb.core.membership.members import Member as ClusterMember
from meshlb.errors import ConfigError, NoMajorityError
from meshlb.model import MemberState, NodeName
from meshlb.node.addresses.new_addresses import NewAddressCheck
from meshlb.node.config import common_file
from meshlb.node.config.applied_push import PushRecord
from meshlb.node.config.common_file import PushParticipant
from meshlb.node.config.file_reports import FILES_REPORT
from meshlb.node.config.push_history import PushHistory
from meshlb.node.config.pushing import ConfigPusher
from meshlb.store.disk_queue import DiskQueue
from meshlb.views import PushView
from meshlb.wire.seal import cluster_label
from meshlb.wire.topics import Topic
from meshlb.wire.versions import OUR_VERSIONS
from tests.fakes.certificates import Authority
from tests.fakes.collaborators import NO_ROTATIONS
from tests.fakes.mesh import a_member
from tests.unit.config.samples import MINIMAL

NAMES = [NodeName(f"lb-{number}") for number in (1, 2, 3)]
NEW_FILE = MINIMAL.replace("s1", "s2").encode()
LABEL = cluster_label("shop")
WITH_USERS = MINIMAL.replace(
    'pool = "app"', 'routes = [{ pool = "app", users_file = "lists/users" }]', 1
).encode()
WITH_TLS = MINIMAL.replace(
    'pool = "app"', 'pool = "app"\ntls = { cert = "pem", key = "key" }', 1
).encode()
ALI, BEA = (f"{name}:{{SHA}}qUqP5cyxm6YcTAhz05Hph5gvu9M=\n".encode() for name in ("ali", "bea"))


class Member:
    """A node's configuration file and pusher. It also fakes the other parts that they call."""

    def __init__(self, name: NodeName, cluster: Cluster, folder: Path, keys: Any = None) -> None:
        folder.mkdir(exist_ok=True)
        if not (folder / "node.toml").exists():
            (folder / "node.toml").write_text(MINIMAL)
        self.name, self.cluster = name, cluster
        self.file = ConfigFile(folder / "node.toml")
        self.settings = self.file.load()
        self.file.mark_applied()
        self.files = read_named_files(self.settings)
        self.reload_count = 0
        self.is_cut_off = self.is_deaf = False
        self.credentials = SimpleNamespace(admin_token="first")
        self.keys, self.disk = keys, DiskQueue()
        self.changes_to = lambda new, files: (
            *differences(self.settings, new),
            *replaced_files(self.files, files, folder),
        )
        self.refusal: list[str] = []
        self.best_effort = self.broadcasts = self
        self.handlers: dict[Topic[Any], Callable[[NodeName, Any], None]] = {}
        self.handle = lambda topic, handler, on_gone=None, on_refused=None: self.handlers.update(
            {topic: handler}
        )
        self.common = PushParticipant(
            self,  # type: ignore[arg-type]  # it has the methods that are called
            self.file,
            values=self,  # type: ignore[arg-type]  # likewise
            reloader=self,
            push_record=PushRecord(folder, LABEL),
            backup_folder=folder,
        )
        self.common.rotator.bind(NO_ROTATIONS)
        programs = SimpleNamespace(of={NodeName("lb-3"): "0.10.0"}.get)
        new_addresses = NewAddressCheck(self, ())  # type: ignore[arg-type]  # likewise
        self.pushing = ConfigPusher(self.common, self, programs, new_addresses, PushHistory(self))  # type: ignore[arg-type]  # likewise

    # These methods stand in for the mesh, the replicated values and the reloader.

    def clock_ms(self) -> int:
        return round(trio.current_time() * 1_000)

    def refuse_if_alone(self) -> None:
        if self.is_cut_off:
            raise NoMajorityError("this node is cut off from the majority")

    async def change(self, key: bytes, change: Change[Any]) -> Any:
        await trio.lowlevel.checkpoint()
        if key == common_file.KEY:
            self.cluster.value, answer = change(self.cluster.value)
        else:
            self.cluster.history[key], answer = change(self.cluster.history.get(key))
        return answer

    async def try_pushed_settings(
        self,
        load: Callable[[], Settings],
        should_apply: Callable[[], Awaitable[bool]],
        *,
        is_for_upgrade: bool,
    ) -> None:
        if self.refusal:
            raise ConfigError(self.refusal)
        settings = load()
        if await should_apply():
            self._apply(settings)

    def _apply(self, settings: Settings) -> None:
        self.settings = settings
        self.files = read_named_files(settings)
        self.reload_count += 1
        self.common.on_file_changed()

    def reload(self, files: Mapping[str, bytes]) -> None:
        """Write `files` and apply them, as a configuration tool does."""
        for name, content in files.items():
            (self.file.path.parent / name).parent.mkdir(exist_ok=True)
            (self.file.path.parent / name).write_bytes(content)
        self._apply(self.file.load())

    def proxies(self) -> list[ClusterMember]:
        states = dict.fromkeys(NAMES, MemberState.DEAD)
        states |= dict.fromkeys(self.cluster.live, MemberState.ALIVE)
        return [
            replace(
                a_member(name, state),
                versions=OUR_VERSIONS,
            )
            for name, state in states.items()
        ]

    members = proxies

    def live_peers(self) -> list[NodeName]:
        return self.cluster.live

    @property
    def membership(self) -> SimpleNamespace:
        ownership = SimpleNamespace(quorate=not self.is_cut_off)
        return SimpleNamespace(
            ownership=ownership, me=SimpleNamespace(synced=False, is_witness=False)
        )

    def watch(
        self, *, opened: Callable[[NodeName], None], closed: Callable[[NodeName], None]
    ) -> None:
        self.opened, self.closed = opened, closed

    def post(self, topic: Topic[Any], said: Any, *, to: NodeName | None = None) -> None:
        for member in self.cluster.members.values():
            if member is not self and to in (None, member.name) and not member.is_deaf:
                member.hear(self.name, topic, said)

    def hear(self, sender: NodeName, topic: Topic[Any], said: Any) -> None:
        self.handlers[topic](sender, said)

    async def push(self, content: bytes = NEW_FILE, **options: object) -> PushView:
        return await self.pushing.push(
            content, by="me", **{"is_forced": False, "is_for_upgrade": False, **options}
        )


class Cluster:
    """The members, and the one replicated value that names their agreed file."""

    def __init__(self, folder: Path) -> None:
        self.live = [*NAMES]
        self.value: Value | None = None
        self.history: dict[bytes, Value | None] = {}
        self.members: dict[NodeName, Member] = {}
        for name in NAMES:
            self.members[name] = Member(name, self, folder / name)
        for member in self.members.values():
            for peer in self.members.keys() - {member.name}:
                member.opened(peer)

    @property
    def agreed(self) -> AgreedFile:
        return AgreedFile() if self.value is None else unpack(self.value.data)

    def greet(self, new: Member) -> None:
        """Tell a node what the other members run, as they do when a stream opens."""
        for member in self.members.values():
            if member is not new:
                new.hear(member.name, common_file.RUNNING_CONFIG, member.common.running_config)
                new.hear(member.name, FILES_REPORT, member.common.files.own)

    def all_use(self, content: bytes, *but: NodeName) -> bool:
        """Return whether each member not in `but` has `content` on disk and in force."""
        members = [each for name, each in self.members.items() if name not in but]
        return all(
            each.file.digest == each.file.digest_on_disk() == digest_of(content) for each in members
        )


def pair_for(folder: Path, name: str) -> dict[str, bytes]:
    files = Authority(folder).sign(name)
    return {"pem": files.cert.read_bytes(), "key": files.key.read_bytes()}


def users_at(cluster: Cluster) -> list[bytes | None]:
    """What each member has as its list of users."""
    places = [each.file.path.parent / "lists/users" for each in cluster.members.values()]
    return [place.read_bytes() if place.exists() else None for place in places]


async def cut_off_with_two_users(cluster: Cluster) -> Member:
    """Push a list with two users, then cut off the last member, and return that member."""
    first, _, away = cluster.members.values()
    await first.push(WITH_USERS, attachments={"lists/users": ALI + BEA})
    await trio.sleep(2)
    cluster.live.remove(away.name)
    away.is_deaf = away.is_cut_off = True
    return away


async def reconnect(cluster: Cluster, away: Member) -> None:
    away.is_deaf = away.is_cut_off = False
    cluster.live.append(away.name)
    cluster.greet(away)
    await trio.sleep(common_file.CHECK_EVERY_S + 1)


async def go_on(clock: MockClock) -> None:
    """Let time pass while no task and no thread has anything to do."""
    while True:
        await trio.testing.wait_all_tasks_blocked(0.002)
        if not trio.testing.active_thread_count():
            clock.jump(0.5)


@pytest.fixture
async def cluster(tmp_path: Path, mock_clock: MockClock, nursery: trio.Nursery) -> Cluster:
    made = Cluster(tmp_path)
    nursery.start_soon(go_on, mock_clock)
    for member in made.members.values():
        nursery.start_soon(member.common.run)
    await trio.sleep(1)
    return made
