"""Sets a damaged store aside before a node starts, once its peers can replace the contents.

A node has two LMDB stores: one for pins, and one for the values on which the voters agree, such as
Redis data. A damaged store is renamed, and the node starts with an empty one.

This check runs unless the option `on_unusable_store` is set. No port is bound yet, so to clients
and peers the node is simply down while it waits. Errors other than damage are left for the normal
start to report.

Spec: protocol/storage.md, "Damaged files".
"""

import errno
import os
import shutil
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import structlog
import trio

from meshlb.cluster.mesh import wall_ms
from meshlb.cluster.options import ClusterOptions
from meshlb.cluster.peer_copies import PeerSurvey, why_incomplete
from meshlb.cluster.secrets import ClusterKeys
from meshlb.errors import DamagedStoreError, StoreError, UnusableStoreError
from meshlb.files.existence import file_exists
from meshlb.model import NodeName
from meshlb.node.supervision import sd_notify
from meshlb.store import LmdbPins, Owner
from meshlb.store.directory import set_store_aside, stores_set_aside
from meshlb.store.environment import lock_directory
from meshlb.store.files import keyring_file, members_file
from meshlb.store.integrity import (
    DATA_FILE,
    PINS,
    check_owner,
    damaged_store_error,
    forcing_full_check,
)
from meshlb.store.journal import JOURNAL_FILES
from meshlb.store.values.behind_mark import AHEAD_FILE
from meshlb.store.values.lmdb_values import CONTENTS, VALUES_FOLDER, LmdbValues
from meshlb.store.values.value_key import KEY_FILE
from meshlb.wire.seal import Keyring, cluster_label

WAIT_S_MAX: Final = 600.0
"""How long a node waits for peers, which is longer than servers take to boot. Then it exits, so
that `systemctl start` returns; its supervisor starts it again."""

MORE_PEERS_WAIT_S: Final = 20.0
"""How long a node that has lost only its pins waits for more peers after the first has answered.

The other peers may be waiting too, and any further pins that they have are merged later.
"""

ASK_EVERY_S: Final = 2.0

CHECK_S_MAX: Final = 3_600.0
"""How long the supervisor is asked to wait for the check of a large store on a slow disk."""

NOTIFY_GAP_S_MAX: Final = 30.0
"""The longest interval between messages to the supervisor while a node waits."""

log = structlog.get_logger()


async def replace_damaged_stores(
    me: NodeName, cluster: ClusterOptions, data_dir: Path, on_wait: Callable[[], None]
) -> bool:
    """Check both stores, and set aside those that are damaged.

    Args:
        on_wait: called before the node begins to wait for its peers.

    Returns:
        False if SIGTERM or SIGINT has ended the wait, so that the node should not start.

    Raises:
        StoreError: a store is damaged, and has to stay; or it belongs to another cluster.
    """
    owner = Owner(cluster.name, me)
    label = cluster_label(cluster.name)
    folders = {PINS: data_dir, CONTENTS: data_dir / VALUES_FOLDER}  # By name: "pins" and "values".
    damages: dict[str, DamagedStoreError] = {}

    def keyring() -> Keyring:
        file = keyring_file(data_dir, label)
        return ClusterKeys(
            me, cluster.secrets, file=file, wall_ms=wall_ms, theft=cluster.theft
        ).keyring

    for store_name, folder in folders.items():
        try:
            if file_exists(folder / DATA_FILE) and (folder / DATA_FILE).stat().st_size:
                os.close(lock_directory(folder))  # Raises if another process is using the store.
                # `forcing_full_check` makes the store read every page when it is opened.
                with _start_timeout_extended(), forcing_full_check(folder):
                    if store_name == PINS:
                        LmdbPins(folder, owner=owner, is_durable=True).close()
                    else:
                        LmdbValues(folder, keyring(), owner=owner, is_durable=True).verify()
        except DamagedStoreError as damage:
            damages[store_name] = damage
        except UnusableStoreError:
            raise
        except OSError, StoreError:
            if not (reason := _find_unreadable_file(folder)):
                return True  # This is not damage, so the normal start will deal with it.
            check_owner(folder, owner, contents=store_name)
            damages[store_name] = damaged_store_error(folder, reason, contents=store_name)
    if not damages:
        return True

    # Refuse to start if the peers cannot replace what would be lost.
    known_addresses = [member.address for member in members_file(data_dir, label).peek() or ()]
    survey = PeerSurvey(me, cluster, keyring(), known_addresses)
    first_damage = next(iter(damages.values()))
    if survey.is_alone:
        raise first_damage
    # The file `AHEAD_FILE` marks values with writes that no majority has adopted yet.
    if CONTENTS in damages and file_exists(folders[CONTENTS] / AHEAD_FILE):
        raise DamagedStoreError(
            f"{damages[CONTENTS]}. But they lack the writes that this node has confirmed without a"
            " majority, so deleted sessions may return"
        )
    _check_free_space(data_dir, first_damage)

    on_wait()
    if not await _wait_for_peers(me, survey, first_damage, has_values=CONTENTS not in damages):
        return False

    for store_name, error in damages.items():
        companion_files = JOURNAL_FILES if store_name == PINS else (*JOURNAL_FILES, KEY_FILE)
        set_store_aside(folders[store_name], error, *companion_files, contents=store_name)
    return True


