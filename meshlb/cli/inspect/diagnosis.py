"""The checks of `meshlb doctor` on the machine of a node, each with its remedy.

The checks read the configuration, `/proc`, the disk and the running node's status. They connect
only to members that the configuration names. Checks that a node also makes, such as for expiring
certificates, reuse its rules in `meshlb.monitoring.rules`.
"""

import contextlib
import ctypes
import os
import resource
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NamedTuple

from meshlb import native
from meshlb.cli.inspect import health
from meshlb.cli.setup.new_node import is_service
from meshlb.config import Settings, advice
from meshlb.config.certificates import register
from meshlb.config.certificates.dates import Lifetime, utc_now
from meshlb.config.certificates.trust import trust_warnings
from meshlb.model import Address
from meshlb.monitoring.decoded_views import decode
from meshlb.monitoring.facts.machine_limits import measure
from meshlb.monitoring.findings.finding import WARNING, Finding, Wording
from meshlb.monitoring.rules.certificates import of_certificates
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.monitoring.rules.members import of_clocks
from meshlb.monitoring.rules.outlook import as_for_doctor, of_near_limit
from meshlb.net.sockets.tcp import describe
from meshlb.net.tls import openssl
from meshlb.text.host_port import split_port
from meshlb.text.name_lists import some
from meshlb.views import KeyView, MemberView, StatusView

OTHER_FILES: Final = 1_000
"""Open files that a node needs in addition to those of its clients."""

SLOW_FLUSH_S: Final = 0.02
"""A slower flush is reported, because each write of a session waits for a majority of disks."""

FLUSHES: Final = 5

REMEDIES: Final = {
    "backends_down": "start it, or correct its address or the `health` of its pool",
    "limits_reached": "stay below this limit; `meshlb options` shows which limits can be raised",
    "majority": "start the other nodes; see `meshlb members`",
}
"""What to do about some kinds of findings; the manual has the others."""

ALSO_IF_MUTED: Final = frozenset(("backends_down", "limits_reached", "majority"))
"""The kinds reported for this node even if muted, because scripts rely on the exit code."""

ADVICE: Final = "advice"
"""The kind of the findings that only this command makes. Their detail is their remedy."""

CONNECT_S: Final = 2.0

CLOCK_OFF_S: Final = 2.0
"""The clock difference between members that is reported; synchronised clocks are far closer."""

_UNSYNCHRONISED: Final = 5
"""TIME_ERROR of adjtimex(2)."""

_TIMEX_BYTES: Final = 256
"""More than the size of the structure that adjtimex takes."""

IN_MEMORY: Final = frozenset({"tmpfs", "ramfs"})
REMOTE: Final = frozenset({"nfs", "nfs4", "cifs", "smb3", "fuse.sshfs", "9p"})


class NodeAnswers(NamedTuple):
    """The admin API's responses of the running node; all are empty if none runs."""

    status: StatusView = decode(StatusView, {})
    findings: Sequence[Finding] = ()
    members: Sequence[MemberView] = ()
    keys: Sequence[KeyView] = ()


def findings(settings: Settings, config: Path, answers: NodeAnswers) -> Iterator[Finding]:
    """Yield the findings of all checks."""
    yield from reported(answers)
    yield from by_rules(settings, answers)
    yield from compiled_part(answers.status)
    yield from hidden_openssl(settings, answers.status)
    yield from libraries(settings)
    for warning in (*advice.warnings(settings), *advice.exposed_secrets(settings, config)):
        yield problem(warning, "change the configuration, then run `meshlb reload`")
    for warning in advice.refused_certificates(settings):
        yield problem(warning, "replace the file, then run `meshlb reload`")
    if answers.status.pid or not is_service(config):  # A service has its own limits.
        yield from open_files(settings, answers.status.pid or None)
    if settings.node.data_dir is not None:
        yield from disk(settings.node.data_dir)
    yield from clock()
    yield from secrets(settings, config, answers.keys)
    alive = {each.name for each in answers.members if each.state == "alive"}
    if len(alive) <= 1 or not alive.issuperset(answers.status.voters or [""]):
        yield from members(settings)  # Otherwise these addresses are of former machines.
    if answers.status.cost_of_leaving and any(each.state == "dead" for each in answers.members):
        yield problem(
            answers.status.cost_of_leaving, "start the dead members; see `meshlb members`"
        )


def problem(trouble: str, remedy: str) -> Finding:
    """Return a finding that only `meshlb doctor` makes, with its remedy."""
    return Finding(WARNING, ADVICE, Wording(trouble, remedy))


