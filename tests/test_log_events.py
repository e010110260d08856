"""The text of a log event is part of the interface, because people alert on it.

`log_events.txt` lists all of them. This test finds the events in the source, without running it.
"""

import ast
from collections.abc import Iterator
from functools import cache
from itertools import product
from pathlib import Path

from meshlb.nameserver.server import LOGGED_OUTCOMES
from meshlb.store.integrity import PINS
from meshlb.store.values.lmdb_values import CONTENTS, GIVEN_UP_KEPT_S

ROOT = Path(__file__).parents[1]
LIST = ROOT / "tests" / "log_events.txt"

LEVELS = {"debug", "info", "warning", "error", "exception", "critical"}

EVENT_ARGUMENTS = {"report_bug": 1, "fail_closed": 2}
"""The functions that log an event for their caller, and the position of that optional argument."""

IN_F_STRINGS = {
    "contents": [PINS, CONTENTS],
    "GIVEN_UP_KEPT_S / 86400": [f"{GIVEN_UP_KEPT_S / 86_400:.0f}"],
}
"""The values of the expressions that released events have in their texts."""


def is_log_method(node: ast.expr, values: dict[str, list[ast.expr]]) -> bool:
    """Return whether `node` is `log.info` or the like, or a variable that holds one."""
    match node:
        case ast.Attribute(ast.Name("log" | "_log") | ast.Attribute(attr="log" | "_log"), level):
            return level in LEVELS
        case ast.IfExp(body=method):
            return is_log_method(method, values)
        case ast.Name(name):
            return any(is_log_method(value, {}) for value in values.get(name, ()))
    return False


def texts_of(node: ast.expr, values: dict[str, list[ast.expr]]) -> list[str]:
    """Return the texts that `node` can have."""
    match node:
        case ast.Constant(str(text)):
            return [text]
        case ast.JoinedStr(parts):
            return ["".join(each) for each in product(*(texts_of(part, values) for part in parts))]
        case ast.FormattedValue(value) if ast.unparse(value) in IN_F_STRINGS:
            return IN_F_STRINGS[ast.unparse(value)]
        case ast.IfExp(_, one, other):
            return texts_of(one, values) + texts_of(other, values)
        case ast.Name(name) if name in values:
            return [text for value in values[name] for text in texts_of(value, {})]
    raise AssertionError(
        f"expected the constant text of a log event, found `{ast.unparse(node)}`; write the text in"
        " the function that logs it, and put what varies into fields"
    )


def events_of(
    function: ast.FunctionDef | ast.AsyncFunctionDef, module: ast.Module
) -> Iterator[str]:
    """Yield the first argument of each log call, and the one after a log method that is passed."""
    nodes = list(ast.walk(function))
    constants = (each for each in module.body if isinstance(each, ast.AnnAssign))
    values = {each.target.id: [each.value] for each in constants}
    for node in nodes:
        if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name):
            values.setdefault(node.targets[0].id, []).append(node.value)
    for node in nodes:
        if isinstance(node, ast.Call):
            for event in node.args[EVENT_ARGUMENTS.get(ast.unparse(node.func), len(node.args)) :]:
                yield from texts_of(event, values)
            for method, event in zip([node.func, *node.args], node.args, strict=False):
                if is_log_method(method, values):
                    yield from texts_of(event, values)


@cache
def events_in_source() -> set[str]:
    events = {event for _, event in LOGGED_OUTCOMES.values()}
    for path in (ROOT / "meshlb").rglob("*.py"):
        source = path.read_text()
        logs = any(name in source for name in ("get_logger", *EVENT_ARGUMENTS))
        module = ast.parse(source if logs else "")
        for function in module.body:
            if getattr(function, "name", "") in EVENT_ARGUMENTS:
                events.update(texts_of(function.args.defaults[0], {}))
                function.body = []  # It passes on the text that it was given.
        for node in ast.walk(module):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                events.update(events_of(node, module))
    return events


def listed_events() -> set[str]:
    return set(LIST.read_text().splitlines())


def test_no_log_event_is_removed_or_reworded() -> None:
    assert sorted(listed_events() - events_in_source()) == [], (
        "People alert on these texts, so restore them. Only an event that was never released may"
        f" be changed, in the source and in tests/{LIST.name}."
    )


def test_each_log_event_is_listed() -> None:
    assert sorted(events_in_source() - listed_events()) == [], (
        "These events are new. Their texts cannot change once they are released, so check that each"
        " says what has happened and has what varies in fields. Then add them to"
        f" tests/{LIST.name}, in alphabetical order."
    )
