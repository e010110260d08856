"""The checks that `meshlb doctor` makes on the machine of a node.

Each check yields findings, that is, problems, and the command prints each with a remedy. The checks
read the configuration, `/proc`, the disk and the running node's status. They connect only to
members that the configuration names. Checks that a node also makes, such as for expiring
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

from meshlb import fips_mode, native
from meshlb.cli.inspect import health
from meshlb.cli.setup.new_node import has_systemd_unit
from meshlb.config import Settings, advice
from meshlb.config.certificates import register
from meshlb.config.certificates.dates import Lifetime, utc_now
from meshlb.config.certificates.trust import trust_warnings
from meshlb.config.state_folder import uses_state_folder, with_state_folder
from meshlb.config.values.kinds import DnsSeed
from meshlb.files.mounts import mounts_in
from meshlb.model import Address
from meshlb.monitoring.decoded_views import decode
from meshlb.monitoring.facts.machine_limits import measure
from meshlb.monitoring.findings.finding import WARNING, Finding, Wording
from meshlb.monitoring.rules.certificates import certificate_findings
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.monitoring.rules.members import clock_findings
from meshlb.monitoring.rules.outlook import near_limit_finding, with_doctor_margin
from meshlb.net.sockets.tcp import describe
from meshlb.net.tls import openssl
from meshlb.store.integrity import DATA_FILE
from meshlb.store.state_folders import IN_USE_FILE, is_in_use, known_folders
from meshlb.text.host_port import split_port
from meshlb.text.name_lists import shortened_list
from meshlb.views import KeyView, MemberView, StatusView
lazy from meshlb.wire.seal import key_id_of

RESERVED_DESCRIPTORS: Final = 1_000
"""The file descriptors that a node needs in addition to those for its clients."""

SLOW_FLUSH_S: Final = 0.02
"""The time above which a flush is reported; session writes wait for a majority of disks."""

FLUSH_SAMPLES: Final = 5
"""The number of test writes whose median is taken."""

REMEDIES: Final = {
    "backends_down": "start it, or correct its address or the `health` of its pool",
    "limits_reached": "stay below this limit; `meshlb options` shows which limits can be raised",
    "majority": "start the other nodes; see `meshlb members`",
}
"""The remedies for some kinds of findings; the manual has the others."""

KINDS_REPORTED_IF_MUTED: Final = frozenset(("backends_down", "limits_reached", "majority"))
"""The kinds reported for this node even if muted, because scripts rely on the exit code."""

ADVICE_KIND: Final = "advice"
"""The kind of the findings that only this command makes. Their `detail` is their remedy."""

CONNECT_TIMEOUT_S: Final = 2.0

CLOCK_SKEW_LIMIT_S: Final = 2.0
"""The clock difference between members that is reported; synchronised clocks differ far less."""

_UNSYNCHRONISED: Final = 5
"""The result TIME_ERROR of adjtimex(2), which means that the clock is not synchronised."""

_TIMEX_BYTES: Final = 256
"""A size that is larger than the `struct timex` which adjtimex takes."""

MEMORY_FILE_SYSTEMS: Final = frozenset({"tmpfs", "ramfs"})
NETWORK_FILE_SYSTEMS: Final = frozenset({"nfs", "nfs4", "cifs", "smb3", "fuse.sshfs", "9p"})


class NodeResponses(NamedTuple):
    """The responses of the running node's admin API; all are empty if no node runs."""

    status: StatusView = decode(StatusView, {})
    findings: Sequence[Finding] = ()
    members: Sequence[MemberView] = ()
    keys: Sequence[KeyView] = ()


def run_all_checks(settings: Settings, config: Path, responses: NodeResponses) -> Iterator[Finding]:
    """Yield the findings of all checks."""
    yield from findings_from_node(responses)
    if uses_state_folder(settings):
        settings = with_state_folder(settings, config)
        yield from check_temporary_directory(responses.status.pid)
        yield from check_abandoned_folders(settings)
    yield from check_monitoring_rules(settings, responses)
    yield from check_c_extension(responses.status)
    yield from check_openssl_access(settings, responses.status)
    yield from check_compression_libraries(settings)
    for warning in (*advice.warnings(settings), *advice.exposed_secrets(settings, config)):
        yield doctor_finding(warning, "change the configuration, then run `meshlb reload`")
    for warning in advice.refused_certificates(settings):
        yield doctor_finding(warning, "replace the file, then run `meshlb reload`")

    # If a service is not running, the limit of this process says nothing about its limit.
    if responses.status.pid or not has_systemd_unit(config):
        yield from check_open_file_limit(settings, responses.status.pid or None)
    if settings.node.data_dir is not None:
        yield from check_disk(settings.node.data_dir, may_be_volatile=settings.node.ephemeral)
    yield from check_clock()
    for warning in fips_mode.compliance_warnings():
        yield doctor_finding(warning, fips_mode.REMEDY)
    yield from check_rotated_secret(settings, config, responses.keys)

    # If the node has peers and all voters are alive, an unreachable `join` address is just that of
    # a former machine. `[""]` makes the test fail if no voters are known.
    alive = {member.name for member in responses.members if member.state == "alive"}
    are_all_voters_alive = alive.issuperset(responses.status.voters or [""])
    if len(alive) <= 1 or not are_all_voters_alive:
        yield from members(settings)

    # `cost_of_leaving` says what the other members could not do if this node stopped.
    if responses.status.cost_of_leaving and any(
        member.state == "dead" for member in responses.members
    ):
        yield doctor_finding(
            responses.status.cost_of_leaving, "start the dead members; see `meshlb members`"
        )


