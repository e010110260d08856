"""The house rules of CONTRIBUTING.md that no linter knows, each with its reason."""

import ast
import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, fields
from functools import cache
from pathlib import Path

import pytest

from meshlb.core.pins.slots import ClaimCounters
from meshlb.counters import MeshCounters

ROOT = Path(__file__).parents[1]
MODULES = sorted((ROOT / "meshlb").rglob("*.py"))
TESTS = sorted((ROOT / "tests").rglob("*.py"))
MIRRORING = [
    path
    for path in (each.relative_to(ROOT / "tests") for each in TESTS)
    if path.name.startswith("test_") and path.parts[0] != "peers"
]
"""The test files, except those of whole nodes. An import by scaffolding tests nothing."""

FUNCTION_LINES_MAX = 60

# Names that say nothing of what a module owns.
EMPTY_NAMES = {"common", "data", "helper", "helpers", "info", "manager", "misc", "util", "utils"}

# Unfinished work is an issue, not a word in the code. (Split, so that this file passes itself.)
UNFINISHED = re.compile(r"\b(?:TO" r"DO|FIX" r"ME|XX" r"X|HA" r"CK)\b|NotImplemented" r"Error")

UNNAMED_RELEASE = re.compile(
    r"\b(?:(?:earlier|older)[\s#*/]+(?:release|node|member|peer|meshlb)s?"
    r"|(?:old|previous|former|past)[\s#*/]+releases|releases[\s#*/]+without)\b",
    re.IGNORECASE,
)
# These tell users of a member whose release is not known.
UNNAMED_IN_MESSAGES = [
    ("meshlb/cli/inspect/health.py", "older release"),
    ("meshlb/errors.py", "older release"),
    ("meshlb/node/config/pushing.py", "earlier release"),
]

# What belongs to one machine: home folders, checkouts, package registries and mirrors.
MACHINE = re.compile(
    r"/wo" r"rk/|/ro" r"ot/|/ho" r"me/\w|/op" r"t/pypi|/op" r"t/wheels"
    r"|registry\.npm" r"js\.org|pypi\.org/sim" r"ple|files\.python" r"hosted\.org"
    r"|index-" r"url|--find-" r"links=?\s*\S*/"
)  # fmt: skip
MACHINE_ALLOWED = {
    "Makefile": "tells pip-compile to write none of them",
}

# `noqa: CODE - reason`, `type: ignore[code]  # reason`
IGNORE = re.compile(r"#\s*(?:noqa|type:\s*ignore)")
EXPLAINED = re.compile(
    r"#\s*(?:noqa: [A-Z]+\d+(?:, ?[A-Z]+\d+)*|type: ignore\[[\w, -]+\])\s+(?:-|#|—|–)\s*\S+"
)

