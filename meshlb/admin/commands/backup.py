"""Lists pins for a backup, and recreates them from a backup or from HAProxy's stick table."""

import hmac
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from meshlb.admin.commands.invitations import InvitationFiles
from meshlb.cluster.mesh import Mesh
from meshlb.config.credential_files import digest_of
from meshlb.config.kept_files import OF_NODE, contents_of, proof_of_reading
from meshlb.config.loader import read_content
from meshlb.core.affinity.key_kinds import KeyCarrier
from meshlb.core.pins.pin import EPOCH_MAX, GRACE_S_MAX, LIFETIME_S_MAX, MS_PER_S, NEVER, Proposal
from meshlb.core.protocols.http.forwarded import parse_address
from meshlb.errors import AdminError, StoreError
from meshlb.model import HashKey, NodeName, SessionKey
from meshlb.monitoring.facts.client_outcomes import OwnPorts
from meshlb.net.callbacks import answers_of
from meshlb.node.config.parts import ConfigParts
from meshlb.store import LmdbPins
from meshlb.upstream.pool import Pool
from meshlb.wire.backup import PAGE_KEYS, ForeignPin, SavedCluster, SavedPin

if TYPE_CHECKING:
    from meshlb.node.values import NodeValues

CLAIMS_AT_A_TIME: Final = 128
"""The size of a batch of restored pins; a client's claim waits behind at most one batch."""

COMPARISONS_S_MAX: Final = 100.0
"""How long a backup waits to compare pins with all peers; less than the command's time-out."""

POLL_S: Final = 0.01


class SessionStores(NamedTuple):
    """The parts that a backup reads and a restore writes."""

    mesh: Mesh
    store: LmdbPins
    ports: OwnPorts
    voting: "NodeValues | None"
    hash_key: Callable[[], HashKey]


async def fetch_missed_pins(mesh: Mesh) -> list[NodeName]:
    """Fetch the pins that this node has missed; return the peers that may still have some.

    A node that was cut off or suspended counts as in sync while it catches up. Each agreed pin is
    on two members, so one unreachable peer does no harm if the comparison with all others works.
    """
    gaps = mesh.pins.replication.gaps
    # A sick member comes last, since it may use up the time.
    others = sorted(mesh.proxies()[1:], key=lambda it: (it.has_resigned, it.name in gaps))
    peers = [it.name for it in others if it.is_live and it.synced]
    late = peers.copy()
    with trio.move_on_after(COMPARISONS_S_MAX):
        for peer in peers:
            if await _compare_pins(mesh, peer):
                late.remove(peer)
    return late if len(late) > 1 or late == peers else []


async def _compare_pins(mesh: Mesh, peer: NodeName) -> bool:
    """Fetch all that `peer` has now; return False if its stream is lost or stalls."""
    pins = mesh.pins
    now = mesh.clock.now
    began_at = now()
    repair = pins.repair
    # Comparisons ignore lifetimes, so first wait for any missed updates from the peer's log.
    while repair.is_linked(peer):
        if peer not in pins.replication.gaps and repair.compare(peer, now()):
            pins.wake()
            break
        await trio.sleep(POLL_S)
    while not repair.has_just_compared(peer, since=began_at):
        if not (repair.is_asking and repair.is_linked(peer)):
            return False
        await trio.sleep(POLL_S)
    return True


def saved_pins(store: LmdbPins, after: SessionKey | None) -> tuple[SavedPin, ...]:
    """Return the next pins and tombstones in the order of their keys; none at the end."""
    return tuple(
        SavedPin(
            key,
            pin.pool,
            pin.backend,
            pin.by,
            pin.epoch,
            max(1, round(pin.expires_at * MS_PER_S)),
            0 if pin.ends_at == NEVER else max(1, round(pin.ends_at * MS_PER_S)),
        )
        for key, pin in store.scan(after, PAGE_KEYS)
    )


def files_not_in_force(parts: ConfigParts, digests: Mapping[str, bytes]) -> list[str]:
    """Return the files whose content in force does not match `digests`. May read the disk."""
    used = _contents_in_force(parts)
    return [name for name, it in digests.items() if name in used and digest_of(used[name]) != it]


def files_before_edits(parts: ConfigParts, proofs: Mapping[str, bytes]) -> InvitationFiles:
    """Return the content in force of each file that the caller has read on this node's disk.

    The main file brings its included files and the `own_file` along, since an edit may have removed
    them. Content can be guessed, so the caller also needs the role `everything`. Reads the disk.
    """
    config = parts.file.path.absolute()
    used = _contents_in_force(parts)
    content: dict[str, tuple[int, bytes]] = {}
    for name in proofs.keys() & used.keys():
        path = config.parent / name
        with suppress(OSError, ValueError):
            if hmac.compare_digest(proofs[name], proof_of_reading(read_content(path))):
                content[name] = path.stat().st_mode & 0o777, used[name]
    if config.name in content:
        for name, text in _by_name(parts.file.texts, config.parent).items():
            path = config.parent / name
            content[name] = (path if path.exists() else config).stat().st_mode & 0o777, text
    cluster = parts.reloader.settings.cluster
    host = "" if cluster is None else (cluster.advertise or cluster.bind).host
    return InvitationFiles(host, config.name, content)


def _contents_in_force(parts: ConfigParts) -> dict[str, bytes]:
    contents = contents_of(parts.reloader.settings, OF_NODE) | parts.file.texts
    return _by_name(contents, parts.file.path.absolute().parent)


def _by_name(contents: Mapping[Path, bytes], folder: Path) -> dict[str, bytes]:
    """Return the contents of the files within `folder`, by their relative paths."""
    named = {os.path.relpath(str(path), folder): it for path, it in contents.items()}
    return {name: it for name, it in named.items() if not name.startswith("../")}


