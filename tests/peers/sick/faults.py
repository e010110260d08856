"""Ways to make a machine sick. Each lasts until the site ends, and returns a proof of its effect.

They touch only the site's own namespaces, processes, cgroups and file systems.
"""

import errno
import os
import random
import re
import resource
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tests.bench.usage import family
from tests.peers.harness.backends import require, tool
from tests.peers.harness.cgroups import cpu_quota, undone_by, write_quota
from tests.peers.sick.site import BACKENDS_AT, BACKENDS_MOVED_TO, SickSite
from tests.peers.site.line import LOST, BadLine, Frame
from tests.peers.site.machines import Cable

Proof = Callable[[], str]
"""Describes the measured effect of a fault; returns an empty text if there is none."""
Fault = Callable[[SickSite], Proof]

LOOP_DEVICE_MAJOR = 7
QUEUE_S_MAX = 1.0
"""A narrow line drops the frames that would have to wait longer."""
DEPLOYMENT_S = 5.0
"""How long backends that have moved still answer at their old address."""
WRITE_S_MIN = 1.0
"""A disk is slow if it needs this long for 256 KiB."""


def nothing(site: SickSite) -> Proof:
    return lambda: "no fault"


def switched_off(site: SickSite) -> Proof:
    proof = unplugged(*Cable)(site)
    site.sick.kill()
    return proof


def alternate(site: SickSite, *phases: tuple[Callable[[], None], float]) -> None:
    """Call each function and wait for its time, again and again until the site ends."""
    is_over = threading.Event()

    def repeat() -> None:
        while not is_over.is_set():
            for begin, for_s in phases:
                begin()
                is_over.wait(for_s)

    thread = threading.Thread(target=repeat, daemon=True)
    thread.start()
    site.stack.callback(thread.join)
    site.stack.callback(is_over.set)


# Cables


def _links(site: SickSite, *which: str) -> str:
    with site.sick.place.entered():
        return subprocess.check_output([tool("ip"), "-s", "-s", "-j", "link", *which], text=True)


def unplugged(*cables: Cable) -> Fault:
    def cause(site: SickSite) -> Proof:
        site.switch.ip(*(f"link set {site.port(site.sick.place, cable)} down" for cable in cables))
        return lambda: "no carrier" * (_links(site).count("NO-CARRIER") == len(cables))

    return cause


def flapping(cable: Cable) -> Fault:
    def cause(site: SickSite) -> Proof:
        def changes() -> int:
            link = _links(site, "show", f"eth{cable.value}")
            return int(re.findall(r'"carrier_changes":(\d+)', link)[0])

        before, command = changes(), f"link set {site.port(site.sick.place, cable)}"
        alternate(
            site,
            (lambda: site.switch.ip(f"{command} down"), 2),
            (lambda: site.switch.ip(f"{command} up"), 3),
        )
        return lambda: f"{times} carrier changes" if (times := changes() - before) > 2 else ""

    return cause


def _by_rule(cable: Cable, delay_s: Callable[[Frame], float]) -> Fault:
    def cause(site: SickSite) -> Proof:
        line = BadLine(site, [site.sick.place], cable, lambda frame: [delay_s(frame)])
        return lambda: f"{line.harmed} packets" if line.harmed else ""

    return cause


def dropping(cable: Cable, is_lost: Callable[[Frame], bool]) -> Fault:
    return _by_rule(cable, lambda frame: LOST if is_lost(frame) else 0)


def deaf(cable: Cable) -> Fault:
    return dropping(cable, lambda frame: frame.is_inbound)


def mute(cable: Cable) -> Fault:
    return dropping(cable, lambda frame: not frame.is_inbound)


def lossy(cable: Cable, share: float) -> Fault:
    return dropping(cable, lambda _: random.random() < share)


def small_mtu(cable: Cable) -> Fault:
    return dropping(cable, lambda frame: len(frame.data) > 1_200)


def without(cable: Cable, protocol: int) -> Fault:
    return dropping(cable, lambda frame: frame.protocol == protocol)


def delayed(cable: Cable, each_way_s: float) -> Fault:
    return _by_rule(cable, lambda _: each_way_s)


def narrow(cable: Cable, *, bits_per_s: int) -> Fault:
    def cause(site: SickSite) -> Proof:
        free_at = 0.0

        def queue(frame: Frame) -> float:
            nonlocal free_at
            if frame.is_inbound:
                return 0
            if free_at > (now := time.monotonic()) + QUEUE_S_MAX:
                return LOST
            free_at = max(free_at, now) + 8 * len(frame.data) / bits_per_s
            return free_at - now

        return _by_rule(cable, queue)(site)

    return cause


def cut_from_one_member(site: SickSite) -> Proof:
    other = site.address(site.healthy[0].place, Cable.CLUSTER)
    return dropping(Cable.CLUSTER, lambda frame: other in frame.addresses)(site)


def no_gateway(*, all_nodes: bool = False) -> Fault:
    def cause(site: SickSite) -> Proof:
        for node in [site.sick, *site.healthy] if all_nodes else [site.sick]:
            node.place.ip("route delete default")
        return lambda: "no default route"

    return cause