# Modules that no test file of their own folder imports, and where they are tested instead.
UNMIRRORED = {
    "meshlb/views.py": "only declares the answers of the admin API",
    "meshlb/cluster/backends/mute_overrides.py": "tests/unit/admin/commands/test_muting.py",
    "meshlb/text/name_lists.py": "tests/unit/monitoring/rules/test_findings.py",
    "meshlb/cli/fips_mode.py": "tests/peers/tls/test_machine_policy.py",
    "meshlb/monitoring/facts/room_survey.py": "tests/peers/rooms/test_following_pins.py",
    "meshlb/core/affinity/room_gate.py": "tests/peers/rooms/test_planned_moves.py",
    "meshlb/proxy/data_plane/room_changes.py": "tests/peers/rooms/test_planned_moves.py",
    "meshlb/node/rooms.py": "tests/peers/rooms/test_following_pins.py",
    "meshlb/tunnel/room_census.py": "tests/peers/rooms/test_following_pins.py",
    "meshlb/tunnel/room_register.py": "tests/runtime/proxy/tunnels/test_room_register.py",
    "meshlb/cli/setup/theft.py": "tests/peers/cluster/test_cluster_secret_rotation.py",
    "meshlb/config/secrets_file.py": "tests/runtime/cluster/test_replacing_secrets.py",
    "meshlb/cluster/membership/retirements.py": "tests/peers/cluster/test_joining.py",
    "meshlb/config/environment_file.py": "tests/unit/cli/setup/test_joining.py",
    "meshlb/admin/commands/backup.py": "tests/peers/cli/test_backup.py",
    "meshlb/admin/routes/backup.py": "tests/peers/cli/test_backup.py",
    "meshlb/cli/backup/cluster_store.py": "tests/peers/cli/test_backup.py",
    "meshlb/cli/backup/redis_store.py": "tests/peers/cli/test_backup.py",
    "meshlb/redis/keys/saved_values.py": "tests/peers/cli/test_backup.py",
    "meshlb/admin/routes/upgrades.py": "tests/peers/upgrade/test_rolling_upgrade.py",
    "meshlb/node/upgrade/obstacles.py": "tests/peers/upgrade/test_rolling_upgrade.py",
    "meshlb/node/upgrade/on_request.py": "tests/peers/upgrade/test_rolling_upgrade.py",
    "meshlb/wire/upgrades.py": "tests/peers/upgrade/test_rolling_upgrade.py",
    "meshlb/node/config/push_effects.py": "tests/unit/node/config/test_pushing.py",
    "meshlb/cli/steer/credential_rotation.py": "tests/peers/config/test_token_and_ca_rotation.py",
    "meshlb/node/second_opinions.py": "tests/peers/sick/test_lost_backend_or_descriptors.py",
    "meshlb/node/session_balancing.py": "tests/peers/rooms/test_shared_key_choice.py",
    "meshlb/node/shared_keys.py": "tests/peers/rooms/test_shared_key_choice.py",
    "meshlb/node/sensors/parents.py": "tests/peers/sick/test_lost_backend_or_descriptors.py",
    "meshlb/config/schema/probes.py": "tests/runtime/proxy/upstream/test_expectations.py",
    "meshlb/upstream/health/conversation.py": "tests/runtime/proxy/upstream/test_expectations.py",
    "meshlb/upstream/health/expectations.py": "tests/runtime/proxy/upstream/test_expectations.py",
    "meshlb/proxy/data_plane/cutting_off.py": "tests/runtime/proxy/upstream/test_failover.py",
    "meshlb/upstream/failover.py": "tests/runtime/proxy/upstream/test_failover.py",
    "meshlb/upstream/health/panic.py": "tests/runtime/proxy/upstream/test_expectations.py",
    "meshlb/outcomes.py": "tests/runtime/proxy/logs/test_outcomes.py",
    "meshlb/tunnel/opening.py": "tests/runtime/proxy/logs/test_outcomes.py",
    "meshlb/proxy/context/request_recorder.py": "tests/runtime/proxy/logs/test_outcomes.py",
    "meshlb/proxy/context/head_parsers.py": "tests/runtime/proxy/listeners/test_overload.py",
    "meshlb/proxy/decision_cache/invalidation.py": "tests/runtime/proxy/routing/test_sites.py",
    "meshlb/monitoring/facts/client_outcomes.py": "tests/peers/outages/table.py",
    "meshlb/monitoring/rules/reloads.py": "tests/unit/monitoring/rules/test_findings.py",
    "meshlb/node/config/acquired_dates.py": "tests/peers/monitoring/test_early_warnings.py",
    "meshlb/proxy/exchange/event_stream_draining.py": (
        "tests/peers/monitoring/test_early_warnings.py"
    ),
    "meshlb/monitoring/rules/storage.py": "tests/unit/monitoring/rules/test_findings.py",
    "meshlb/admin/callers.py": "tests/peers/monitoring/test_notifications.py",
    "meshlb/cli/inspect/nagios.py": "tests/peers/monitoring/test_notifications.py",
    "meshlb/cli/steer/webhook.py": "tests/peers/monitoring/test_notifications.py",
    "meshlb/config/schema/webhook.py": "tests/peers/monitoring/test_notifications.py",
    "meshlb/monitoring/findings/finding_events.py": "tests/peers/monitoring/test_notifications.py",
    "meshlb/monitoring/messages/webhook.py": "tests/peers/monitoring/test_notifications.py",
    "meshlb/net/requests_trust.py": "tests/unit/test_webhook_and_history.py",
    "meshlb/monitoring/history_files.py": "tests/unit/test_webhook_and_history.py",
    "meshlb/cli/steer/muting.py": "tests/peers/monitoring/test_shared_verdict.py",
    "meshlb/monitoring/facts/member_parts.py": "tests/peers/monitoring/test_shared_verdict.py",
    "meshlb/net/tls/ssl_internals.py": "tests/peers/node/test_changed_library_internals.py",
    "meshlb/monitoring/rules/tracing.py": "tests/runtime/proxy/traces/test_tracers.py",
    "meshlb/monitoring/rules/fallbacks.py": "tests/peers/node/test_changed_library_internals.py",
    "meshlb/monitoring/rules/transparency.py": (
        "tests/runtime/proxy/listeners/test_udp_transparency.py"
    ),
    "meshlb/net/sockets/transparent.py": "tests/runtime/proxy/listeners/test_udp_transparency.py",
    "meshlb/_revision.py": "tests/unit/test_version.py",
    "meshlb/node/backend_usage.py": "tests/peers/cli/test_deploying.py",
    "meshlb/tunnel/backend_closing.py": "tests/runtime/proxy/tunnels/test_backend_closing.py",
    "meshlb/cli/steer/weights.py": "tests/peers/upstream/test_weights.py",
    "meshlb/admin/commands/rollouts.py": "tests/peers/cli/test_rollout.py",
    "meshlb/cli/rollout/canary.py": "tests/peers/cli/test_rollout.py",
    "meshlb/cli/rollout/command.py": "tests/peers/cli/test_rollout.py",
    "meshlb/cli/rollout/conduct.py": "tests/peers/cli/test_rollout.py",
    "meshlb/cli/rollout/scripts.py": "tests/peers/cli/test_rollout.py",
    "meshlb/admin/commands/rebalance.py": "tests/peers/cli/test_rebalance_websockets.py",
    "meshlb/node/rebalancing.py": "tests/peers/cli/test_rebalance_other_kinds.py",
    "meshlb/redis/clients/gate.py": "tests/peers/redis/test_gate.py",
    "meshlb/tunnel/surplus_closing.py": "tests/runtime/proxy/tunnels/test_surplus_closing.py",
    "meshlb/node/kubernetes.py": "tests/peers, with a real API server",
    "meshlb/net/connection_rate.py": "tests/unit/proxy/filters/test_rate_limit.py",
    "meshlb/upstream/health/closed_port.py": "tests/runtime/proxy/listeners/test_udp_flow.py",
    "meshlb/net/sockets/udp.py": "tests/runtime/proxy/listeners/test_udp.py",
    "meshlb/proxy/listeners/tcp.py": "tests/runtime/proxy/listeners/test_waiting_over_a_reload.py",
    "meshlb/proxy/exchange/backend_search.py": "tests/runtime/proxy/stickiness",
    "meshlb/proxy/exchange/connection_search.py": "tests/runtime/proxy/upstream/test_capacity.py",
    "meshlb/proxy/exchange/expect_continue.py": "tests/runtime/proxy/exchange/test_unasked_body.py",
    "meshlb/proxy/exchange/interface.py": "only declares a protocol",
    "meshlb/proxy/filters/retry.py": "tests/runtime/proxy/exchange/test_retry_on.py",
    "meshlb/proxy/filters/time_limit.py": "tests/runtime/proxy/exchange/test_time_limit.py",
    "meshlb/kubernetes/gateway/matches.py": "tests/runtime/kubernetes/test_rules.py",
    "meshlb/proxy/exchange/begun_in_c.py": "only declares what the fast path hands to Python",
    "meshlb/proxy/exchange/claims_in_c.py": "tests/runtime/proxy/fast_path/test_sessions_in_c.py",
    "meshlb/proxy/fast_path/session_questions.py": (
        "tests/runtime/proxy/fast_path/test_sessions_in_c.py"
    ),
    "meshlb/cluster/options.py": "tests/unit/config/test_loader.py, and tests/runtime/cluster",
    "meshlb/upstream/connections/connector.py": (
        "tests/runtime/proxy/upstream/test_backend_failures.py"
    ),
    "meshlb/upstream/pool.py": "tests/runtime/proxy/listeners/test_reload.py",
    "meshlb/upstream/upgrade.py": "tests/runtime/proxy/upstream/test_backend_handoff.py",
    "meshlb/workers/upgrade/pin_questions.py": "tests/unit/proxy/context",
    "meshlb/store/pins/bulk.py": "tests/peers: a joining node takes packed pins",
    "meshlb/__main__.py": "tests/peers runs nodes through it",
    **{
        f"meshlb/config/schema/{name}.py": "tests/unit/config/test_loader.py reads whole files"
        for name in ("auth", "kubernetes", "node", "redis", "table")
    },
    "meshlb/migration/nginx/http.py": "tests/test_late_imports.py",
    **{
        f"meshlb/foreign_config/{name}.py": "tests/unit/migration/test_published.py: whole files"
        for name in (
            "haproxy/sections",
            "routing/header_fields",
            "nginx/http",
            "nginx/redirects",
            "toml_text",
        )
    },
    **{
        f"meshlb/workers/{name}.py": "tests/runtime/workers: real processes"
        for name in ("__main__", "worker")
    },
    **{
        f"meshlb/{name}.py": "tests/peers: it only wires what is tested apart"
        for name in (
            "admin/commands/inviting",
            "admin/commands/overriding",
            "admin/commands/pins",
            "admin/parts",
            "monitoring/monitor",
            "monitoring/pool_views",
            "monitoring/prometheus/metrics",
            "monitoring/split_views",
            "monitoring/status",
            "monitoring/state",
            "node/config/parts",
            "lifecycle/monitoring_wiring",
            "lifecycle/process",
            "lifecycle/wiring",
        )
    },
    "meshlb/admin/refusals.py": "tests/unit/admin/test_api.py",
    **{
        f"meshlb/admin/routes/{name}.py": "tests/unit/admin and tests/peers, through the API"
        for name in (
            "backends",
            "findings",
            "keys",
            "listeners",
            "members",
            "own_node",
            "pools",
            "rebalance",
            "splits",
        )
    },
    **{
        f"meshlb/redis/{name}.py": "tests/runtime/redis: the same answers as those of redis-server"
        for name in (
            "commands/types/hashes",
            "commands/types/sets",
            "commands/types/sorted_sets",
            "commands/table",
            "keys/value_layer",
        )
    },
    **{
        f"meshlb/{name}.py": "tests/runtime/proxy: seen from both ends of real sockets"
        for name in (
            "proxy/context/listener_context",
            "proxy/http2/stream",
            "proxy/listeners/listener_set",
            "proxy/logins/login_settings",
            "proxy/actions/action",
            "proxy/actions/choice",
            "proxy/actions/files",
            "proxy/actions/split",
            "proxy/decision_cache/repeated_answers",
            "proxy/filters/client_certificate",
            "proxy/filters/filter",
            "proxy/filters/tracing",
            "proxy/route_parts/plan_draft",
            "proxy/route_parts/header_steps",
            "proxy/route_parts/own_answer",
            "proxy/route_parts/route_source",
            "net/stream",
            "tunnel/inherited_sockmaps",
            "tunnel/registry",
            "tunnel/tunnel",
            "upstream/backend_watch",
            "upstream/connections/http1",
            "upstream/health/http1_probe",
            "upstream/connections/http2",
            "upstream/health/http2_probe",
        )
    },
}


