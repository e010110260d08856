"""Reads and writes a cluster's data for `backup` and `restore`, through one node's admin API.

The data are values (the keys of Redis clients), pins and overrides (such as drains and weights that
commands have set). Values and pins travel in pages.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.wire import backup
from meshlb.wire.backup import SavedCluster, SavedPin, SavedValue, ValueWrite
from meshlb.wire.codec import encode
from meshlb.wire.topics import PayloadCodec

TIMEOUT_S: Final = 120.0

RETRIES_MAX: Final = 30
"""The most retries of a request, a second apart: enough for an upgrade or a restart."""

SIZE_POLL_S: Final = 0.1
SIZE_POLLS_MAX: Final = 20
"""How often a node without a vote is asked for the size of the values before 0 is believed."""


class ClusterStore:
    """A cluster as one side of a copy: implements `ValueStore`, and carries pins and overrides too.

    Attributes:
        status: the node's response to `/v1/status`, from when this object was created.
    """

    name = "meshlb"

    def __init__(self, client: AdminClient, *, force: bool, is_new: bool = False) -> None:
        """Fetch the node's status.

        Args:
            client: the client of the node's admin API.
            force: go on even if the node is in the minority of a partition.
            is_new: `restore --init` has just started this cluster, so any pins that it already has
                may be lost in favour of the backup's.
        """
        self._is_new_cluster = is_new
        self._client = client
        self._force_param = "true" if force else "false"
        self.status = client.get("/v1/status")
        self._clock_offset_ms: float | None = None
        """The cluster's clock minus this machine's monotonic clock; None until first needed."""

    def now_ms(self) -> int:
        """Return the time on the cluster's clock, so that this machine's does not matter."""
        if self._clock_offset_ms is None:
            # Read no keys: even an empty page carries the time.
            page = self._fetch_record(
                "/v1/backup/values", backup.KEYS_CODEC.pack(()), backup.VALUES_CODEC
            )
            self._clock_offset_ms = page.now_ms - time.monotonic() * 1_000
        return round(time.monotonic() * 1_000 + self._clock_offset_ms)

    def begin_backup(self) -> SavedCluster:
        """Return the key that hashes session keys, and the overrides.

        All nodes log that a backup is being made.
        """
        return self._fetch_record("/v1/backup", b"", backup.CLUSTER_CODEC)

    def files_not_in_force(self, digests: Mapping[str, bytes]) -> list[str]:
        """Return the names of the files that differ from the content that the node is using.

        `digests` has the digest of each file's content, by the file's name.
        """
        body = backup.FILE_DIGESTS_CODEC.pack(tuple(digests.items()))
        answer = self._post_with_retries(self._client.send, "/v1/backup/files", body)
        return list(answer["not_in_force"])

    def files_before_edits(self, proofs: Mapping[str, bytes]) -> bytes:
        """Return the content that the node is using of these files, packed by `pack_files`.

        `proofs` has a digest of each file on the disk, which proves that the caller may read it.
        """
        body = backup.FILE_DIGESTS_CODEC.pack(tuple(proofs.items()))
        return self._post_with_retries(self._client.send_for_bytes, "/v1/backup/contents", body)

    def begin_restore(self, saved: SavedCluster) -> Any:
        """Send the hash key and the overrides of a backup, and return the node's JSON response.

        All nodes log that a restore has begun.
        """
        send = partial(self._client.send, new=str(self._is_new_cluster).lower())
        return self._post_with_retries(send, "/v1/restore", backup.CLUSTER_CODEC.pack(saved))

    def begin_empty_restore(self) -> str:
        """Begin a restore without a hash key or overrides, so that the nodes log it.

        Return the cluster's fingerprint, which identifies the cluster.
        """
        return str(self.begin_restore(SavedCluster(None, encode(())))["fingerprint"])

    def pins(self) -> Iterator[tuple[SavedPin, ...]]:
        """Yield all pins in pages."""
        last_key = b""
        while page := self._fetch_record("/v1/backup/pins", last_key, backup.PINS_CODEC):
            yield page
            last_key = page[-1].key

    def values(self) -> Iterator[Sequence[SavedValue]]:
        """Yield all values in pages."""
        last_key = b""
        while page := self._fetch_record("/v1/backup/range", last_key, backup.VALUES_CODEC).values:
            yield page
            last_key = page[-1].key

    def restore_pins(self, page: bytes) -> dict[str, int]:
        """Send a packed page of pins from a backup, and return the count for each outcome."""
        return dict(self._post_with_retries(self._client.send, "/v1/restore/pins", page))

    def import_foreign_pins(self, page: backup.ForeignPins) -> dict[str, int]:
        """Send a page of another proxy's stick table, and return the count for each outcome."""
        body = backup.FOREIGN_PINS_CODEC.pack(page)
        return dict(self._post_with_retries(self._client.send, "/v1/restore/table", body))

    def count(self) -> int:
        """Return how many keys the node reported at the start."""
        return int((self.status.get("values") or {}).get("keys", 0))

    def free_bytes(self) -> int:
        """Return how much is left of `redis.max_total`."""
        values = self.status.get("values") or {}
        if values and self.status["node"] not in values.get("voters", ()):
            # A node without a vote reports the size 0, until a command makes it ask a voter.
            for _ in range(SIZE_POLLS_MAX):
                next(self.read([b"\0any key"]))
                time.sleep(SIZE_POLL_S)
                values = self._client.get("/v1/status")["values"]
                if values["size_bytes"]:
                    break
        return max(0, int(values.get("room_bytes", 0) - values.get("size_bytes", 0)))

    def scan(self) -> Iterator[Sequence[bytes]]:
        """Yield all keys in pages."""
        start = b""
        while page := self._fetch_record("/v1/backup/keys", start, backup.KEYS_CODEC):
            yield page
            start = page[-1] + b"\0"  # The smallest possible key after the last one.

    def read(self, keys: Sequence[bytes]) -> Iterator[Sequence[SavedValue]]:
        """Yield the values of `keys` in pages; the node may return only the first few at a time."""
        while keys:
            page = self._fetch_record(
                "/v1/backup/values", backup.KEYS_CODEC.pack(tuple(keys)), backup.VALUES_CODEC
            )
            yield page.values
            keys = keys[len(page.values) :]

    def write(self, writes: Sequence[ValueWrite]) -> Sequence[str]:
        """Carry out `writes`, and return the outcome or error message of each.

        Each is a compare-and-swap, which is skipped unless its key has the expected content.
        """
        body = backup.WRITES_CODEC.pack(tuple(writes))
        return list(
            self._post_with_retries(self._client.send, "/v1/restore/values", body)["outcomes"]
        )

    def _fetch_record[T](self, path: str, body: bytes, codec: PayloadCodec[T]) -> T:
        """POST `body` to `path`, and decode the binary response with `codec`."""
        try:
            return codec.unpack(self._post_with_retries(self._client.send_for_bytes, path, body))
        except ValueError:
            raise NodeRefusedError(f"{self._client.address}: not a meshlb admin API") from None

    def _post_with_retries[T](self, send: Callable[..., T], path: str, body: bytes) -> T:
        """POST `body` with the client's method `send`, and retry while the node is not ready."""
        retries = 0
        while True:
            try:
                return send("POST", path, body=body, timeout_s=TIMEOUT_S, force=self._force_param)
            except NodeRefusedError as error:
                # A cluster that has just been started may not have its majority yet.
                is_still_forming = self._is_new_cluster and error.code == "minority"
                # An error has no code if no proper response has arrived, as after a time-out.
                is_temporary = is_still_forming or error.code in ("", "not_ready")
                if not is_temporary or retries == RETRIES_MAX:
                    raise
                self._client.warn(f"{error.message}; trying again")
            retries += 1
            time.sleep(1)