def adopt_hash_key(stores: SessionStores, saved: SavedCluster, *, is_new: bool) -> str:
    """Adopt the backup's hash key and return ""; if that would lose sessions, return the reason."""
    mesh = stores.mesh
    if saved.hash_key is None or saved.hash_key == stores.hash_key():
        if mesh.keys is not None:  # The hash key outlives the secret that it was made from.
            mesh.keys.restore_cookie_keys(saved.cookie_keys)
        return ""
    if mesh.keys is None:
        return (
            "this node has another hash key, and no cluster; give it a [cluster], or the file"
            " cookie.secret from the data_dir of the old node"
        )
    if len(stores.store) and not is_new:
        return (
            "this cluster has another hash key, and pins of its own; restore into a new cluster"
            " before it gets clients"
        )
    if not mesh.is_quorate or mesh.membership.voters - {mesh.name, *mesh.others()}:
        return "this cluster has another hash key, and an absent member may have pins; start it"
    mesh.keys.replace_hash_key(saved.hash_key)
    mesh.keys.restore_cookie_keys(saved.cookie_keys)
    return ""


async def restore_pins(stores: SessionStores, pins: Iterable[SavedPin]) -> dict[str, int]:
    """Restore the pins of keys that have none yet; count those copied, kept and expired."""
    counts = dict.fromkeys(("copied", "kept", "expired"), 0)
    now = stores.mesh.clock.now()
    first = []
    for pin in pins:
        ttl_s = min(pin.expires_at_ms / MS_PER_S - now, LIFETIME_S_MAX)
        age_s = min(pin.ends_at_ms / MS_PER_S - now, LIFETIME_S_MAX) if pin.ends_at_ms else None
        proposal = Proposal(pin.key, pin.pool, pin.backend, pin.by, ttl_s, age_s)
        if ttl_s <= -GRACE_S_MAX or (age_s is not None and age_s <= 0):
            counts["expired"] += 1
        elif stores.store.get(pin.key) is not None:
            counts["kept"] += 1
        elif pin.backend and not pin.epoch and ttl_s > 0:
            first.append(proposal)
        else:
            # A claim would lose the pin's epoch, which outranks old cookies, and its grace period.
            stores.mesh.table.create_unclaimed(proposal, epoch=min(pin.epoch, EPOCH_MAX))
            counts["copied" if ttl_s > 0 else "expired"] += 1
    made = await claim_pins(stores, first)
    counts["copied"] += made
    counts["kept"] += len(first) - made
    return counts


async def load_pins(
    stores: SessionStores, pool: Pool, pins: Iterable[ForeignPin]
) -> dict[str, int]:
    """Pin the keys of another proxy's table, and return the number of pins for each outcome.

    The table does not say where a key was found, so it gets a pin for each rule that fits it.
    """
    by_address = [rule for rule in pool.rules if rule.kind.carrier is KeyCarrier.ADDRESS]
    by_text = [rule for rule in pool.rules if rule.kind.is_text]
    now = stores.mesh.clock.now()
    proposals = []
    for key, backend, remaining_ms in pins:
        fitting = by_address if by_address and parse_address(key) else by_text
        if not fitting:
            message = (
                f"the pool {pool.name} has no sticky rule for the keys of this table; add one for"
                " what HAProxy's `stick` line names, or choose another pool"
            )
            raise AdminError(409, "no_rule", message)
        for session in pool.chooser.sessions.of_text(key, now, may_be_target=False):
            if (rule := session.rule) in fitting:
                ttl_s = min(remaining_ms / MS_PER_S, rule.ttl_s) if remaining_ms > 0 else rule.ttl_s
                if session.pin is not None and session.pin.backend == backend:
                    stores.mesh.table.touch(session.key, session.pin, ttl_s)  # It is in use there.
                proposals.append(
                    Proposal(
                        session.key,
                        pool.name,
                        backend,
                        rule.kind.recorded_as,
                        ttl_s,
                        rule.max_age_s,
                    )
                )
    made = await claim_pins(stores, proposals)
    return {"copied": made, "kept": len(proposals) - made}


async def claim_pins(stores: SessionStores, proposals: Sequence[Proposal]) -> int:
    """Claim the keys that have neither a pin nor a tombstone; return how many got their pin.

    Raises:
        AdminError: a strict cluster does not agree; some pins may have been made.
    """
    table = stores.mesh.table
    made = 0
    for start in range(0, len(proposals), CLAIMS_AT_A_TIME):
        batch = proposals[start : start + CLAIMS_AT_A_TIME]
        batch = [each for each in batch if not table.supersedes(each.key, 0)]
        pins = await answers_of([partial(table.claim_soon, each) for each in batch])
        for proposal, pin in zip(batch, pins, strict=True):
            if isinstance(pin, Exception):
                raise AdminError(503, "not_ready", str(pin))
            made += pin.backend == proposal.backend
    await _flush_pins(stores)
    return made


async def _flush_pins(stores: SessionStores) -> None:
    """Flush the pins to this node's disk, since nobody repeats a restore that reported success.

    On a full disk the pins stay in memory, and the command learns that from the status.
    """
    fault = "it does not respond"

    def flush() -> None:
        nonlocal fault
        try:
            stores.store.sync()
            fault = ""
        except StoreError as error:
            fault = str(error)

    stores.store.commit()
    stores.mesh.disk.submit("restored pins", flush)
    stores.mesh.disk.after((ended := trio.Event()).set)
    await ended.wait()
    if fault and stores.store.degraded is None:
        raise AdminError(503, "not_ready", f"the pins are not on this node's disk: {fault}")
