"""Keeps the progress of a rollout in the cluster, so that any machine can continue it.

Each pool's record is also a lock against a second rollout. Its owner rewrites it every few seconds.
Another command takes over only if the owner's process has ended, or the record has not changed for
`LEASE_S`, so no clocks are compared.
"""

import os
import secrets
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from meshlb.cli.client import in_path
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.cli.rollout.cluster import POLL_S, RolloutCluster
from meshlb.cli.rollout.report import Narrator, RolloutStopError
from meshlb.monitoring.facts.rollout_record import LEASE_S, RENEW_S, progress_in

NAMES_BYTES_MAX: Final = 1_300
"""The limit on a packed record with all backends' names, which leaves room for its other fields."""


def process_name(pid: int) -> str:
    """Return a globally unique name, `BOOT-PIDNS-UID PID START`; "" if the process has ended."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text()[:8]
        status = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        space = f"{boot}-{os.stat('/proc/self/ns/pid').st_ino}-{os.getuid()}"
    except OSError:
        return ""
    return "" if status[0] == "Z" else f"{space} {pid} {status[19]}"


def is_running(name: str) -> bool | None:
    """Return whether the process with this name runs; None if that cannot be seen from here."""
    if not name:
        return False
    if name.split()[:1] != process_name(os.getpid()).split()[:1]:
        return None
    return process_name(int(name.split()[1])) == name


class Journal:
    """The record of one rollout; change `progress`, and then `save` it."""

    def __init__(self, cluster: RolloutCluster, pools: Sequence[str], narrator: Narrator) -> None:
        """Read the progress from the first pool's record; other pools' records are only locks.

        Raises:
            RolloutStopError: another rollout of one of them is running.
        """
        self._cluster = cluster
        self._narrator = narrator
        self._pool = pools[0]
        self._owner = secrets.token_hex(8)
        self._lock = threading.Lock()
        records = {pool: self._abandoned(pool) for pool in sorted(pools)}
        self._revisions = {pool: record["revision"] for pool, record in records.items()}
        self._all = {pool: progress_in(record) for pool, record in records.items()}
        self._saved: dict[str, str] = {}
        self.progress = self._all[self._pool]

    def _abandoned(self, pool: str) -> Any:
        record = self._cluster.send("GET", _path(pool))
        runs = is_running(progress_in(record).process)
        if runs is None:
            self._narrator.say(f"checking whether an earlier rollout of pool {pool} still runs")
            deadline = time.monotonic() + LEASE_S
            while not runs and time.monotonic() < deadline:
                time.sleep(POLL_S)
                runs = self._cluster.send("GET", _path(pool)) != record
        if runs:
            reason = f"another rollout of pool {pool} is running; wait for it, or interrupt it"
            raise RolloutStopError("stopped", reason)
        return record

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the pools' locks during the block, and renew them in a thread."""
        self._all[self._pool] = self.progress
        ended = threading.Event()

        def renew() -> None:
            while not ended.wait(RENEW_S):
                with suppress(NodeRefusedError):  # The next `save` meets the same error.
                    self._write()

        try:
            self._sign(process_name(os.getpid()) or self._owner)
            threading.Thread(target=renew, daemon=True).start()
            yield
        finally:
            ended.set()
            with suppress(NodeRefusedError):
                self._sign("")

    def _sign(self, process: str) -> None:
        for progress in self._all.values():
            progress.process = process
        self.save()

    def save(self) -> None:
        """Write the progress. Call it before each change: it fails if the lock has been lost."""
        self._saved = {pool: progress.pack() for pool, progress in self._all.items()}
        self._write()

    def _write(self) -> None:
        with self._lock:
            for pool, text in self._saved.items():
                body = {"owner": self._owner, "progress": text, "revision": self._revisions[pool]}
                self._cluster.send("PUT", _path(pool), body=body)


def _path(pool: str) -> str:
    return f"/v1/pools/{in_path(pool)}/rollout"
