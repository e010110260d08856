"""The node's side of `meshlb backup` and `meshlb restore`, for pins and configuration files.

A tombstone is the record of a removed pin. This module lists pins and tombstones for a backup, and
recreates them from a backup or from HAProxy's stick table. To claim a pin is to have the cluster
agree on it, as for a new client.

A backup also has the configuration files. Their content in force is what the node has loaded, which
differs from the content on disk if somebody has edited them since.
"""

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
from meshlb.config.kept_files import NODE_SECTIONS, contents_of, proof_of_reading
from meshlb.config.loader import read_content
from meshlb.core.affinity.keys.key_kinds import KeyCarrier
from meshlb.core.pins.pin import EPOCH_MAX, GRACE_S_MAX, LIFETIME_S_MAX, MS_PER_S, NEVER, Proposal
from meshlb.core.protocols.http.forwarded import parse_address
from meshlb.errors import AdminError, StoreError
from meshlb.model import HashKey, NodeName, SessionKey
from meshlb.monitoring.facts.client_outcomes import BuiltinServices
from meshlb.net.callbacks import await_callbacks
from meshlb.node.config.parts import ConfigParts
from meshlb.store import LmdbPins
from meshlb.upstream.pool import Pool
from meshlb.wire.backup import PAGE_KEYS, ForeignPin, SavedCluster, SavedPin

if TYPE_CHECKING:
    from meshlb.node.values import NodeValues

CLAIMS_PER_BATCH: Final = 128
"""The size of a batch of restored pins; a client's claim waits behind at most one batch."""

COMPARISONS_S_MAX: Final = 100.0
"""How long a backup waits to compare pins with all peers; less than the command's time-out."""

POLL_S: Final = 0.01


class BackupParts(NamedTuple):
    """The components of a node that a backup reads, and a restore writes."""

    mesh: Mesh
    store: LmdbPins
    ports: BuiltinServices
    """The node's own services, among them its Redis port."""
    voting: NodeValues | None
    """The replicated values, such as Redis data; a node may hold them without a Redis port."""
    hash_key: Callable[[], HashKey]
    """Returns the secret with which the cluster hashes session keys."""


async def fetch_missed_pins(mesh: Mesh) -> list[NodeName]:
    """Fetch the pins that this node has missed, by comparing its table with each peer's.

    This is needed because a node that was cut off or suspended is regarded as in sync while it
    still catches up.

    Returns:
        The peers that may have pins which this node lacks; empty if its table is complete.
    """
    await mesh.table.catch_up()
    peers_with_gaps = mesh.pins.replication.gaps  # This node has missed updates from these.
    # `proxies` are the members that serve clients, and the first is this node. A sick member that
    # asks the others to agree on pins without it (`has_resigned`) is sorted last, since it may use
    # up the time.
    others = sorted(
        mesh.proxies()[1:], key=lambda member: (member.has_resigned, member.name in peers_with_gaps)
    )
    peers = [member.name for member in others if member.is_live and member.synced]

    not_compared = peers.copy()
    with trio.move_on_after(COMPARISONS_S_MAX):
        for peer in peers:
            if await _compare_pins(mesh, peer):
                not_compared.remove(peer)

    # Each agreed pin is on two members. So one failed comparison does no harm, unless it was the
    # only one.
    return not_compared if len(not_compared) > 1 or not_compared == peers else []


async def _compare_pins(mesh: Mesh, peer: NodeName) -> bool:
    """Fetch the pins of `peer` that this node lacks; return False if its stream fails or stalls."""
    pins = mesh.pins
    now = mesh.clock.now
    began_at = now()
    repair = pins.repair  # The anti-entropy that compares stick tables.

    # Start a comparison. It ignores the pins' lifetimes, so first wait for any updates that this
    # node has missed from the peer's log.
    while repair.is_linked(peer):
        if peer not in pins.replication.gaps and repair.compare(peer, now()):
            pins.wake()
            break
        await trio.sleep(POLL_S)

    # Wait until it is complete.
    while not repair.has_just_compared(peer, since=began_at):
        if not (repair.is_comparing and repair.is_linked(peer)):
            return False
        await trio.sleep(POLL_S)
    return True


def read_page_of_pins(store: LmdbPins, after: SessionKey | None) -> tuple[SavedPin, ...]:
    """Return a page of the pins and tombstones whose keys follow `after`; empty at the end."""
    return tuple(
        SavedPin(
            key,
            pin.pool,
            pin.backend,
            pin.by,
            pin.epoch,
            max(1, round(pin.expires_at * MS_PER_S)),
            # In a backup, 0 means that the pin has no maximum age.
            0 if pin.ends_at == NEVER else max(1, round(pin.ends_at * MS_PER_S)),
        )
        for key, pin in store.scan(after, PAGE_KEYS)
    )


