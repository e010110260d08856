"""Lists the metrics, the Kubernetes annotations and the Redis commands that the code has."""

from collections import defaultdict
from collections.abc import Iterable

from meshlb.kubernetes.translation import config_map
from meshlb.kubernetes.translation.annotations import TABLE, Treatment
from meshlb.monitoring.prometheus.metrics import FAMILIES
from meshlb.redis.commands import dispatch
from tests.manual.markdown import listed, table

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