def described(finding: Finding, status: StatusView) -> dict[str, str]:
    """Return what is wrong, and what to do about it."""
    if finding.kind == ADVICE:
        return {"trouble": finding.text, "remedy": finding.detail}
    return {
        "trouble": "; ".join(line.plain for line in health.finding_lines(finding, status)),
        "remedy": REMEDIES.get(finding.kind, f"see `{finding.kind}` in troubleshooting.md"),
    }


def reported(answers: NodeAnswers) -> Iterator[Finding]:
    """Yield the findings of the cluster, and the faults at this node that raise no alarm."""
    status = answers.status

    def is_here(finding: Finding) -> bool:
        return not finding.incident.nodes or status.node in finding.incident.nodes

    for sentence in status.unserved:
        yield problem(sentence, "see `meshlb status`, and the log of the node")
    for sentence in status.unserved_pools.values():
        yield problem(sentence, "see `meshlb pools`, and start or fix its backends")
    muted = (each for each in health.muted(status) if each.kind in ALSO_IF_MUTED and is_here(each))
    found = [each for each in (*answers.findings, *muted) if each.kind != "not_ready"]  # Intended.
    yield from (each for each in found if not (each.kind == "not_served" and is_here(each)))
    named = {each.about.get("pool") for each in found if each.kind == "backends_down"}
    for pool, names in status.backends_down.items():
        if pool not in named:
            trouble = f"pool {pool} has backends that are down: {some(names)}"
            yield problem(trouble, REMEDIES["backends_down"])


def by_rules(settings: Settings, answers: NodeAnswers) -> Iterator[Finding]:
    """Apply the monitoring rules to this machine; skip findings that the node has reported."""
    facts = register.read_facts(settings, register.files_of(settings))
    today = utc_now()
    evidence = Evidence(
        decode(StatusView, {}),
        answers.members,
        today.timestamp(),
        certificates=[each for each in facts if isinstance(each, Lifetime)],
        trust=list(trust_warnings((it for it in facts if not isinstance(it, Lifetime)), today)),
    )
    fills = measure(map(_existing, filter(None, [settings.node.data_dir])), [])
    near = (of_near_limit(each) for each in map(as_for_doctor, fills) if each.is_near())
    known = {each.id for each in answers.findings}
    for each in (*of_certificates(evidence), *of_clocks(evidence, CLOCK_OFF_S), *near):
        if each.id not in known and not each.after_s:
            yield each


def compiled_part(status: StatusView) -> Iterator[Finding]:
    """Report a node that runs, or would run, without the compiled part."""
    cost = "so requests take about twice the CPU"
    if not native.is_installed():
        yield problem(f"the compiled part is not installed, {cost}", native.HOW_TO_COMPILE)
    elif native.is_compiled() and not (status.compiled or status.lacks("compiled")):
        yield problem(
            f"the node does not use the compiled part, {cost}",
            "run `meshlb upgrade`; if the node's environment has MESHLB_NATIVE=0, remove that and"
            " restart it",
        )


def hidden_openssl(settings: Settings, status: StatusView) -> Iterator[Finding]:
    """Report a node with TLS whose Python does not let it call OpenSSL's functions.

    If no node runs, or one of release 0.2 that does not tell, this command's Python is examined.
    """
    serves_tls = any(each.tls is not None for each in settings.listeners)
    reported = status.openssl
    reason = reported.reason if reported else openssl.why_unavailable()
    if not reason or not (serves_tls or any(each.tls for each in settings.pools.values())):
        return
    python = "the node's Python" if reported else f"this Python ({sys.executable})"
    cost = "requests over TLS are not handled in C and take three to five times the CPU"
    if serves_tls:
        cost += ", and TLS sessions resume only where they began"
    yield problem(
        f"{python} hides OpenSSL's functions, so {cost} ({reason})",
        "install meshlb with a Python that uses the system's OpenSSL 3, such as Debian's"
        " /usr/bin/python3 (with uv: `--python /usr/bin/python3`), then restart the node",
    )


def libraries(settings: Settings) -> Iterator[Finding]:
    """Report missing compression libraries, without which `compress` takes more CPU."""
    missing = [name for name in ("zstandard", "isal") if find_spec(name) is None]
    if missing and any(each.compress for each in settings.listeners):
        yield problem(
            f"`compress` takes more CPU than necessary without {' and '.join(missing)}",
            f"run `pip install {' '.join(missing)}`, then `meshlb upgrade`",
        )