def doctor_finding(description: str, remedy: str) -> Finding:
    """Return a finding that only `meshlb doctor` makes, with its remedy."""
    return Finding(WARNING, ADVICE_KIND, Wording(description, remedy))


def describe_finding(finding: Finding, status: StatusView) -> dict[str, str]:
    """Return what is wrong, and what to do about it."""
    if finding.kind == ADVICE_KIND:
        return {"trouble": finding.text, "remedy": finding.detail}
    return {
        "trouble": "; ".join(line.plain for line in health.finding_lines(finding, status)),
        "remedy": REMEDIES.get(finding.kind, f"see `{finding.kind}` in troubleshooting.md"),
    }


def findings_from_node(responses: NodeResponses) -> Iterator[Finding]:
    """Yield the cluster's findings, and the faults in this node's status that raise no alarm."""
    status = responses.status

    def concerns_this_node(finding: Finding) -> bool:
        return not finding.incident.nodes or status.node in finding.incident.nodes

    # `unserved` says which clients are not served, for example because a listener is full, and
    # `unserved_pools` why a pool's requests fail or wait.
    for message in status.unserved:
        yield doctor_finding(message, "see `meshlb status`, and the log of the node")
    for message in status.unserved_pools.values():
        yield doctor_finding(message, "see `meshlb pools`, and start or fix its backends")

    muted = (
        finding
        for finding in health.muted_findings(status)
        if finding.kind in KINDS_REPORTED_IF_MUTED and concerns_this_node(finding)
    )
    # "not_ready" is no fault: it means that a node is starting, stopping or drained.
    relevant = [finding for finding in (*responses.findings, *muted) if finding.kind != "not_ready"]
    # The messages above have already said which clients this node does not serve.
    yield from (
        finding
        for finding in relevant
        if not (finding.kind == "not_served" and concerns_this_node(finding))
    )

    reported_pools = {
        finding.about.get("pool") for finding in relevant if finding.kind == "backends_down"
    }
    for pool, backend_names in status.backends_down.items():
        if pool not in reported_pools:
            description = f"pool {pool} has backends that are down: {shortened_list(backend_names)}"
            yield doctor_finding(description, REMEDIES["backends_down"])


def check_monitoring_rules(settings: Settings, responses: NodeResponses) -> Iterator[Finding]:
    """Apply the monitoring rules to this machine; skip findings that the node has reported.

    The rules take their input from an `Evidence`, which is filled here with only what they need.
    """
    # Reading the certificate files gives their lifetimes, and facts about which CAs are trusted.
    certificate_facts = register.read_expiry_facts(settings, register.all_expiring_files(settings))
    now = utc_now()
    evidence = Evidence(
        decode(StatusView, {}),
        responses.members,
        now.timestamp(),
        certificates=[fact for fact in certificate_facts if isinstance(fact, Lifetime)],
        trust_warnings=list(
            trust_warnings(
                (fact for fact in certificate_facts if not isinstance(fact, Lifetime)), now
            )
        ),
    )

    # Measure how full the disk of `data_dir` and the kernel's conntrack table are.
    usages = measure(map(_nearest_existing_folder, filter(None, [settings.node.data_dir])), [])
    near_limit_findings = (
        near_limit_finding(usage) for usage in map(with_doctor_margin, usages) if usage.is_near()
    )

    reported_ids = {finding.id for finding in responses.findings}
    for finding in (
        *certificate_findings(evidence),
        *clock_findings(evidence, CLOCK_SKEW_LIMIT_S),
        *near_limit_findings,
    ):
        # A finding with `after_s` only counts once it has persisted, which one check cannot show.
        if finding.id not in reported_ids and not finding.after_s:
            yield finding