def module_name(path: Path) -> str:
    return str(path.relative_to(ROOT))


@dataclass(frozen=True)
class Source:
    """What the rules look at in a file. To parse all files takes seconds, and is done once."""

    has_docstring: bool
    silent_limits: list[str]
    """Those that have no docstring."""
    long_functions: dict[str, int]
    """The lines of those that need more than a screen."""
    imports: list[tuple[str, list[str]]]
    """Each imported module, and what is taken from it."""


@cache
def source(path: Path) -> Source:
    tree = ast.parse(path.read_text())
    long, imports = {}, []
    for node in statements(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines = (node.end_lineno or 0) - node.lineno + 1
            if lines > FUNCTION_LINES_MAX:
                long[node.name] = lines
        elif isinstance(node, ast.Import):
            imports += [(alias.name, []) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            imports.append((node.module or "", [alias.name for alias in node.names]))
    return Source(ast.get_docstring(tree) is not None, silent_limits(tree), long, imports)


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Those below `node`, without their expressions: these are most of a tree."""
    for name in ("body", "orelse", "handlers", "finalbody", "cases"):
        below = getattr(node, name, None)
        for each in below if isinstance(below, list) else ():
            yield each
            yield from statements(each)


def tracked_texts() -> Iterator[tuple[str, str]]:
    """Name and content of every text file that git tracks."""
    listed = subprocess.run(
        ["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    if listed.returncode != 0:
        pytest.skip("not a git checkout")
    for name in filter(None, listed.stdout.split("\0")):
        path = ROOT / name
        if path.is_file():
            try:
                yield name, path.read_text()
            except UnicodeDecodeError:
                continue  # a picture


def lines_that_match(pattern: re.Pattern[str]) -> list[str]:
    return [
        f"{name}:{number}: {line.strip()}"
        for name, text in tracked_texts()
        for number, line in enumerate(text.splitlines(), 1)
        if pattern.search(line)
    ]


def test_every_module_says_what_it_owns() -> None:
    assert [module_name(path) for path in MODULES if not source(path).has_docstring] == []


def assigned(node: ast.stmt) -> str:
    """The name that a statement gives a value to, if it gives one."""
    target = node.target if isinstance(node, ast.AnnAssign) else None
    if isinstance(node, ast.Assign):
        target = node.targets[0]
    return target.id if isinstance(target, ast.Name) else ""


def test_every_limit_says_what_it_bounds() -> None:
    """In the docstring behind it, which several may share that stand together."""
    found = {module_name(path): source(path).silent_limits for path in MODULES}
    assert {name: limits for name, limits in found.items() if limits} == {}


def silent_limits(tree: ast.Module) -> list[str]:
    silent: list[str] = []
    waiting: list[str] = []
    line = 0
    for node in tree.body:
        if assigned(node) and node.lineno == line + 1:
            waiting.append(assigned(node))
        elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            waiting = []
        else:
            silent += waiting
            waiting = [assigned(node)]
        line = node.end_lineno or 0
    return [name for name in silent + waiting if re.fullmatch(r"[A-Z][A-Z\d_]*_MAX", name)]


def test_every_function_fits_on_one_screen() -> None:
    files = [path for path in MODULES + TESTS if "node_modules" not in path.parts]
    too_long = {module_name(path): source(path).long_functions for path in files}
    assert {name: functions for name, functions in too_long.items() if functions} == {}


def test_no_module_has_an_empty_name() -> None:
    assert [module_name(path) for path in MODULES if path.stem in EMPTY_NAMES] == []


def test_dataclasses_are_those_that_take_little_to_import() -> None:
    """`meshlb.records` says why."""
    assert [
        module_name(path)
        for path in MODULES
        if path.name != "records.py"
        and re.search(r"^from dataclasses import .*\bdataclass\b", path.read_text(), re.MULTILINE)
    ] == []


def test_nothing_is_left_unfinished() -> None:
    assert lines_that_match(UNFINISHED) == []


def test_code_for_earlier_releases_names_the_last_one_that_needs_it() -> None:
    """Write "releases up to 0.3.1", so that the code can go when their support ends."""
    found = [
        (name, " ".join(vague.split()))
        for name, text in tracked_texts()
        if name.startswith("meshlb/")
        for vague in UNNAMED_RELEASE.findall(text)
    ]
    assert found == UNNAMED_IN_MESSAGES


def test_no_file_knows_the_machine_it_was_written_on() -> None:
    found = lines_that_match(MACHINE)
    assert [line for line in found if line.partition(":")[0] not in MACHINE_ALLOWED] == []


def test_every_ignore_has_a_code_and_a_reason() -> None:
    unexplained = [
        line
        for line in lines_that_match(IGNORE)
        if line.partition(":")[0].endswith((".py", ".toml")) and not EXPLAINED.search(line)
    ]
    assert [line for line in unexplained if not line.startswith("tests/test_tidy.py")] == []


def test_no_number_stands_in_c_and_in_python() -> None:
    """The native part asks Python for what both need, so that neither can drift."""
    constant = re.compile(r"^([A-Z][A-Z0-9_]*)(?:: \w+)? = ", re.MULTILINE)
    in_python = {name for path in MODULES for name in constant.findall(path.read_text())}
    for path in sorted((ROOT / "meshlb").rglob("*.[ch]")):
        numbers = re.findall(r"^#define (\w+) +[0-9.(]", path.read_text(), re.MULTILINE)
        assert not in_python.intersection(numbers), path


def test_core_draws_no_randomness_of_its_own() -> None:
    """The import contracts forbid clocks and sockets; `random` is there for annotations only."""
    pure = [path for path in MODULES if path.relative_to(ROOT).parts[1] in ("core", "wire")]
    calls = {module_name(path): re.findall(r"\brandom\.\w+\(.*", path.read_text()) for path in pure}
    assert {name: found for name, found in calls.items() if found} == {}


def imports_of(path: Path, modules: set[str]) -> set[str]:
    """Those of `modules` that a file names in an import, wherever in the file that stands."""
    found = set()
    for module, names in source(path).imports:
        found |= ({f"{module}.{name}" for name in names} & modules) or {module}
    return {name.removeprefix("meshlb.") for name in found & modules}


def test_nothing_imports_a_test_file() -> None:
    """A test can then be read, moved and deleted without opening other tests."""
    found = [
        f"{module_name(path)} imports from {module}"
        for path in TESTS
        for module, names in source(path).imports
        if any(part.startswith("test_") for part in (*module.split("."), *names))
    ]
    assert found == [], "move what is shared into a module of its own; see tests/README.md"


def test_each_test_with_real_processes_is_in_the_folder_of_a_subject() -> None:
    assert [path.name for path in ROOT.glob("tests/peers/test_*.py")] == []


def test_no_two_modules_import_each_other_in_a_circle() -> None:
    """Not for annotations either: who reads one of them has to read them all."""
    names = {
        path: ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        for path in MODULES
    }
    modules = set(names.values())
    below = {name.removeprefix("meshlb."): imports_of(p, modules) for p, name in names.items()}
    while leaves := {name for name, imported in below.items() if not imported & below.keys()}:
        below = {name: imported for name, imported in below.items() if name not in leaves}
    circles = {name: sorted(imported & below.keys()) for name, imported in below.items()}
    assert circles == {}, "in a circle, or above one"


@cache
def imported_by_tests_of(folder: str) -> set[str]:
    """Return what the tests for a folder of meshlb import: `from a import b` gives a and a.b.

    What benches, fakes and tests of other subjects import is not tested by that.
    """
    own = [it for it in MIRRORING if folder in it.parts[1:2] or it.parts[0] == "properties"]
    return {
        dotted
        for path in own
        for module, names in source(ROOT / "tests" / path).imports
        for dotted in (module, *(f"{module}.{name}" for name in names))
    }


def test_every_module_has_a_test_of_its_name_or_one_of_its_folder_that_uses_it() -> None:
    mirrors = {(path.parent.parts[1:], path.name) for path in MIRRORING}
    untested = []
    for path in MODULES:
        inside = path.relative_to(ROOT).with_suffix("")
        mirror = (inside.parent.parts[1:], f"test_{path.stem}.py")
        imported = imported_by_tests_of(path.relative_to(ROOT / "meshlb").parts[0])
        if path.name == "__init__.py" or mirror in mirrors or ".".join(inside.parts) in imported:
            continue
        untested.append(module_name(path))
    assert sorted(set(untested) - UNMIRRORED.keys()) == []
    assert sorted(UNMIRRORED.keys() - set(untested)) == [], "listed, though they have their test"


def test_every_counter_of_the_mesh_is_shown() -> None:
    """What nobody can read need not be counted."""
    shown = (ROOT / "meshlb" / "monitoring" / "prometheus" / "metrics.py").read_text()
    counted = {field.name for kind in (MeshCounters, ClaimCounters) for field in fields(kind)}
    told_otherwise = {"moved"}  # of replicas, for the simulator; people are told by `heals`
    assert {name for name in counted if not re.search(rf"\b{name}\b", shown)} <= told_otherwise