def open_files(
    settings: Settings, pid: int | None, proc: Path = Path("/proc")
) -> Iterator[Finding]:
    """Report a limit on open files, of the node or else of this process, that is too low."""
    needed = OTHER_FILES + 2 * sum(listener.max_connections for listener in settings.listeners)
    allowed = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    with contextlib.suppress(OSError, ValueError, IndexError):
        for line in (proc / str(pid) / "limits").read_text().splitlines():
            if line.startswith("Max open files"):
                hard_limit = line.split()[4]
                allowed = resource.RLIM_INFINITY if hard_limit == "unlimited" else int(hard_limit)
    if 0 <= allowed < needed:
        yield problem(
            f"the node may open {allowed:,} files, but needs {needed:,} when all listeners reach"
            " `max_connections`",
            "set LimitNOFILE=1048576 in the systemd unit, or lower `max_connections`",
        )


def disk(folder: Path, mounts: Path = Path("/proc/mounts")) -> Iterator[Finding]:
    """Report a data directory that is volatile, remote or slow."""
    there = _existing(folder)
    kind = file_system(there, mounts)
    if kind in IN_MEMORY:
        yield problem(
            f"{folder} is in memory ({kind}): a restart of the machine loses it",
            "put `data_dir` on a disk",
        )
    if kind in REMOTE:
        yield problem(
            f"{folder} is on a network file system ({kind}), whose locks are not reliable",
            "put `data_dir` on a local disk",
        )
    with contextlib.suppress(OSError):  # Only the node may write there.
        took_s = flush_s(there)
        if took_s > SLOW_FLUSH_S:
            yield problem(
                f"the disk of {folder} takes {1_000 * took_s:.0f} ms to flush a write, and every"
                " write of a session waits for that",
                'use a faster disk, or set `flush = "second"`',
            )


def _existing(folder: Path) -> Path:
    return next(each for each in (folder, *folder.absolute().parents) if each.exists())


def file_system(path: Path, mounts: Path) -> str:
    """Return the type of the file system that `path` is on; empty if unknown."""
    found = Path(), ""
    with contextlib.suppress(OSError):
        for line in mounts.read_text(errors="replace").splitlines():
            _, place, kind, *_ = line.split(" ")
            mount = Path(place.encode().decode("unicode_escape"))
            if path.absolute().is_relative_to(mount) and len(mount.parts) >= len(found[0].parts):
                found = mount, kind
    return found[1]


def flush_s(folder: Path) -> float:
    """Measure how long a small write takes to reach the disk."""
    took = []
    with tempfile.TemporaryFile(dir=folder) as file:
        for _ in range(FLUSHES):
            began_at = time.monotonic()
            file.write(bytes(4_096))
            file.flush()
            os.fdatasync(file.fileno())
            took.append(time.monotonic() - began_at)
    return statistics.median(took)


def clock() -> Iterator[Finding]:
    """Report a clock that is not synchronised; certificates, cookies and logs depend on it."""
    state = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(_TIMEX_BYTES))
    if state == _UNSYNCHRONISED:
        yield problem(
            "the clock of this machine is not synchronised",
            "run `apt install chrony` or `timedatectl set-ntp true`",
        )


def secrets(settings: Settings, config: Path, keys: Iterable[KeyView]) -> Iterator[Finding]:
    """Report if the configuration lacks the secret that the cluster uses since a rotation."""
    from meshlb.wire.seal import key_id_of

    cluster = settings.cluster
    used = {each.id for each in keys if each.sealing}
    if cluster is not None and used - {key_id_of(secret).hex() for secret in cluster.secrets}:
        yield problem(
            f"the cluster's secret was rotated, but the new one is not in"
            f" {cluster.secrets_file or config}: a node that has lost its disk would be refused",
            "add the new secret to that file on every node, or run `meshlb keys rotate secret`",
        )


def members(settings: Settings) -> Iterator[Finding]:
    """Report unreachable `join` addresses."""
    cluster = settings.cluster
    if cluster is None:
        return
    own = cluster.advertise or cluster.bind
    for seed in cluster.join:
        for place in places_of(seed):
            if place == own:
                continue
            try:
                socket.create_connection((place.host, place.port), timeout=CONNECT_S).close()
            except OSError as error:
                yield problem(
                    f"{seed}: no member can be reached at {place}: {describe(error)}",
                    f"start that node, open TCP and UDP port {place.port} in the firewall, or"
                    " remove the address from `cluster.join` and from DNS",
                )


def places_of(seed: object) -> list[Address]:
    """Resolve an item of `join` to its current addresses."""
    host, port = split_port(str(seed))
    try:
        found = socket.getaddrinfo(host, int(port), type=socket.SOCK_STREAM)
    except (OSError, ValueError):
        return []
    return list(dict.fromkeys(Address(*place[:2]) for _, _, _, _, place in found))