def wrong_gateway(site: SickSite) -> Proof:
    site.sick.place.ip(f"route replace default via {Cable.CLIENTS.address(253)}")
    return lambda: "no such router"


def no_name_server(site: SickSite) -> Proof:
    """Cut off the name server, then move the backends: until then, their old address would do."""
    server = site.name_server.port
    proof = dropping(
        Cable.BACKENDS, lambda it: it.protocol == socket.IPPROTO_UDP or it.is_tcp_to(server)
    )(site)
    site.publish_backends(BACKENDS_MOVED_TO)
    time.sleep(DEPLOYMENT_S)
    site.switch.ip(f"address delete {BACKENDS_AT}/24 dev {Cable.BACKENDS}")
    return proof


# Processes


def starved(cores: float, *, all_nodes: bool = False) -> Fault:
    def cause(site: SickSite) -> Proof:
        nodes = site.nodes if all_nodes else [site.sick]
        pids = [pid for node in nodes for pid in family(node.pid)]
        group = site.stack.enter_context(cpu_quota(pids, cores))

        def proof() -> str:
            (times,) = re.findall(r"nr_throttled (\d+)", (group / "cpu.stat").read_text())
            return f"throttled {times} times" if int(times) else ""

        return proof

    return cause


def pausing(*, stopped_s: float, running_s: float) -> Fault:
    def cause(site: SickSite) -> Proof:
        pids, pauses = family(site.sick.pid), []

        def send(number: int) -> None:
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, number)

        def resume() -> None:
            pauses.append("(stopped)" in Path(f"/proc/{site.sick.pid}/status").read_text())
            send(signal.SIGCONT)

        site.stack.enter_context(undone_by('kill -CONT "$@" 2> /dev/null', *map(str, pids)))
        alternate(site, (lambda: send(signal.SIGSTOP), stopped_s), (resume, running_s))
        return lambda: f"{sum(pauses)} pauses" if any(pauses) else ""

    return cause


def no_descriptors(site: SickSite) -> Proof:
    """Keep the open files but allow no new one, as if a leak took each that becomes free."""
    for pid in family(site.sick.pid):
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, 3))
    try:
        site.sick.ask("/readyz", timeout_s=2)
    except OSError:
        return lambda: "accepts no client"
    return lambda: ""


# Disks


def _refuses_writes(site: SickSite, *numbers: int) -> Proof:
    def proof() -> str:
        try:
            (site.disks[site.sick].path / "probe").write_bytes(bytes(1 << 20))
        except OSError as error:
            return errno.errorcode[error.errno] if error.errno in numbers else ""
        return ""

    return proof


def full_disk(site: SickSite) -> Proof:
    site.disks[site.sick].fill()
    return _refuses_writes(site, errno.ENOSPC)


def read_only_disk(site: SickSite) -> Proof:
    site.disks[site.sick].fail()
    return _refuses_writes(site, errno.EROFS, errno.EIO)


def _open_disk(site: SickSite) -> int:
    """Return a descriptor of the sick machine's file system, and never of another one."""
    root = os.open(site.disks[site.sick].path, os.O_RDONLY)
    site.stack.callback(os.close, root)
    device = os.fstat(root).st_dev
    assert os.major(device) == LOOP_DEVICE_MAJOR
    assert device != site.folder.stat().st_dev
    return root


def _writer(site: SickSite) -> subprocess.Popen[bytes]:
    """Start a process that writes to the sick disk once it gets a line."""
    script = 'read -r go && exec dd if=/dev/zero of="$0" bs=256k count=1 conv=fsync status=none'
    argv = ["sh", "-c", script, site.disks[site.sick].path / "probe"]
    return site.stack.enter_context(subprocess.Popen(argv, stdin=subprocess.PIPE))


def _has_to_wait(writer: subprocess.Popen[bytes]) -> str:
    assert writer.stdin
    writer.stdin.write(b"\n")
    writer.stdin.close()
    try:
        writer.wait(WRITE_S_MIN)
    except subprocess.TimeoutExpired:
        return "a write waits"
    return ""


def slow_disk(*, bytes_per_s: int, for_s: float | None = None) -> Fault:
    def cause(site: SickSite) -> Proof:
        device, writer = os.fstat(_open_disk(site)).st_dev, _writer(site)
        pids = [*family(site.sick.pid), writer.pid]
        site.stack.enter_context(write_quota(pids, device, bytes_per_s))
        if for_s is None:
            return lambda: _has_to_wait(writer)
        proof = _has_to_wait(writer)
        time.sleep(for_s)
        site.stack.enter_context(write_quota(family(site.sick.pid), device, 1 << 40))
        return lambda: proof

    return cause


def frozen_disk(site: SickSite) -> Proof:
    require("fsfreeze")
    root, writer = _open_disk(site), _writer(site)
    program, path = tool("fsfreeze"), f"/proc/self/fd/{root}"
    site.stack.enter_context(undone_by('"$1" --unfreeze "$2"', program, path, keep=[root]))
    subprocess.run([program, "--freeze", path], pass_fds=[root], check=True)
    return lambda: _has_to_wait(writer)
