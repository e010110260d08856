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
"""How often the owner writes its record, and after how long a silence it is taken to be gone."""

DRILL: Final = "drill-"
"""Begins the owner of a record that a drill has written, and marks its overrides in `held`."""


class RolloutRecord(NamedTuple):
    """Which command runs the rollout of a pool, and how far it has come."""

    owner: str = ""
    progress: str = ""


@dataclass(slots=True, kw_only=True)
class RolloutProgress:
    """How far a rollout has come."""

    plan: str = ""
    """A digest of what it was asked to do; empty once it has ended."""
    process: str = ""
    """The `process_name` of its command, while that runs."""
    script: str = ""
    """The `process_name` of the user's command, while that runs."""
    done: list[str] = field(default_factory=list)
    current: str = ""
    """The backend at which the user's command has been started."""
    is_installed: bool = False
    """Whether that command has succeeded."""
    held: dict[str, list[str]] = field(default_factory=dict)
    """The overrides that it has set, by backend: first `["draining"]`, later the time stamp."""
    failure: list[str] = field(default_factory=list)
    """The outcome and the reason, while a release is rolled back."""
    weights: dict[str, int] = field(default_factory=dict)
    """The weights of the pools next to a canary, at the start."""

    def pack(self) -> str:
        """Return the text for a record."""
        return b85encode(zlib.compress(json.dumps(asdict(self)).encode())).decode()


def progress_in(record: Any) -> RolloutProgress:
    """Return the progress in a record, as the admin API has it."""
    try:
        progress = RolloutProgress(**json.loads(zlib.decompress(b85decode(record["progress"]))))
        progress.held = {name: [*map(str, orders)] for name, orders in progress.held.items()}
    except (ValueError, TypeError, AttributeError, RecursionError, zlib.error):
        # There is none, or another release or another client of the API wrote it.
        return RolloutProgress(process=record["owner"])
    return progress
