"""Sets damaged pins or values aside before a member starts, once its peers can replace them.

It runs unless the option `on_unusable_store` is set. No port is bound yet, so to clients and peers
the node is simply down while it waits. All faults other than damage are left to the start itself.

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
from meshlb.model import NodeName
from meshlb.node.supervision import sd_notify
from meshlb.store import LmdbPins, Owner
from meshlb.store.directory import set_store_aside, stores_set_aside
from meshlb.store.environment import lock_directory
from meshlb.store.files import keyring_file, members_file
from meshlb.store.integrity import DATA, PINS, check_owner, damaged, distrusted
from meshlb.store.journal import JOURNALS
from meshlb.store.values.behind_mark import AHEAD
from meshlb.store.values.lmdb_values import CONTENTS, DIRECTORY, LmdbValues
from meshlb.store.values.value_key import KEY_FILE
from meshlb.wire.seal import Keyring, cluster_label

WAIT_S_MAX: Final = 600.0
"""How long a node waits for peers, which is longer than servers take to boot. Then it exits, so
that `systemctl start` returns; its supervisor starts it again."""

ALL_PEERS_S: Final = 20.0
"""How long a node that has lost only its pins waits for more peers after the first has answered.
The others may be waiting too, and any further pins that they have are merged later."""

ASK_EVERY_S: Final = 2.0

CHECK_S_MAX: Final = 3_600.0
"""How long the supervisor is asked to wait for the check of a large store on a slow disk."""

SILENCE_S_MAX: Final = 30.0
"""The longest interval between messages to the supervisor while a node waits."""

log = structlog.get_logger()


async def replace_damaged_stores(
    me: NodeName, cluster: ClusterOptions, data_dir: Path, on_wait: Callable[[], None]
) -> bool:
    """Check both stores, and set aside those that are damaged; return False if told to stop.

    Raises:
        StoreError: a store is damaged, and has to stay; or it belongs to another cluster.
    """
    owner = Owner(cluster.name, me)
    label = cluster_label(cluster.name)
    folders = {PINS: data_dir, CONTENTS: data_dir / DIRECTORY}
    damages: dict[str, DamagedStoreError] = {}

    def keyring() -> Keyring:
        file = keyring_file(data_dir, label)
        return ClusterKeys(
            me, cluster.secrets, file=file, wall_ms=wall_ms, theft=cluster.theft
        ).keyring

    for contents, folder in folders.items():
        try:
            if (folder / DATA).exists() and (folder / DATA).stat().st_size:
                os.close(lock_directory(folder))
                with _extended_start(), distrusted(folder):
                    if contents == PINS:
                        LmdbPins(folder, owner=owner, is_durable=True).close()
                    else:
                        LmdbValues(folder, keyring(), owner=owner, is_durable=True).verify()
        except DamagedStoreError as damage:
            damages[contents] = damage
        except UnusableStoreError:
            raise
        except (OSError, StoreError):
            if not (reason := _bad_block(folder)):
                return True
            check_owner(folder, owner, contents=contents)
            damages[contents] = damaged(folder, reason, contents=contents)
    if not damages:
        return True
    known = [member.address for member in members_file(data_dir, label).peek() or ()]
    survey = PeerSurvey(me, cluster, keyring(), known)
    first = next(iter(damages.values()))
    if survey.is_alone:
        raise first
    if CONTENTS in damages and (folders[CONTENTS] / AHEAD).exists():
        raise DamagedStoreError(
            f"{damages[CONTENTS]}. But they lack the writes that this node has confirmed without a"
            " majority, so deleted sessions may return"
        )
    _check_room(data_dir, first)
    on_wait()
    if not await _wait_for_peers(me, survey, first, has_values=CONTENTS not in damages):
        return False
    for contents, error in damages.items():
        others = JOURNALS if contents == PINS else (*JOURNALS, KEY_FILE)
        set_store_aside(folders[contents], error, *others, contents=contents)
    return True


@contextmanager
def _extended_start() -> Iterator[None]:
    """Ask the supervisor for more time if a check takes long."""

    def extend() -> None:
        sd_notify.tell_waiting("checking the stores", again_s=CHECK_S_MAX)

    timer = threading.Timer(SILENCE_S_MAX / 2, extend)
    with suppress(RuntimeError):  # No thread can be started right now.
        timer.start()
    try:
        yield
    finally:
        if timer.finished.is_set():
            sd_notify.tell_waited()
        timer.cancel()


def _bad_block(folder: Path) -> str:
    """Return which file of a store the disk cannot read; empty if there is none."""
    for name in (DATA, *JOURNALS, KEY_FILE):
        try:
            with (folder / name).open("rb") as file:
                while file.read(1024 * 1024):
                    pass
        except OSError as error:
            if error.errno in (errno.EIO, errno.EBADMSG, errno.EUCLEAN):
                return f"{name}: {error.strerror}"
    return ""


def _check_room(data_dir: Path, damage: DamagedStoreError) -> None:
    """Keep a disk that damages one store after another from filling up with them."""
    with suppress(OSError):
        kept_bytes = sum(path.stat().st_blocks * 512 for path in stores_set_aside(data_dir))
        if kept_bytes > shutil.disk_usage(data_dir).free:
            raise DamagedStoreError(
                f"{damage}. Earlier damaged stores take more room than is free: check the disk,"
                f" and delete the files *.unusable below {data_dir}"
            )


async def _wait_for_peers(
    me: NodeName, survey: PeerSurvey, damage: DamagedStoreError, *, has_values: bool
) -> bool:
    began_at = lonely_at = trio.current_time()
    logged = ""
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        while True:
            copies, now = await survey.ask(), trio.current_time()
            lonely_at = lonely_at if copies else now
            needs_votes = not has_values or now < lonely_at + ALL_PEERS_S
            if not (reason := why_incomplete(me, copies, needs_votes=needs_votes)):
                sd_notify.tell_waited()
                return True
            if now > began_at + WAIT_S_MAX:
                raise DamagedStoreError(f"{damage}. But some may be lost, because {reason}")
            if reason != logged:
                logged = reason
                log.error(
                    "a store is damaged: waiting until the other nodes can replace it",
                    reason=reason,
                    damage=str(damage),
                )
            sd_notify.tell_waiting(f"a store is damaged, and {reason}", again_s=3 * SILENCE_S_MAX)
            with trio.move_on_after(ASK_EVERY_S):
                await anext(signals)
                return False
