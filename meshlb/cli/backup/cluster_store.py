"""A cluster as the source or the target of a copy, through the admin API of one node."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.wire import backup
from meshlb.wire.backup import SavedCluster, SavedPin, SavedValue, ValueWrite
from meshlb.wire.codec import encode
from meshlb.wire.topics import PayloadCodec

TIMEOUT_S: Final = 120.0

RETRIES_MAX: Final = 30
"""How often a page is tried again, a second apart: enough for an upgrade or a restart."""

T = TypeVar("T")


class ClusterStore:
    """Implements `ValueStore`, and also carries pins and overrides.

    Attributes:
        status: the status of the node at the start.
    """

    name = "meshlb"

    def __init__(self, client: AdminClient, *, force: bool, is_new: bool = False) -> None:
        """Fetch the node's status. With `force`, a node in a minority is accepted too.

        `is_new` marks a cluster just started by `--init`, whose first pins yield to the backup's.
        """
        self._is_new = is_new
        self._client = client
        self._force = "true" if force else "false"
        self.status = client.ask("/v1/status")
        self._ahead_ms: float | None = None

    def now_ms(self) -> int:
        """Return the time on the cluster's clock, so that this machine's does not matter."""
        if self._ahead_ms is None:
            page = self._fetch("/v1/backup/values", backup.KEYS.pack(()), backup.VALUES)
            self._ahead_ms = page.now_ms - time.monotonic() * 1_000
        return round(time.monotonic() * 1_000 + self._ahead_ms)

    def begin_backup(self) -> SavedCluster:
        """Return the hash key and the overrides; all nodes log the request."""
        return self._fetch("/v1/backup", b"", backup.CLUSTER)

    def files_not_in_force(self, digests: Mapping[str, bytes]) -> list[str]:
        """Return the names of the files whose content in force at the node has another digest."""
        body = backup.FILE_DIGESTS.pack(tuple(digests.items()))
        try:
            return list(self._post(self._client.send, "/v1/backup/files", body)["not_in_force"])
        except NodeRefusedError as error:
            if error.code != "not_found":  # Releases up to 0.5.1 cannot tell.
                raise
            return []

    def files_before_edits(self, proofs: Mapping[str, bytes]) -> bytes | None:
        """Return these files as they are in force, packed; None from releases up to 0.6.0."""
        body = backup.FILE_DIGESTS.pack(tuple(proofs.items()))
        try:
            return self._post(self._client.fetch, "/v1/backup/contents", body)
        except NodeRefusedError as error:
            if error.code != "not_found":
                raise
            return None

    def begin_restore(self, saved: SavedCluster) -> Any:
        """Send the hash key and the overrides; return the response; all nodes log the request."""
        send = partial(self._client.send, new=str(self._is_new).lower())
        return self._post(send, "/v1/restore", backup.CLUSTER.pack(saved))

    def log_restore(self) -> str:
        """Begin a restore that has neither a hash key nor overrides; return the fingerprint."""
        return str(self.begin_restore(SavedCluster(None, encode(())))["fingerprint"])

    def pins(self) -> Iterator[tuple[SavedPin, ...]]:
        """Yield all pins in pages."""
        after = b""
        while page := self._fetch("/v1/backup/pins", after, backup.PINS):
            yield page
            after = page[-1].key

    def values(self) -> Iterator[Sequence[SavedValue]]:
        """Yield all values in pages."""
        after = b""
        try:
            while page := self._fetch("/v1/backup/range", after, backup.VALUES).values:
                yield page
                after = page[-1].key
        except NodeRefusedError as error:
            if error.code != "not_found":  # Releases up to 0.5.1 read each key separately.
                raise
            for keys in self.scan():
                yield from self.read([key for key in keys if key > after])

    def restore_pins(self, page: bytes) -> dict[str, int]:
        """Send a page of pins, and return their number for each outcome."""
        return dict(self._post(self._client.send, "/v1/restore/pins", page))

    def load_pins(self, page: backup.ForeignPins) -> dict[str, int]:
        """Do as `restore_pins` for a page of another proxy's table."""
        body = backup.FOREIGN_PINS.pack(page)
        return dict(self._post(self._client.send, "/v1/restore/table", body))

    def count(self) -> int:
        """See `ValueStore`."""
        return int((self.status.get("values") or {}).get("keys", 0))

    def free_bytes(self) -> int:
        """Return how much was left of `redis.max_total` at the start."""
        values = self.status.get("values") or {}
        return max(0, int(values.get("room_bytes", 0) - values.get("size_bytes", 0)))

    def scan(self) -> Iterator[Sequence[bytes]]:
        """See `ValueStore`."""
        start = b""
        while page := self._fetch("/v1/backup/keys", start, backup.KEYS):
            yield page
            start = page[-1] + b"\0"

    def read(self, keys: Sequence[bytes]) -> Iterator[Sequence[SavedValue]]:
        """See `ValueStore`."""
        while keys:
            page = self._fetch("/v1/backup/values", backup.KEYS.pack(tuple(keys)), backup.VALUES)
            yield page.values
            keys = keys[len(page.values) :]

    def write(self, writes: Sequence[ValueWrite]) -> Sequence[str]:
        """See `ValueStore`."""
        body = backup.WRITES.pack(tuple(writes))
        return list(self._post(self._client.send, "/v1/restore/values", body)["outcomes"])

    def _fetch(self, path: str, body: bytes, codec: PayloadCodec[T]) -> T:
        try:
            return codec.unpack(self._post(self._client.fetch, path, body))
        except ValueError:
            raise NodeRefusedError(f"{self._client.address}: not a meshlb admin API") from None

    def _post(self, send: Callable[..., T], path: str, body: bytes) -> T:
        retries = 0
        while True:
            try:
                return send("POST", path, body=body, timeout_s=TIMEOUT_S, force=self._force)
            except NodeRefusedError as error:
                is_founding = self._is_new and error.code == "minority"
                if not (is_founding or error.code in ("", "not_ready")) or retries == RETRIES_MAX:
                    raise
                self._client.warn(f"{error.message}; trying again")
            retries += 1
            time.sleep(1)
