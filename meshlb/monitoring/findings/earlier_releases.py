"""Keeps mutes and webhook messages working in a cluster with releases up to 0.4.1.

Those releases hash a finding's text to get its id (the *former id*). A mute or a posted alert may
carry that id, so this module rebuilds their texts. No other code may decide by a finding's text.
"""

import json
from collections.abc import Collection, Iterator, Mapping, Sequence

from meshlb.core.monitoring.webhook_outbox import Notice
from meshlb.monitoring.findings.dead_backends import is_of_one_backend
from meshlb.monitoring.findings.finding import ERROR, Fields, Finding, Wording, id_of
from meshlb.text.name_lists import some
from meshlb.views import BackendView

_UNMET = "No node answers at "

_FORMER_TEXTS = {"One more failure loses the majority": "One more failure stops writes"}


def of_sentences(status: Fields) -> Iterator[Finding]:
    """Yield the findings about pools and listeners in the status of a node up to 0.2.0."""
    for sentence in (*status.get("unserved", ()), *status.get("unserved_pools", {}).values()):
        if "no route matches their requests" not in sentence:  # Scanners cause that.
            text, _, detail = sentence.partition(": ")
            yield Finding(ERROR, "not_served", Wording(text, detail), subject=text)
    for pool, names in status.get("backends_down", {}).items():
        text = _backends_down(pool, names)
        yield Finding(ERROR, "backends_down", Wording(text), about={"pool": pool}, subject=text)


def former_ids(found: Sequence[Finding]) -> dict[str, str]:
    """Map each finding's id to the id that releases up to 0.4.1 would give it now.

    Those releases have one finding for all dead backends of a pool, or all silent `join` addresses.
    """
    texts = _former_texts(found)
    return {each.id: id_of(each.kind, texts[each.id]) for each in found}


def as_muted(found: Sequence[Finding], targets: Collection[str]) -> list[Finding]:
    """Return the findings to send; those muted by a former id get that id and its text.

    Otherwise a member up to 0.4.1 would not match them with the mute, and would post them.
    """
    if not targets:
        return list(found)
    texts = _former_texts(found)
    shaped = dict[str, Finding]()
    for each in found:
        former = id_of(each.kind, text := texts[each.id])
        if former != each.id and former in targets:
            about = {part: name for part, name in each.about.items() if part != "backend"}
            as_before = each.reworded(text, each.detail).with_incident(id=former)
            shaped.setdefault(former, as_before._replace(about=about))
        else:
            shaped[each.id] = each
    return list(shaped.values())


def unless_posted(found: Sequence[Finding], starts: Mapping[str, Notice]) -> list[Finding]:
    """Drop the findings already posted under a former id; `starts` are the open alerts by id."""
    former = former_ids(found)

    def is_posted(each: Finding) -> bool:
        start = starts.get(former[each.id])
        return start is not None and (start.is_error or each.severity != ERROR)

    return [each for each in found if each.id in starts or not is_posted(each)]


def still_open(found: Sequence[Finding], starts: Mapping[str, Notice]) -> set[str]:
    """Return the former ids whose alerts must stay open, because the problem persists."""
    ids = set(former_ids(found).values())
    pools = {each.about["pool"] for each in found if is_of_one_backend(each)}
    for start in starts.values() if pools else ():
        posted = json.loads(start.finding)
        is_joint = posted["kind"] == "backends_down" and posted["text"].startswith("Backends ")
        if is_joint and posted["about"].get("pool") in pools:
            ids.add(start.id)
    return ids


def _former_texts(found: Sequence[Finding]) -> dict[str, str]:
    unmet = list[str]()
    down = dict[str, list[str]]()
    for each in found:
        if is_of_one_backend(each):
            down.setdefault(each.about["pool"], []).append(each.about["backend"])
        elif _is_of_one_address(each):
            unmet.append(each.text.removeprefix(_UNMET))

    def text_of(each: Finding) -> str:
        if is_of_one_backend(each):
            return _backends_down(each.about["pool"], down[each.about["pool"]])
        if _is_of_one_address(each):
            return _UNMET + ", ".join(unmet)
        return _FORMER_TEXTS.get(each.text, each.text)

    return {each.id: text_of(each) for each in found}


def with_facts(backend: BackendView) -> BackendView:
    """Add `in_panic` and `is_idle_backup`, which releases up to 0.4.1 report only as text."""
    from meshlb.monitoring.decoded_views import decode  # Only commands need it.

    in_words = {
        "in_panic": "serves although its check fails: " in backend.reason,
        "is_idle_backup": "backup" in backend.reserve,
    }
    return decode(BackendView, {**in_words, **backend.json})


def _is_of_one_address(finding: Finding) -> bool:
    return finding.text.startswith(_UNMET) and ", " not in finding.text


def _backends_down(pool: str, names: Sequence[str]) -> str:
    if len(names) == 1:
        return f"Backend {names[0]} of pool {pool} is down"
    return f"Backends {some(names)} of pool {pool} are down"