@contextmanager
def _start_timeout_extended() -> Iterator[None]:
    """Ask the supervisor (systemd) to extend the start timeout if the block takes long."""

    def extend() -> None:
        sd_notify.notify_waiting("checking the stores", extend_s=CHECK_S_MAX)

    # The check blocks the event loop, so a thread has to send the request.
    timer = threading.Timer(NOTIFY_GAP_S_MAX / 2, extend)
    with suppress(RuntimeError):  # No thread can be started right now.
        timer.start()
    try:
        yield
    finally:
        if timer.finished.is_set():  # `extend` has run.
            sd_notify.notify_wait_ended()
        timer.cancel()


def _find_unreadable_file(folder: Path) -> str:
    """Return the name and the error of a store's file that the disk cannot read; else ""."""
    for name in (DATA_FILE, *JOURNAL_FILES, KEY_FILE):
        try:
            with (folder / name).open("rb") as file:
                while file.read(1024 * 1024):
                    pass
        except OSError as error:
            # File systems report a bad checksum as EBADMSG, and other corruption as EUCLEAN.
            if error.errno in (errno.EIO, errno.EBADMSG, errno.EUCLEAN):
                return f"{name}: {error.strerror}"
    return ""


def _check_free_space(data_dir: Path, damage: DamagedStoreError) -> None:
    """Raise `DamagedStoreError` if the stores set aside earlier take more space than is free.

    This keeps a disk that damages one store after another from filling up with them.
    """
    with suppress(OSError):
        set_aside_bytes = sum(path.stat().st_blocks * 512 for path in stores_set_aside(data_dir))
        if set_aside_bytes > shutil.disk_usage(data_dir).free:
            raise DamagedStoreError(
                f"{damage}. Earlier damaged stores take more room than is free: check the disk,"
                f" and delete the files *.unusable below {data_dir}"
            )


async def _wait_for_peers(
    me: NodeName, survey: PeerSurvey, damage: DamagedStoreError, *, has_values: bool
) -> bool:
    """Wait until the peers have all that this node has lost; return False on a stop signal.

    Args:
        has_values: whether the store of values is intact, so that only pins are lost.

    Raises:
        DamagedStoreError: the peers may still lack something after `WAIT_S_MAX`.
    """
    started_at = trio.current_time()
    no_answer_at = started_at  # The last time at which no peer answered.
    logged_reason = ""
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        while True:
            peer_copies = await survey.ask()
            now = trio.current_time()
            if not peer_copies:
                no_answer_at = now
            # With `needs_votes`, every majority of the voters must include a peer with a complete
            # copy. Without it, one such peer is enough.
            needs_votes = not has_values or now < no_answer_at + MORE_PEERS_WAIT_S
            if not (reason := why_incomplete(me, peer_copies, needs_votes=needs_votes)):
                sd_notify.notify_wait_ended()
                return True
            if now > started_at + WAIT_S_MAX:
                raise DamagedStoreError(f"{damage}. But some may be lost, because {reason}")
            if reason != logged_reason:
                logged_reason = reason
                log.error(
                    "a store is damaged: waiting until the other nodes can replace it",
                    reason=reason,
                    damage=str(damage),
                )
            sd_notify.notify_waiting(
                f"a store is damaged, and {reason}", extend_s=3 * NOTIFY_GAP_S_MAX
            )
            # Sleep until the next round, unless a signal arrives.
            with trio.move_on_after(ASK_EVERY_S):
                await anext(signals)
                return False
