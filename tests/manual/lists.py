"""Lists the metrics, the alerts, the Kubernetes annotations and the Redis commands."""

import re
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

import yaml

from meshlb.kubernetes.translation import config_map
from meshlb.kubernetes.translation.annotations import TABLE, Treatment
from meshlb.monitoring.prometheus.metrics import FAMILIES
from meshlb.redis.commands import dispatch
from tests.manual.markdown import listed, table

ALERT_RULES = Path(__file__).parents[2] / "docs" / "monitoring" / "alerts.yml"
ALERT_TEXTS = ("summary", "description")

REDIS_GROUPS = {
    "connection and server": ["clients"],
    "keys": ["keys", "sorting"],
    "strings": ["strings"],
    "hashes": ["hashes"],
    "lists": ["lists"],
    "sets and sorted sets": ["sets", "sorted_sets", "combining"],
    "streams": ["streams"],
    "transactions": ["transactions"],
    "scripts": ["scripting"],
    "publish and subscribe": ["pubsub"],
}
"""The modules that declare the commands of each group."""


def metrics() -> str:
    rows = ((f"`{it.name}`", it.kind, ", ".join(it.labels), it.help) for it in FAMILIES)
    return table(("name", "type", "labels", "meaning"), rows)


def alerts() -> str:
    rows = []
    for group in yaml.safe_load(ALERT_RULES.read_text("utf-8"))["groups"]:
        for rule in group["rules"]:
            severity = " or ".join(re.findall("page|ticket", rule["labels"]["severity"]))
            summary, advice = (_untemplated(rule["annotations"][key]) for key in ALERT_TEXTS)
            rows.append((f"`{rule['alert']}`", severity, rule.get("for", "–"), summary, advice))
    return table(("alert", "severity", "after", "message", "what to do"), rows)


def _untemplated(text: str) -> str:
    """Write Prometheus' `{{ $labels.pool }}` as POOL, and its `{{ $value }}` as N."""
    text = re.sub(r"\{\{ \$labels\.(\w+) \}\}", lambda match: match[1].upper(), text)
    text = re.sub(r"\{\{ \$value[^}]*\}\}", "N", text)
    assert "{{" not in text, f"this template has no plain form: {text}"
    return text


def redis_commands() -> str:
    groups = {
        group: sorted(name for module in modules for name in getattr(dispatch, module).COMMANDS)
        for group, modules in REDIS_GROUPS.items()
    }
    assert set().union(*groups.values()) == dispatch.COMMANDS.keys(), "complete REDIS_GROUPS"
    rows = ((group, ", ".join(names).replace("|", " ")) for group, names in groups.items())
    return table(("group", "commands"), rows)


def annotations() -> str:
    parts = []
    for treatment in Treatment:
        rules = [(name, rule) for name, rule in TABLE.items() if rule.treatment is treatment]
        meanings = (
            (name, (rule.needs and f"with `{rule.needs}`: ") + (rule.effect or rule.advice))
            for name, rule in rules
        )
        head = "reason" if treatment is Treatment.REJECTED else "effect"
        parts += [f"## {treatment.capitalize()}\n", table(("annotations", head), grouped(meanings))]
    keys = (
        *config_map.APPLIED_KEYS.items(),
        *((key, f"none; set {option}") for key, option in config_map.REPLACEMENT_OPTIONS.items()),
        *(
            (key, "all objects are rejected if it is on")
            for key in sorted(config_map.UNENFORCEABLE_KEYS)
        ),
    )
    return "\n".join((*parts, "## The ConfigMap\n", table(("keys", "effect"), grouped(keys))))


def grouped(meanings: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    """Return one row for all names that have the same meaning."""
    names = defaultdict(list)
    for name, meaning in meanings:
        names[meaning].append(name)
    return [(listed(each), meaning) for meaning, each in names.items()]
