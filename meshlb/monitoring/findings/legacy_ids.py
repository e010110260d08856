"""Matches the mutes, alerts and events that releases up to 0.4.1 have stored with their findings.

A finding is a reported problem, and mutes and alerts refer to it by its id. Those releases compute
that id, here called the legacy id, by hashing the finding's text. An existing mute or a posted
alert may carry a legacy id, so this module rebuilds the texts of those releases. No other code may
decide by a finding's text.
"""

import json
from collections.abc import Mapping, Sequence

from meshlb.core.monitoring.webhook_outbox import Notice
from meshlb.monitoring.findings.dead_backends import is_single_backend_down
from meshlb.monitoring.findings.finding import ERROR, Finding, id_of
from meshlb.text.name_lists import shortened_list

_NO_ANSWER_PREFIX = "No node answers at "
"""The start of the finding about an address in `cluster.join` that does not answer."""

_LEGACY_TEXTS = {"One more failure loses the majority": "One more failure stops writes"}
"""The legacy text of each finding that has been reworded since, by its present text."""


def legacy_ids(findings: Sequence[Finding]) -> dict[str, str]:
    """Map each finding's id to the id that releases up to 0.4.1 would give it now.

    Those releases have one finding for all dead backends of a pool, or all silent `join` addresses.
    """
    texts = _legacy_texts(findings)
    return {finding.id: id_of(finding.kind, texts[finding.id]) for finding in findings}


def without_legacy_posted(
    findings: Sequence[Finding], open_alerts: Mapping[str, Notice]
) -> list[Finding]:
    """Drop the findings already posted under a legacy id.

    `open_alerts` has the messages that announced the start of a finding, by that finding's id.
    """
    legacy_by_id = legacy_ids(findings)

    def is_posted(finding: Finding) -> bool:
        alert = open_alerts.get(legacy_by_id[finding.id])
        # A warning that has become an error is posted again.
        return alert is not None and (alert.is_error or finding.severity != ERROR)

    return [finding for finding in findings if finding.id in open_alerts or not is_posted(finding)]


def open_legacy_ids(findings: Sequence[Finding], open_alerts: Mapping[str, Notice]) -> set[str]:
    """Return the legacy ids whose alerts must stay open, because the problem persists."""
    ids = set(legacy_ids(findings).values())
    affected_pools = {
        finding.about["pool"] for finding in findings if is_single_backend_down(finding)
    }
    # The text of a legacy alert lists the dead backends of a pool, so its id no longer matches once
    # that list changes. Such an alert stays open while any backend of its pool is down.
    for alert in open_alerts.values() if affected_pools else ():
        posted = json.loads(alert.finding)
        is_list = posted["kind"] == "backends_down" and posted["text"].startswith("Backends ")
        if is_list and posted["about"].get("pool") in affected_pools:
            ids.add(alert.id)
    return ids


def _legacy_texts(findings: Sequence[Finding]) -> dict[str, str]:
    """Return the text that releases up to 0.4.1 would give each finding, by its present id."""
    silent_addresses = list[str]()
    down_by_pool = dict[str, list[str]]()
    for finding in findings:
        if is_single_backend_down(finding):
            down_by_pool.setdefault(finding.about["pool"], []).append(finding.about["backend"])
        elif _is_single_silent_address(finding):
            silent_addresses.append(finding.text.removeprefix(_NO_ANSWER_PREFIX))

    def text_of(finding: Finding) -> str:
        if is_single_backend_down(finding):
            return _backends_down_text(finding.about["pool"], down_by_pool[finding.about["pool"]])
        if _is_single_silent_address(finding):
            return _NO_ANSWER_PREFIX + ", ".join(silent_addresses)
        return _LEGACY_TEXTS.get(finding.text, finding.text)

    return {finding.id: text_of(finding) for finding in findings}


def _is_single_silent_address(finding: Finding) -> bool:
    """Return whether `finding` says that no node answers at one single address of `join`."""
    return finding.text.startswith(_NO_ANSWER_PREFIX) and ", " not in finding.text


def _backends_down_text(pool: str, names: Sequence[str]) -> str:
    """Return the text of their finding about the dead backends of a pool."""
    if len(names) == 1:
        return f"Backend {names[0]} of pool {pool} is down"
    return f"Backends {shortened_list(names)} of pool {pool} are down"
