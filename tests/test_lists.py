"""A new action, rule, counter or option is in each list that it needs.

An omission from these lists would fail no other test, or only a test that starts nodes.
"""

import importlib
import pkgutil
import re
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from pathlib import Path

from meshlb import counters
from meshlb.config import paths
from meshlb.config.kept_files import _SNAPSHOT_OPTIONS, NODE_SECTIONS
from meshlb.config.schema import Settings, Table
from meshlb.core.pins.slots import ClaimCounters
from meshlb.model import StickyBy
from meshlb.proxy import actions
from meshlb.proxy.actions.action import Action
from meshlb.proxy.actions.choice import _ACTION_FACTORIES
from tests.peers.cli.drill_keys import KEYS
from tests.peers.twins.compiled import configurations

PACKAGE = Path(__file__).parents[1] / "meshlb"

NOT_KEPT = {
    "A node writes to these, or reads them for each request": ("access_log", "files"),
    "The settings hold the content of these": ("secrets_file",),
    "These are read for each ACME order": ("account_key_file", "ca_file", "key_file"),
}
"""The options that name a file which is not kept in memory, by the reason."""

NOT_IN_METRICS = {
    "Findings tell why lines of access logs are lost": (
        *("ProxyCounters.access_lines_over_limit", "ProxyCounters.failing_access_logs"),
    ),
    "Rollouts and findings read these": (
        *("ListenerCounters.brief_tunnels", "ListenerCounters.tunnel_use"),
        *("ListenerCounters.samples", "RequestCounters.discarded", "RequestCounters.redirects"),
        *("RedisCounters.denied", "RedisCounters.logins_refused"),
    ),
    "Drains and rebalancing read these": ("WorkerCounters.tunnels_at", "WorkerCounters.tunnels_of"),
    "Redis clients see these in `INFO`": ("RedisCounters.commands", "RedisCounters.started_at"),
    "`reached_limits.py` reports it": ("ProxyCounters.response_heads_refused",),
    "Only the simulator reads it": ("ClaimCounters.moved",),
}
"""The counters that `metrics.py` does not name, by the reason."""


def test_each_action_that_settings_can_ask_for_is_tried() -> None:
    makers = {
        kind.of
        for module in pkgutil.iter_modules(actions.__path__, f"{actions.__name__}.")
        for kind in vars(importlib.import_module(module.name)).values()
        if kind is not Action and isinstance(kind, type) and issubclass(kind, Action)
        if "of" in vars(kind)
    }
    missing = sorted(make.__qualname__ for make in makers - {*_ACTION_FACTORIES})
    assert not missing, f"add {missing} to `_ACTION_FACTORIES` in meshlb/proxy/actions/choice.py"


def test_each_monitoring_rule_is_applied() -> None:
    source = "".join(path.read_text() for path in sorted(PACKAGE.glob("monitoring/rules/*.py")))
    rules = re.findall(r"^def ([a-z]\w*)\([^)]*\) -> \w+\[Finding\]:", source, re.MULTILINE)
    assert "backend_findings" in rules
    monitoring = "".join(path.read_text() for path in PACKAGE.glob("monitoring/**/*.py"))
    uses = re.sub(r"^(def \w+|from .* import .*)", "", monitoring, flags=re.MULTILINE)
    unused = [rule for rule in rules if not re.search(rf"\b{rule}\b", uses)]
    assert not unused, f"add {unused} to `RULES` in meshlb/monitoring/rules/all_rules.py"


def test_each_counter_is_in_a_metric() -> None:
    metrics = (PACKAGE / "monitoring/prometheus/metrics.py").read_text()
    kinds = [kind for name, kind in vars(counters).items() if name.endswith("Counters")]
    unnamed = {
        f"{kind.__name__}.{field.name}"
        for kind in filter(is_dataclass, (*kinds, ClaimCounters))
        for field in fields(kind)
        if not re.search(rf"\b{field.name}\b", metrics)
    }
    missing = sorted(unnamed.difference(*NOT_IN_METRICS.values()))
    assert not missing, (
        f"add a row for {missing} to meshlb/monitoring/prometheus/metrics.py, or a reason to"
        " `NOT_IN_METRICS` in tests/test_lists.py"
    )


def file_options(table: type[Table], names: tuple[str, ...] = ()) -> Iterator[str]:
    """Yield the options that name a file, at any depth; with `names`, only within these fields."""
    for name in names or table.model_fields:
        field = table.model_fields[name]
        inner = paths.option(field)
        if isinstance(inner, type) and issubclass(inner, Table):
            yield from file_options(inner)
        elif re.search(r"\bPath\b", str(field.annotation)):
            yield name


def test_each_file_that_a_restarted_worker_reads_again_is_kept_in_memory() -> None:
    missing = sorted(
        {*file_options(Settings, NODE_SECTIONS)}.difference(_SNAPSHOT_OPTIONS, *NOT_KEPT.values())
    )
    assert not missing, (
        f"add {missing} to `TLS_FILE_OPTIONS` or `_SNAPSHOT_OPTIONS` in"
        " meshlb/config/kept_files.py, or with a reason to `NOT_KEPT` in tests/test_lists.py"
    )


def test_the_twins_have_values_for_each_option() -> None:
    assert configurations.options()  # It fails with its own advice.


def test_each_kind_of_sticky_rule_has_a_drill() -> None:
    missing = {by.value for by in StickyBy} - {by for by, _, _ in KEYS}
    assert not missing, f"add a rule with {missing} to `KEYS` in tests/peers/cli/drill_keys.py"
