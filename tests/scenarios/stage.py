"""Member a of the scenarios of claims: it is told a step, and what follows is read off."""

from collections.abc import Iterable
from typing import Any

from meshlb.core.pins.events import (
    AppendToLog,
    Effect,
    PeerLost,
    PinMessage,
    Send,
    SuspectsChanged,
    TablesCompared,
)
from meshlb.model import BackendName, BootId, KeySource, NodeName, PoolName
from meshlb.wire.messages import (
    Claim,
    ClaimAnswer,
    Delta,
    PinRecord,
    PullChunk,
    Rank,
    Replicate,
    ReplicateAnswer,
    Verdict,
    ViewMarker,
)
from tests.fakes import claims
from tests.fakes.pins import NOW, TTL_S, a_proposal
from tests.scenarios.forms import Fields, key_of, record

ME = NodeName("a")
PEERS = (NodeName("b"), NodeName("c"), NodeName("d"))
NOW_MS = round(NOW * 1_000)


class Member(claims.Stage):
    """The machine, the time, and what the last step has led to."""

    def __init__(self, scenario: Fields, keys: dict[str, str]) -> None:
        owners = scenario.get("owners", ["a", "b", "c"])
        super().__init__(
            name=ME,
            peers=PEERS,
            owners=map(NodeName, owners),
            has_markers=False,
            is_strict=scenario.get("strict", False),
        )
        self.key = key_of(keys[scenario["key"]])
        self.effects: list[Effect] = []
        self._view_id = claims.VIEW_ID
        silent = (ME, *scenario.get("without_marker", ()))
        self._hear_markers(name for name in owners if name not in silent)
        if "knows" in scenario:
            pins = tuple(record(fields, self.key) for fields in scenario["knows"])
            self.hear(NodeName("d"), PullChunk(1, pins, last=True))

    def do(self, step: Fields) -> None:
        """Do what a step says."""
        self.effects = self._done(step)

    def _done(self, step: Fields) -> list[Effect]:
        if "says" in step:
            return self.hear(NodeName(step["from"]), self._message(dict(step["says"])))
        if "markers" in step:
            return self._hear_markers(step["markers"])
        if "claim" in step:
            return self.start(a_proposal(self.key, **step["claim"]))
        if "view" in step:
            self._view_id += 1
            return self.enter(
                map(NodeName, step["view"]),
                view_id=self._view_id,
                is_quorate=step.get("quorate", True),
                has_markers=False,
            )
        if "stream" in step:
            return self.connect(NodeName(step["stream"]))
        if "strange" in step:
            return self.connect(NodeName(step["strange"]), has_diverged=True)
        if "met" in step:
            return self.tell(TablesCompared(NodeName(step["met"])))
        if "leaves" in step:
            return self.machine.leave(self.now)
        if "suspects" in step:
            return self.tell(SuspectsChanged(frozenset(map(NodeName, step["suspects"]))))
        if "broken" in step:
            return self.tell(PeerLost(NodeName(step["broken"])))
        return self.wait(step["wait_ms"] / 1_000)

    def _hear_markers(self, peers: Iterable[str]) -> list[Effect]:
        marker = ViewMarker(self._view_id)
        return [effect for peer in peers for effect in self.hear(NodeName(peer), marker)]

    def _record(self, fields: Fields) -> PinRecord:
        fields = dict(fields)
        key = key_of(fields.pop("key")) if "key" in fields else self.key
        if "stamp_ahead_ms" in fields:
            fields["stamp_ms"] = NOW_MS + fields.pop("stamp_ahead_ms")
        return record(fields, key)

    def _message(self, said: Fields) -> PinMessage:
        pin = self._record(said["pin"]) if "pin" in said else None
        request = said.get("request", 1)
        match said["message"]:
            case "Claim":
                return self._claim(request, said)
            case "ClaimAnswer":
                return ClaimAnswer(request, Verdict[said["verdict"]], pin)
            case "ReplicateAnswer":
                return ReplicateAnswer(request, Verdict[said["verdict"]], pin)
            case "ViewMarker":
                return ViewMarker(said["view_id"])
        assert pin is not None
        if said["message"] == "Delta":
            return Delta(BootId(7), 0, 1, (pin,))
        return Replicate(request, self._view_id, pin)

    def _claim(self, request: int, said: Fields) -> Claim:
        return Claim(
            request,
            self.key,
            PoolName("app"),
            BackendName(said["backend"]),
            KeySource.HEADER,
            said.get("ttl_ms", round(TTL_S * 1_000)),
            0,
            BackendName(said.get("moved_from", "")),
            said.get("moved_from_epoch", 0),
            said.get("hedged", False),
        )

    # What has happened -------------------------------------------------------------------

    def seen(self, what: str) -> Any:
        """One of the outcomes that a scenario may name."""
        match what:
            case "sends":
                return [(each.peer, each.message) for each in self._sent() if not _is_marker(each)]
            case "tells":
                return [each.pin for each in self.effects if isinstance(each, AppendToLog)]
            case "serves":
                return claims.the_done(self.effects).pin.backend
            case "routed":
                pin = self.machine.replica.look_up(self.key, self.now)
                return pin.backend if pin is not None else ""
            case "order":
                return [_order(each) for each in self.effects if _is_in_order(each)]
        raise AssertionError(f"no scenario can ask for {what}")

    def _sent(self) -> list[Send]:
        return [effect for effect in self.effects if isinstance(effect, Send)]


def _is_marker(effect: Send) -> bool:
    return isinstance(effect.message, ViewMarker)


def _is_in_order(effect: Effect) -> bool:
    return isinstance(effect, AppendToLog) or (isinstance(effect, Send) and _is_marker(effect))


def _order(effect: Effect) -> str:
    if isinstance(effect, AppendToLog):
        return f"log {effect.pin.backend}"
    assert isinstance(effect, Send)
    return f"marker {effect.peer}"


def agrees(value: Any, expected: Fields) -> bool:
    """Whether a message or a pin is what the scenario says, where it says something."""
    return all(_agrees(value, name, wanted) for name, wanted in expected.items())


def _agrees(value: Any, name: str, wanted: Any) -> bool:
    if name == "message":
        return type(value).__name__ == wanted
    if name == "stamp_ahead_ms":
        return bool(value.stamp_ms == NOW_MS + wanted)
    found = getattr(value, name)
    if isinstance(wanted, dict):
        return found is not None and agrees(found, wanted)
    if isinstance(found, Rank | Verdict):
        return found.name == wanted
    return bool(found == wanted)
