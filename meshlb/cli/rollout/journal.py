"""Keeps the progress of a rollout in the cluster, so that any machine can continue it.

The nodes store one record for each pool, which is also a lock against a second rollout. The command
that owns a record rewrites it every few seconds. Another command takes over only if it sees that
the owner's process has ended, or that the record has not changed for `LEASE_S`. So the clocks of
different machines are never compared.
"""

import os
import secrets
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from meshlb.cli.client import quote_path_segment
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.cli.rollout.cluster import POLL_S, RolloutCluster
from meshlb.cli.rollout.report import Narrator, RolloutStopError
from meshlb.monitoring.facts.rollout_record import LEASE_S, RENEW_S, unpack_progress

NAMES_BYTES_MAX: Final = 1_300
"""The most bytes of a packed record that has nothing but the names of all backends.

The limit leaves space for the record's other fields.
"""


def process_name(pid: int) -> str:
    """Return a globally unique name for a process; "" if it has ended.

    The name is `BOOT-PIDNS-UID PID START`. Its first word says where the pid is valid: the boot id,
    the pid namespace and the user. The start time tells a reused pid apart.
    """
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text()[:8]
        # These are the fields after the program's name, which may itself contain spaces.
        stat_fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        scope = f"{boot}-{os.stat('/proc/self/ns/pid').st_ino}-{os.getuid()}"
    except OSError:
        return ""
    state = stat_fields[0]
    if state == "Z":  # A zombie has ended.
        return ""
    start_time = stat_fields[19]
    return f"{scope} {pid} {start_time}"


def is_running(name: str) -> bool | None:
    """Return whether the process with this name runs; None if that cannot be seen from here."""
    if not name:
        return False
    if name.split()[:1] != process_name(os.getpid()).split()[:1]:
        return None  # Its boot id, pid namespace or user differs from this process's.
    pid = int(name.split()[1])
    return process_name(pid) == name


class Journal:
    """The record of one rollout; change `progress`, and then `save` it."""

    def __init__(self, cluster: RolloutCluster, pools: Sequence[str], narrator: Narrator) -> None:
        """Read the progress from the first pool's record; other pools' records are only locks.

        Raises:
            RolloutStopError: another rollout of one of the pools is running.
        """
        self._cluster = cluster
        self._narrator = narrator
        self._pool = pools[0]
        self._owner_id = secrets.token_hex(8)
        self._write_lock = threading.Lock()
        """Keeps the writes of `save` and of the renewing thread apart."""
        records = {pool: self._read_unowned_record(pool) for pool in sorted(pools)}
        self._revisions = {pool: record["revision"] for pool, record in records.items()}
        """A node lets a new owner write a record only if it still has this revision."""
        self._progress_by_pool = {pool: unpack_progress(record) for pool, record in records.items()}
        self._packed_by_pool: dict[str, str] = {}
        """The packed progress of each pool at the last `save`, which renewals write again."""
        self.progress = self._progress_by_pool[self._pool]

    def _read_unowned_record(self, pool: str) -> Any:
        """Return a pool's record, after making sure that no running command owns it."""
        record = self._cluster.send("GET", _path(pool))
        is_owner_running = is_running(unpack_progress(record).process)
        if is_owner_running is None:
            # The process cannot be seen from here, so watch for a renewal.
            self._narrator.record_event(
                f"checking whether an earlier rollout of pool {pool} still runs"
            )
            deadline = time.monotonic() + LEASE_S
            while not is_owner_running and time.monotonic() < deadline:
                time.sleep(POLL_S)
                is_owner_running = self._cluster.send("GET", _path(pool)) != record
        if is_owner_running:
            reason = f"another rollout of pool {pool} is running; wait for it, or interrupt it"
            raise RolloutStopError("stopped", reason)
        return record

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the pools' locks during the block, and renew them in a thread."""
        # The caller may have replaced `progress`.
        self._progress_by_pool[self._pool] = self.progress
        ended = threading.Event()

        def renew() -> None:
            while not ended.wait(RENEW_S):
                with suppress(NodeRefusedError):  # A persistent error shows at the next `save`.
                    self._write()

        try:
            self._set_lock_holder(process_name(os.getpid()) or self._owner_id)
            threading.Thread(target=renew, daemon=True).start()
            yield
        finally:
            ended.set()
            with suppress(NodeRefusedError):
                self._set_lock_holder("")

    def _set_lock_holder(self, process: str) -> None:
        """Save `process` as the holder of all locks; an empty name releases them."""
        for progress in self._progress_by_pool.values():
            progress.process = process
        self.save()

    def save(self) -> None:
        """Write the progress; this fails if another rollout has taken over the lock.

        So call it before each change to the cluster.
        """
        self._packed_by_pool = {
            pool: progress.pack() for pool, progress in self._progress_by_pool.items()
        }
        self._write()

    def _write(self) -> None:
        with self._write_lock:
            for pool, text in self._packed_by_pool.items():
                body = {
                    "owner": self._owner_id,
                    "progress": text,
                    "revision": self._revisions[pool],
                }
                self._cluster.send("PUT", _path(pool), body=body)


def _path(pool: str) -> str:
    return f"/v1/pools/{quote_path_segment(pool)}/rollout"
