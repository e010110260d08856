"""The record in which a rollout or a drill notes what it has changed in a pool.

Commands write it. Nodes read it only to report the overrides that an ended command has not undone.
"""

import json
import zlib
from base64 import b85decode, b85encode
from dataclasses import asdict, field
from typing import Any, Final, NamedTuple

from meshlb.records import dataclass

RENEW_S: Final = 3.0
LEASE_S: Final = 20.0
"""How often the owner rewrites its record, and after how long without that it counts as dead."""

DRILL: Final = "drill-"
"""The prefix of `owner` in a drill's record; it also marks the drill's overrides in `held`."""


class RolloutRecord(NamedTuple):
    """Which command runs the rollout of a pool, and how far it has come."""

    owner: str = ""
    progress: str = ""


@dataclass(slots=True, kw_only=True)
class RolloutProgress:
    """How far a rollout has come."""

    plan: str = ""
    """A checksum of the rollout's options, to recognise a repetition; empty once it has ended."""
    process: str = ""
    """The `process_name` of the running `meshlb rollout` or `meshlb drill`."""
    script: str = ""
    """The `process_name` of the running `--deploy` or `--rollback` command."""
    done: list[str] = field(default_factory=list)
    current: str = ""
    """The backend for which the deploy or rollback command has been started."""
    is_installed: bool = False
    """Whether that command has succeeded."""
    held: dict[str, list[str]] = field(default_factory=dict)
    """Its overrides by backend: `["draining"]` while one is being set, then `[timestamp]`."""
    failure: list[str] = field(default_factory=list)
    """The outcome and the reason, while a release is rolled back."""
    weights: dict[str, int] = field(default_factory=dict)
    """The initial weights of the other pools in the canary's split."""

    def pack(self) -> str:
        """Return the text for a record."""
        return b85encode(zlib.compress(json.dumps(asdict(self)).encode())).decode()


def progress_in(record: Any) -> RolloutProgress:
    """Return the progress in a record, as the admin API has it."""
    try:
        progress = RolloutProgress(**json.loads(zlib.decompress(b85decode(record["progress"]))))
        progress.held = {name: [*map(str, orders)] for name, orders in progress.held.items()}
    except (ValueError, TypeError, AttributeError, RecursionError, zlib.error):
        # The record is empty, or another release or another API client wrote it.
        return RolloutProgress(process=record["owner"])
    return progress