def files_not_in_force(config_parts: ConfigParts, digests: Mapping[str, bytes]) -> list[str]:
    """Return the files whose content in force does not match `digests`. May read the disk."""
    in_force = _contents_in_force(config_parts)
    return [
        name
        for name, digest in digests.items()
        if name in in_force and digest_of(in_force[name]) != digest
    ]


def read_files_in_force(config_parts: ConfigParts, proofs: Mapping[str, bytes]) -> InvitationFiles:
    """Return the content in force of each file that the caller has read on this node's disk.

    `proofs` has a digest of each file's content on disk, by its relative path. Content can be
    guessed, so the caller also needs the role `everything`.

    With the main file, the caller also gets its included files and the node's `own_file` (for the
    options that differ between nodes), since an edit may have removed them. This function reads the
    disk.
    """
    main_file = config_parts.file.path.absolute()
    in_force = _contents_in_force(config_parts)
    files: dict[str, tuple[int, bytes]] = {}
    for name in proofs.keys() & in_force.keys():
        path = main_file.parent / name
        with suppress(OSError, ValueError):
            if hmac.compare_digest(proofs[name], proof_of_reading(read_content(path))):
                files[name] = path.stat().st_mode & 0o777, in_force[name]
    if main_file.name in files:  # The caller has read the main file.
        for name, text in _by_relative_path(config_parts.file.contents, main_file.parent).items():
            path = main_file.parent / name
            # A file that has been removed gets the mode of the main file.
            files[name] = (path if path.exists() else main_file).stat().st_mode & 0o777, text
    cluster = config_parts.reloader.settings.cluster
    host = "" if cluster is None else (cluster.advertise or cluster.bind).host
    return InvitationFiles(host, main_file.name, files)


def _contents_in_force(config_parts: ConfigParts) -> dict[str, bytes]:
    """Return the files of the configuration as the node has loaded them, by relative path."""
    contents = (
        contents_of(config_parts.reloader.settings, NODE_SECTIONS) | config_parts.file.contents
    )
    return _by_relative_path(contents, config_parts.file.path.absolute().parent)


def _by_relative_path(contents: Mapping[Path, bytes], folder: Path) -> dict[str, bytes]:
    """Return the contents of the files within `folder`, by their relative paths."""
    by_relative_path = {
        os.path.relpath(str(path), folder): content for path, content in contents.items()
    }
    return {
        name: content for name, content in by_relative_path.items() if not name.startswith("../")
    }


def adopt_hash_key(stores: BackupParts, saved: SavedCluster, *, is_new: bool) -> str:
    """Adopt the backup's key for hashing session keys, without which its pins match no client.

    Args:
        saved: the backup's keys. Those for cookies are restored too, unless this is refused.
        is_new: whether the operator accepts that the cluster's present pins are lost.

    Returns:
        Why the key was not adopted, for example because sessions would be lost; empty on success.
    """
    mesh = stores.mesh
    if saved.hash_key is None or saved.hash_key == stores.hash_key():
        # An equal hash key does not mean that the cluster still has the backup's secrets, as the
        # hash key outlives the secret that it was made from. So the cookie keys are needed.
        if mesh.keys is not None:
            mesh.keys.restore_cookie_keys(saved.cookie_keys, saved.hash_key)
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
    # Voters are the members that count towards the majority, and `is_quorate` says that this node
    # reaches a majority.
    if not mesh.is_quorate or mesh.membership.voters - {mesh.name, *mesh.live_peers()}:
        return "this cluster has another hash key, and an absent member may have pins; start it"
    mesh.keys.restore_cookie_keys(saved.cookie_keys, saved.hash_key)
    mesh.keys.replace_hash_key(saved.hash_key)
    return ""


