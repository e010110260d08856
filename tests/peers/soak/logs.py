"""Reads the logs of the nodes for tracebacks, events, and faults that nobody has planned."""

import json
import time
from datetime import datetime
from pathlib import Path
from typing import Any

from meshlb.redis.pubsub.receiver import Doubt
from tests.peers.harness.mesh import DUTIES_GIVEN_UP
from tests.peers.soak.judge import Cause, Harm, Incident, Judge

HEALING_S = 30.0
"""How long after a minority its pins and values may still differ from those of the others."""

LEASE_S = 6.0
"""How long a node may have been cut off before it says so."""

LINE_SHOWN_CHARACTERS = 2_000

STALLED_CLIENTS_CUT = "upgrade: disconnected stalled Redis clients"


class LogReader:
    """Follows the log of one node."""

    def __init__(self, node: str, path: Path, judge: Judge) -> None:
        self._node, self._path, self._judge = node, path, judge
        self._offset = 0
        self._minority: Cause | None = None
        self._sickness: Cause | None = None

    def read(self) -> None:
        with self._path.open("rb") as file:
            file.seek(self._offset)
            lines = file.read().split(b"\n")[:-1]
        for line in lines:
            self._offset += len(line) + 1
            self._take(line.decode(errors="replace"))

    def _take(self, line: str) -> None:
        at = self._judge.now()
        try:
            fields = json.loads(line)
            at -= time.time() - datetime.fromisoformat(fields.pop("timestamp")).timestamp()
        except ValueError, KeyError, AttributeError:
            fields = {"event": line, "level": "error"}
        event, level = fields.pop("event"), fields.pop("level")
        text = f"{event} {json.dumps(fields)[-LINE_SHOWN_CHARACTERS:] if fields else ''}"
        if "Traceback" in line or event.startswith(("internal error", "Fatal Python error")):
            self._judge.undecided.append(Incident(Harm.DEFECT, at, at, self._node, text))
        elif event.startswith("worker exited"):
            self._judge.undecided.append(Incident(Harm.WORKER_ENDED, at, at, self._node, text))
        elif level != "info":
            self._judge.events.append((at, f"{self._node} logs: {text[:200]}"))
        if event == STALLED_CLIENTS_CUT:
            self._allow_redis_cuts(at, "an upgrade cut stalled Redis clients")
        is_reset = fields.get("reason") == Doubt.RESET.value
        if is_reset and self._judge.was_killed(fields["member"], at):
            self._allow_redis_cuts(at, "a killed node reset a quiet link")
        self._follow_membership(at, event, fields)
        self._follow_sickness(at, event, fields)

    def _allow_redis_cuts(self, at: float, title: str) -> None:
        """Excuse the streams that the node says it has just cut."""

        def allows(incident: Incident) -> bool:
            return (incident.node, incident.protocol, incident.harm) == cut

        cut = self._node, "Redis", Harm.CUT
        self._judge.causes.append(Cause(title, allows, at - 1, at))

    def _follow_sickness(self, at: float, event: str, fields: dict[str, Any]) -> None:
        """Note while the node closes idle Redis connections, as it does if its disk is busy."""

        def allows(incident: Incident) -> bool:
            is_here = (incident.node, incident.protocol) == (self._node, "Redis")
            return is_here and incident.harm in (Harm.FAILED, Harm.CUT)

        is_about_redis = fields.get("member") == self._node and "redis" in fields.get("duties", "")
        if self._sickness and (is_about_redis or event == "node started"):
            self._sickness.until, self._sickness = at, None
        if is_about_redis and event == DUTIES_GIVEN_UP:
            self._sickness = Cause("a sick node sent its Redis clients away", allows, at)
            self._judge.causes.append(self._sickness)

    def _follow_membership(self, at: float, event: str, fields: dict[str, Any]) -> None:
        """Note when a node that serves users has lost the others, as on a starved machine."""
        if event == "this node is in the majority" and self._minority:
            self._minority.until, self._minority = at + HEALING_S, None
        elif event == "this node is in a minority" and not self._minority:
            self._minority = self._partition(self._node, at, "was in a minority")
        elif event == "member changed" and fields["state"] == "dead":
            cause = self._partition(fields["member"], at, "was declared dead")
            if cause:
                cause.until = at + HEALING_S

    def _partition(self, node: str, at: float, what: str) -> Cause | None:
        if self._judge.was_absent(node, at):
            return None
        self._judge.announce(f"{node} {what} while it ran; moves and old values are allowed")
        harms = (Harm.MOVED, Harm.REFUSED, Harm.WRONG_VALUE)
        cause = Cause(f"a running node {what}", lambda it: it.harm in harms, at - LEASE_S)
        self._judge.causes.append(cause)
        return cause
