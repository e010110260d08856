"""A simulated mesh: hosts with disks, processes on them, the network, and what befalls them.

Owns: starting and ending processes, carrying datagrams, and doing the faults of a plan. Must not
know: clients, and what must hold.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from random import Random

from meshlb.cluster.membership.seeds import Seeds
from meshlb.core.membership.timings import PROFILES
from meshlb.model import Address, BackendName, NodeName
from meshlb.wire.messages import BackendOverride
from meshlb.wire.versions import OUR_VERSIONS, WITNESS_VERSIONS, Versions
from tests.fakes.collaborators import Serving
from tests.sim.mesh.disk import Disk
from tests.sim.mesh.links import SimLinks
from tests.sim.mesh.pipes import Pipes
from tests.sim.mesh.plan import Fault, Plan
from tests.sim.mesh.ports import Datagram, Post
from tests.sim.mesh.process import Process, Watcher
from tests.sim.network import UNIMPAIRED, Network
from tests.sim.world import World

START_SPREAD_S = 0.3

NAMES_LATE_S_MAX = 15.0
"""How long it takes until a name leads to the new address of a host."""

SECRET, OTHER_SECRET = "shared", "another"


@dataclass
class Host:
    """A machine: its disk stays when its process goes."""

    name: NodeName
    address: Address
    disk: Disk = field(default_factory=Disk)
    process: Process | None = None
    has_left: bool = False
    absences: list[tuple[float, float]] = field(default_factory=list)
    """From when until when no process ran here, after the first one; without an end as yet: inf."""
    versions: Versions = OUR_VERSIONS
    """What its next process speaks."""
    secret: str = SECRET
    """What its next process proves itself with."""
    highest_incarnation: int = 0
    """That a process here has ever given itself."""

    @property
    def running(self) -> Process | None:
        """The process, if it runs (and perhaps stands still)."""
        return self.process if self.process is not None and self.process.is_running else None

    @property
    def ended_at(self) -> float:
        """When the latest process that has ended here did so."""
        return self.absences[-1][0] if self.absences else -math.inf

    @property
    def down_since(self) -> float | None:
        return None if self.running is not None or not self.absences else self.ended_at

    def was_down(self, at: float) -> bool:
        """Whether no process ran here at a time."""
        return any(since <= at < until for since, until in self.absences)


class SimMesh:
    """All hosts of one run."""

    def __init__(self, plan: Plan, world: World, watcher: Watcher) -> None:
        self.plan = plan
        self.world = world
        self.rng = world.chance("mesh")
        self.network = Network(world.chance("air"))
        self.pipes = Pipes(world, self.network, self._is_mute)
        self.post = Post(self._carry)
        self.hosts: dict[NodeName, Host] = {}
        self.on_started: Callable[[Process], None] = lambda process: None
        self.log: list[Fault] = []
        """The faults that were done, as they were done."""
        self.overrides: dict[BackendName, BackendOverride] = {}
        """The latest override of each backend."""
        self._watcher = watcher
        self._by_address: dict[Address, Host] = {}
        self.healed_at = math.inf
        """When all faults were undone."""

    def start_all(self) -> None:
        """Start the hosts of the plan, at about the same time."""
        for name in self.plan.hosts:
            self._host(name)
        for name in self.plan.hosts:
            at = self.rng.random() * START_SPREAD_S
            self.world.at(at, self.start, name)

    def processes(self) -> list[Process]:
        """All that run."""
        return [host.process for host in self.hosts.values() if host.running is not None]  # type: ignore[misc]  # running

    def keepers(self) -> list[Process]:
        """Those of them that keep pins."""
        return [process for process in self.processes() if process.name != self.plan.witness]

    def _host(self, name: NodeName) -> Host:
        host = self.hosts.get(name)
        if host is None:
            address = Address(f"10.0.0.{len(self.hosts) + 1}", 7946)
            host = self.hosts[name] = self._by_address[address] = Host(name, address)
            host.versions = WITNESS_VERSIONS if name == self.plan.witness else self.plan.versions
        return host

    # Processes ---------------------------------------------------------------------------

    def start(self, name: NodeName, *, skew_s: float = 0.0) -> None:
        """Start a process on a host, unless one runs there."""
        host = self._host(name)
        if host.running is not None:
            return
        self.world.note(name, "starts")
        self.pipes.host_is_back(name)
        seeds = self._seeds(host)
        is_led_astray = self.plan.names.knows_all_at(name) > self.world.now
        process = Process(
            self.world,
            name=name,
            address=host.address,
            seeds=seeds,
            disk=host.disk,
            timings=PROFILES[self.plan.profile],
            rng=Random(self.rng.getrandbits(64)),
            wall_skew_s=skew_s,
            watcher=self._watcher,
            post=self.post,
            is_coded=self.plan.is_coded,
            versions=host.versions,
            secret=host.secret,
            unresolved=int(is_led_astray),
            is_strict=self.plan.is_strict,
        )
        if sites := self.plan.sites:
            process.membership.ties.serving.bind(Serving(lambda: int(name not in sites.blind)))
        host.process, host.has_left = process, False
        if host.absences:
            host.absences[-1] = (host.ended_at, self.world.now)
        process.on_killed = lambda: self._end(host, is_power_lost=False)
        self.on_started(process)
        process.begin(SimLinks(process, self.pipes, self._listening))
        if is_led_astray:
            self._resolve(process)
            knows_at = self.plan.names.knows_all_at(name)
            self.world.at(knows_at, self._resolve, process)

    def _seeds(self, host: Host) -> tuple[Address, ...]:
        """What the names lead `host` to now."""
        names = self.plan.names
        if names.knows_all_at(host.name) > self.world.now:
            return (host.address,)
        hosts = tuple(self.hosts[seed].address for seed in self.plan.hosts)
        return hosts + names.empty + names.dead

    def _resolve(self, process: Process) -> None:
        """The names are asked for again."""
        seeds = self._seeds(self.hosts[process.name])
        process.act(lambda: process.dispatcher.set_seeds(Seeds(seeds, has_names=True)))

    def _end(self, host: Host, *, is_power_lost: bool) -> None:
        process = host.running
        if process is not None:
            self.world.note(host.name, "ends")
            host.absences.append((self.world.now, math.inf))
            process.die(is_power_lost=is_power_lost)

    def _listening(self, address: Address) -> SimLinks | bool:
        host = self._by_address.get(address)
        if host is None:
            return address in self.plan.names.empty
        return host.process.links if host.running is not None and host.process else True

    def _is_mute(self, name: NodeName) -> bool:
        process = self.hosts[name].process
        return process is not None and process.is_paused

    def _carry(self, datagram: Datagram, to: Address) -> None:
        host = self._by_address.get(to)
        if host is not None:
            for delay_s in self.network.datagram_delays(datagram.sender, host.name):
                self._deliver(host, datagram, delay_s)

    def _deliver(self, host: Host, datagram: Datagram, delay_s: float) -> None:
        def arrive() -> None:
            if (process := host.running) is not None:
                self.world.note(host.name, "datagram", datagram.sender, datagram.messages)
                process.act(lambda: process.port.arrive(datagram))

        self.world.after(delay_s, arrive)

    # Faults ------------------------------------------------------------------------------

    def do(self, fault: Fault) -> None:
        """Let `fault` happen now."""
        if self.healed_at <= self.world.now:
            return
        self.world.note(fault.host or "-", fault.kind, fault)
        self.log.append(fault)
        later = self.world.now + fault.for_s
        if fault.versions is not None:
            self._host(fault.host).versions = fault.versions
        match fault.kind:
            case "crash":
                self._crash(fault)
            case "blackout":
                for name in list(self.hosts):
                    self._crash(replace(fault, host=name, for_s=fault.for_s * self.rng.random()))
            case "pause":
                self._pause(fault.host, fault, later)
            case "leap":
                for name in list(self.hosts):
                    self._pause(name, fault, later)
            case "cut":
                self.network.cut(fault.ways)
                self.world.at(later, self._mend, fault)
            case "weather":
                assert fault.weather is not None
                self.network.impairment = fault.weather
                self.world.at(later, setattr, self.network, "impairment", UNIMPAIRED)
            case "slow":
                self.network.slow(fault.ways[0], fault.delay_s)
                self.world.at(later, self.network.slow, fault.ways[0], 0.0)
            case "reset":
                for stream in self.pipes.between(*fault.ways[0]):
                    self.pipes.break_(stream)
            case "leave":
                self._leave(fault, later)
            case "join":
                self.start(fault.host)
            case "replay":
                self._replay(fault)
            case "recreate":
                self._recreate(fault)
            case "estrange":
                host = self.hosts[fault.host]
                host.secret = OTHER_SECRET
                self._crash(replace(fault, for_s=0.3, is_disk_lost=True))
            case "narrow":
                self.network.narrow(fault.ways)
            case _:
                self._sicken(fault, later)

    def _sicken(self, fault: Fault, later: float) -> None:
        match fault.kind:
            case "lossy":
                self.network.lose(fault.ways, fault.loss)
                self.world.at(later, self.network.lose, fault.ways, 0.0)
            case "disk":
                disk = self.hosts[fault.host].disk
                disk.is_failing = True
                self.world.at(later, setattr, disk, "is_failing", False)
            case "resign" if process := self.hosts[fault.host].running:
                process.act(lambda: process.dispatcher.set_resigned(has_resigned=True))
                self.world.at(
                    later, process.act, lambda: process.dispatcher.set_resigned(has_resigned=False)
                )

    def _crash(self, fault: Fault) -> None:
        host = self.hosts[fault.host]
        process = host.running
        if process is None:
            return

        def end() -> None:
            if fault.points:  # it strikes long after it was planned
                self.log[self.log.index(fault)] = replace(fault, at=self.world.now)
            self._end(host, is_power_lost=fault.is_power_lost)
            if fault.is_disk_lost:
                host.disk.lose()
            self.world.after(fault.for_s, lambda: self.start(host.name, skew_s=fault.skew_s))

        if fault.points:
            process.on_killed = end
            process.kill_in(fault.points)
        else:
            end()

    def _recreate(self, fault: Fault) -> None:
        """A machine is replaced: its name stays; its disk, and perhaps its address, do not."""
        host = self.hosts[fault.host]
        if fault.count:
            del self._by_address[host.address]
            host.address = Address(f"10.0.3.{len(self.log)}", host.address.port)
            self._by_address[host.address] = host
            for process in self.processes():
                late_s = self.rng.random() * NAMES_LATE_S_MAX
                self.world.after(late_s, self._resolve, process)
        self._crash(replace(fault, is_disk_lost=True))

    def _pause(self, name: NodeName, fault: Fault, later: float) -> None:
        process = self.hosts[name].running
        if process is None or process.is_paused:
            return
        process.pause()
        since = self.world.now

        def resume() -> None:
            if process.is_paused:
                self.world.note(name, "resumes")
                process.resume(self.world.now - since, is_suspended=fault.is_suspended)

        process.on_resume = resume
        self.world.at(later, resume)

    def _mend(self, fault: Fault) -> None:
        self.network.mend(fault.ways)
        self.pipes.mended()

    def _leave(self, fault: Fault, later: float) -> None:
        host = self.hosts[fault.host]
        process = host.running
        if process is None:
            return

        def left() -> None:
            host.has_left = True
            self._end(host, is_power_lost=False)
            self.world.at(max(later, self.world.now + 1.0), self.start, host.name)

        process.leave(left)

    def _replay(self, fault: Fault) -> None:
        host = self.hosts[fault.host]
        recorded = list(self.post.recorded)
        for datagram in self.rng.sample(recorded, min(fault.count, len(recorded))):
            self._deliver(host, datagram, self.rng.random() * 0.5)

    def heal(self) -> None:
        """Undo every fault; from now on all is well."""
        self.healed_at = self.world.now
        self.world.note("-", "healed")
        self.network.clear_up()
        self.pipes.mended()
        for host in list(self.hosts.values()):
            process = host.running
            if process is not None and process.secret != SECRET:
                self._end(host, is_power_lost=False)
                process = None
            host.secret, host.disk.is_failing = SECRET, False
            if process is None:
                self.start(host.name)
                continue
            process.cancel_kill()
            if process.is_paused:
                process.on_resume()