async def restore_pins(stores: BackupParts, pins: Iterable[SavedPin]) -> dict[str, int]:
    """Restore the pins of keys that have none yet, and return the number for each outcome.

    The outcomes are `copied` from the backup, `kept` because the key already has a record, and
    `expired`.
    """
    counts = dict.fromkeys(("copied", "kept", "expired"), 0)
    now = stores.mesh.clock.now()
    to_claim = []
    for pin in pins:
        ttl_s = min(pin.expires_at_ms / MS_PER_S - now, LIFETIME_S_MAX)
        max_age_s = min(pin.ends_at_ms / MS_PER_S - now, LIFETIME_S_MAX) if pin.ends_at_ms else None
        proposal = Proposal(pin.key, pin.pool, pin.backend, pin.by, ttl_s, max_age_s)
        # A pin that has just expired is restored, as a client may renew it in its grace period.
        if ttl_s <= -GRACE_S_MAX or (max_age_s is not None and max_age_s <= 0):
            counts["expired"] += 1
        elif stores.store.get(pin.key) is not None:
            counts["kept"] += 1
        elif pin.backend and not pin.epoch and ttl_s > 0:  # A live pin that has never moved.
            to_claim.append(proposal)
        else:
            # A tombstone, or a pin that has moved or just expired. A claim would lose its grace
            # period, and its epoch (the version by which it outranks old cookies).
            stores.mesh.table.create_unclaimed(proposal, epoch=min(pin.epoch, EPOCH_MAX))
            counts["copied" if ttl_s > 0 else "expired"] += 1

    pinned_count = await claim_pins(stores, to_claim)
    counts["copied"] += pinned_count
    counts["kept"] += len(to_claim) - pinned_count
    return counts


async def import_foreign_pins(
    stores: BackupParts, pool: Pool, pins: Iterable[ForeignPin]
) -> dict[str, int]:
    """Pin the keys of another proxy's table, and return the number of pins for each outcome.

    The table does not say in which part of a request a key was found. So the key gets a pin for
    each of the pool's sticky rules that fits it.
    """
    address_rules = [rule for rule in pool.rules if rule.kind.carrier is KeyCarrier.ADDRESS]
    text_rules = [rule for rule in pool.rules if rule.kind.is_text]
    now = stores.mesh.clock.now()
    proposals = []
    for key, backend, remaining_ms in pins:
        fitting_rules = address_rules if address_rules and parse_address(key) else text_rules
        if not fitting_rules:
            message = (
                f"the pool {pool.name} has no sticky rule for the keys of this table; add one for"
                " what HAProxy's `stick` line names, or choose another pool"
            )
            raise AdminError(409, "no_rule", message)
        # For each sticky rule, find the session that a client would have if it sent this key.
        for session in pool.chooser.sessions.find_by_text(key, now, may_be_target=False):
            if (rule := session.rule) in fitting_rules:
                ttl_s = min(remaining_ms / MS_PER_S, rule.ttl_s) if remaining_ms > 0 else rule.ttl_s
                if session.pin is not None and session.pin.backend == backend:
                    # The session is still in use at the other proxy, so postpone its expiry.
                    stores.mesh.table.touch(session.key, session.pin, ttl_s)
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
    pinned_count = await claim_pins(stores, proposals)
    return {"copied": pinned_count, "kept": len(proposals) - pinned_count}


async def claim_pins(stores: BackupParts, proposals: Sequence[Proposal]) -> int:
    """Claim the keys that have neither a pin nor a tombstone; return how many got their pin.

    Raises:
        AdminError: a cluster in strict mode has not agreed on a pin; others may have been made.
    """
    table = stores.mesh.table
    pinned_count = 0
    for start in range(0, len(proposals), CLAIMS_PER_BATCH):
        batch = proposals[start : start + CLAIMS_PER_BATCH]
        # Any live pin or tombstone supersedes the lowest epoch, 0.
        batch = [proposal for proposal in batch if not table.supersedes(proposal.key, 0)]
        pins = await await_callbacks([partial(table.claim_soon, proposal) for proposal in batch])
        for proposal, pin in zip(batch, pins, strict=True):
            if isinstance(pin, Exception):
                raise AdminError(503, "not_ready", str(pin))
            if pin.backend == proposal.backend:
                pinned_count += 1
    await _flush_pins(stores)
    return pinned_count


async def _flush_pins(stores: BackupParts) -> None:
    """Flush the pins to this node's disk, since nobody repeats a restore that reported success.

    A store that is known to be degraded, as on a full disk, causes no error here: the pins stay in
    memory, and the command learns that from the node's status.
    """
    fault = "it does not respond"  # This remains if the disk hangs.

    def flush() -> None:
        nonlocal fault
        try:
            stores.store.sync()
            fault = ""
        except StoreError as error:
            fault = str(error)

    stores.store.commit()
    stores.mesh.disk.submit("restored pins", flush)
    flushed_or_hung = trio.Event()
    stores.mesh.disk.call_when_done(flushed_or_hung.set)
    await flushed_or_hung.wait()
    if fault and stores.store.degraded is None:
        raise AdminError(503, "not_ready", f"the pins are not on this node's disk: {fault}")