def check_c_extension(status: StatusView) -> Iterator[Finding]:
    """Report a node that runs, or would run, without the C extension (the compiled part)."""
    cost = "so requests take about twice the CPU"
    if not native.is_installed():
        yield doctor_finding(f"the compiled part is not installed, {cost}", native.HOW_TO_COMPILE)
    elif native.is_compiled() and not status.compiled:
        yield doctor_finding(
            f"the node does not use the compiled part, {cost}",
            "run `meshlb upgrade`; if the node's environment has MESHLB_NATIVE=0, remove that and"
            " restart it",
        )


def check_openssl_access(settings: Settings, status: StatusView) -> Iterator[Finding]:
    """Report a node with TLS whose Python does not let it call OpenSSL's functions.

    If no node runs, examine this command's Python.
    """
    serves_tls = any(listener.tls is not None for listener in settings.listeners)
    node_openssl = status.openssl
    reason = node_openssl.reason if node_openssl else openssl.why_unavailable()
    if not reason or not (serves_tls or any(pool.tls for pool in settings.pools.values())):
        return

    python = "the node's Python" if node_openssl else f"this Python ({sys.executable})"
    cost = "requests over TLS are not handled in C and take three to five times the CPU"
    if serves_tls:
        cost += ", and TLS sessions resume only where they began"
    yield doctor_finding(
        f"{python} hides OpenSSL's functions, so {cost} ({reason})",
        "install one of meshlb's packages, or use a Python that is linked dynamically with OpenSSL"
        " 3, such as conda-forge's; then restart the node",
    )


def check_compression_libraries(settings: Settings) -> Iterator[Finding]:
    """Report if `isal` is missing, without which `compress` takes more CPU."""
    if find_spec("isal") is None and any(listener.compress for listener in settings.listeners):
        yield doctor_finding(
            "`compress` takes more CPU than necessary without isal",
            "run `pip install isal`, then `meshlb upgrade`",
        )


def check_open_file_limit(
    settings: Settings, pid: int | None, proc: Path = Path("/proc")
) -> Iterator[Finding]:
    """Report if the node `pid`, or else this process, may not open enough files."""
    # Each client needs a descriptor for itself, and one for its backend connection.
    needed = RESERVED_DESCRIPTORS + 2 * sum(
        listener.max_connections for listener in settings.listeners
    )
    allowed = resource.getrlimit(resource.RLIMIT_NOFILE)[1]  # The hard limit.
    with contextlib.suppress(OSError, ValueError, IndexError):
        for line in (proc / str(pid) / "limits").read_text().splitlines():
            if line.startswith("Max open files"):
                hard_limit = line.split()[4]
                allowed = resource.RLIM_INFINITY if hard_limit == "unlimited" else int(hard_limit)
    if allowed < needed:
        yield doctor_finding(
            f"the node may open {allowed:,} files, but needs {needed:,} when all listeners reach"
            " `max_connections`",
            "set LimitNOFILE=1048576 in the systemd unit, or lower `max_connections`",
        )


def check_temporary_directory(pid: int) -> Iterator[Finding]:
    """Report if the node `pid` has no state folder, as far as this user may see its open files."""
    names = set()
    with contextlib.suppress(OSError):
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):  # It has been closed meanwhile.
                names.add(link.readlink().name)
    if DATA_FILE in names and IN_USE_FILE not in names:
        yield doctor_finding(
            "the node has no state folder, so a restart loses its data; its log says why",
            "let the node write to its state directory, then run `meshlb upgrade`",
        )


def check_abandoned_folders(settings: Settings) -> Iterator[Finding]:
    """Report state folders with data of a former node of this name, which nothing removes."""
    folders = [
        str(folder.path)
        for folder in known_folders()
        if folder.origin.node == settings.node.name
        and folder.has_values
        and folder.is_abandoned
        and not is_in_use(folder.path)
    ]
    if folders:
        yield doctor_finding(
            f"no node uses the state folders {shortened_list(folders)}, which may have Redis data",
            "delete them if you do not need that data",
        )


def check_disk(
    folder: Path, mounts: Path = Path("/proc/mounts"), *, may_be_volatile: bool = False
) -> Iterator[Finding]:
    """Report a data directory that is volatile, remote or slow."""
    existing_folder = _nearest_existing_folder(folder)
    fs_type = file_system_type(existing_folder, mounts)
    if fs_type in MEMORY_FILE_SYSTEMS and not may_be_volatile:
        yield doctor_finding(
            f"{folder} is in memory ({fs_type}): a restart of the machine loses it",
            "put `data_dir` on a disk",
        )
    if fs_type in NETWORK_FILE_SYSTEMS:
        yield doctor_finding(
            f"{folder} is on a network file system ({fs_type}), whose locks are not reliable",
            "put `data_dir` on a local disk",
        )
    with contextlib.suppress(OSError):  # Perhaps only the node's user may write there.
        flush_time_s = measure_flush_s(existing_folder)
        if flush_time_s > SLOW_FLUSH_S:
            yield doctor_finding(
                f"the disk of {folder} takes {1_000 * flush_time_s:.0f} ms to flush a write, and"
                " every write of a session waits for that",
                'use a faster disk, or set `flush = "second"`',
            )


