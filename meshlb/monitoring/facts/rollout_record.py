"""Defines the record in which a rollout or a drill notes what it has changed in a pool.

`meshlb rollout` deploys a release to one backend after another, and `meshlb drill` tests a failure.
Both set overrides, such as a drain, and write this record through the admin API. Nodes read it only
to report the overrides that an ended command has not undone.
"""

import json
import zlib
from base64 import b85decode, b85encode
from dataclasses import asdict, field
from typing import Any, Final, NamedTuple

from meshlb.records import dataclass

RENEW_S: Final = 3.0
"""How often the running command rewrites its record."""

LEASE_S: Final = 20.0
"""A command that has not rewritten its record for this long counts as dead."""

DRILL: Final = "drill-"
"""The prefix of `owner` in a drill's record; it also marks its entries in `held` below."""


class RolloutRecord(NamedTuple):
    """Which command runs the rollout of a pool, and how far it has come."""

    owner: str = ""
    progress: str = ""
    """The result of `RolloutProgress.pack`."""


@dataclass(slots=True, kw_only=True)
class RolloutProgress:
    """How far a rollout has come."""

    plan: str = ""
    """A checksum of the rollout's options, to recognise a repetition; empty once it has ended."""
    process: str = ""
    """The running `meshlb rollout` or `meshlb drill`, by a globally unique name of its process."""
    script: str = ""
    """The running `--deploy` or `--rollback` command, by a globally unique name of its process."""
    done: list[str] = field(default_factory=list)
    """The backends that have the new release, or the finished steps of a canary."""
    current: str = ""
    """The backend for which the deploy or rollback command has been started."""
    is_installed: bool = False
    """Whether that command has succeeded."""
    held: dict[str, list[str]] = field(default_factory=dict)
    """The overrides that the command has set, by backend.

    An entry is `["draining"]` while the override is being set, and then `[timestamp]`.
    """
    failure: list[str] = field(default_factory=list)
    """The outcome and the reason, while a release is rolled back; a canary may add a flag."""
    weights: dict[str, int] = field(default_factory=dict)
    """The initial weights of the other pools with which the canary's pool shares new sessions."""

    def pack(self) -> str:
        """Return the progress as compressed text, for `RolloutRecord.progress`."""
        return b85encode(zlib.compress(json.dumps(asdict(self)).encode())).decode()


def unpack_progress(record: Any) -> RolloutProgress:
    """Return the progress in `record`, which is a `RolloutRecord` as a JSON object."""
    try:
        progress = RolloutProgress(**json.loads(zlib.decompress(b85decode(record["progress"]))))
        progress.held = {
            backend: [*map(str, overrides)] for backend, overrides in progress.held.items()
        }
    except ValueError, TypeError, AttributeError, RecursionError, zlib.error:
        # The record is empty, or another release or another API client wrote it.
        return RolloutProgress(process=record["owner"])
    return progress