def _nearest_existing_folder(folder: Path) -> Path:
    """Return `folder`, or if that does not exist yet, its nearest ancestor that does."""
    return next(filter(os.path.exists, (folder, *folder.absolute().parents)))


def file_system_type(path: Path, mounts: Path) -> str:
    """Return the type of the file system that `path` is on; empty if unknown."""
    real_path = Path(os.path.realpath(path))  # A symlink may lead to another file system.
    best_mount = Path()
    best_type = ""
    with contextlib.suppress(OSError):
        for mount, fs_type in mounts_in(mounts):
            # The deepest mount point wins, and among equal ones the last.
            if real_path.is_relative_to(mount) and len(mount.parts) >= len(best_mount.parts):
                best_mount = mount
                best_type = fs_type
    return best_type


def measure_flush_s(folder: Path) -> float:
    """Measure how long a small write takes to reach the disk."""
    durations_s = []
    with tempfile.TemporaryFile(dir=folder) as file:
        for _ in range(FLUSH_SAMPLES):
            started_at = time.monotonic()
            file.write(bytes(4_096))
            file.flush()
            os.fdatasync(file.fileno())
            durations_s.append(time.monotonic() - started_at)
    return statistics.median(durations_s)


def check_clock() -> Iterator[Finding]:
    """Report a clock that is not synchronised; certificates, cookies and logs depend on it."""
    # With a zeroed structure, adjtimex changes nothing, and only returns the clock's state.
    state = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(_TIMEX_BYTES))
    if state == _UNSYNCHRONISED:
        yield doctor_finding(
            "the clock of this machine is not synchronised",
            "run `apt install chrony` or `timedatectl set-ntp true`",
        )


def check_rotated_secret(
    settings: Settings, config: Path, keys: Iterable[KeyView]
) -> Iterator[Finding]:
    """Report if the configuration lacks the secret that the cluster uses since a rotation."""
    cluster = settings.cluster
    key_ids_in_use = {key.id for key in keys if key.sealing}  # The node encrypts with these.
    if cluster is not None and key_ids_in_use - {
        key_id_of(secret).hex() for secret in cluster.secrets
    }:
        yield doctor_finding(
            f"the cluster's secret was rotated, but the new one is not in"
            f" {cluster.secrets_file or config}: a node that has lost its disk would be refused",
            "add the new secret to that file on every node, or run `meshlb keys rotate secret`",
        )


def members(settings: Settings) -> Iterator[Finding]:
    """Report the seeds in `cluster.join` that do not resolve, or that accept no connection."""
    cluster = settings.cluster
    if cluster is None:
        return
    own_address = cluster.advertise or cluster.bind
    is_ipv6 = ":" in cluster.bind.host
    for seed in cluster.join:
        if isinstance(seed, DnsSeed):
            # The node uses only the addresses of the family to which it is bound.
            resolved = resolve_addresses(f"{seed.name}:{seed.port}")
            addresses = [address for address in resolved if (":" in address.host) == is_ipv6]
        else:
            addresses = [seed]
        if not addresses:
            yield doctor_finding(
                f"{seed}: the name has no {'IPv6' if is_ipv6 else 'IPv4'} address",
                "check the name in `cluster.join`, and its DNS records",
            )

        for address in addresses:
            if address == own_address:
                continue
            try:
                socket.create_connection(
                    (address.host, address.port), timeout=CONNECT_TIMEOUT_S
                ).close()
            except OSError as error:
                yield doctor_finding(
                    f"{seed}: no member can be reached at {address}: {describe(error)}",
                    f"start that node, open TCP and UDP port {address.port} in the firewall, or"
                    " remove the address from `cluster.join` and from DNS",
                )


def resolve_addresses(host_port: object) -> list[Address]:
    """Resolve a `HOST:PORT`; return [] if that fails."""
    host, port = split_port(str(host_port))
    try:
        results = socket.getaddrinfo(host, int(port), type=socket.SOCK_STREAM)
    except OSError, ValueError:
        return []
    return list(dict.fromkeys(Address(*sockaddr[:2]) for _, _, _, _, sockaddr in results))
