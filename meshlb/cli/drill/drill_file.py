"""Reads a drill file: the traffic of a whole installation, and the faults to cause one by one.

The keys are the flags of `meshlb drill` (`max_gap` for `--max-gap`), whose validation is reused.
"""

import tomllib
from collections.abc import Collection, Mapping, Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import Any, Final

import click
from click.core import ParameterSource

from meshlb.cli.drill.options import STATES
from meshlb.cli.drill.traffic_flags import FOLDER, content_of
from meshlb.cli.exit_codes import CommandUsageError
from meshlb.cli.own_node import NAMED_IN
from meshlb.files.foreign_paths import open_to_run
from meshlb.records import dataclass
from meshlb.text.saved_files import text_of

ADMIN_KEYS: Final = ("admin", "token_file", "admin_ca", "admin_cert", "admin_key")
WHOLE_KEYS: Final = frozenset({"title", *ADMIN_KEYS, "report", "junit"})
TIMING_KEYS: Final = frozenset({"hold", "seconds", "command_timeout"})
LIMIT_KEYS: Final = frozenset({"max_gap", "max_errors"})
FAULT_KEYS: Final = TIMING_KEYS | LIMIT_KEYS | {"command", "repair", *STATES}

TYPE_NAMES: Final = {
    bool: "true or false",
    int: "a whole number",
    float: "a number",
    str: "a string",
}


@dataclass(frozen=True, slots=True)
class DrillFile:
    """A parsed drill file. Keys are the command's parameter names, such as `max_gap_s`."""

    common: Mapping[str, Any]
    """The top-level options, except those that the command line overrides."""
    traffic: Sequence[Mapping[str, Any]]
    faults: Sequence[Mapping[str, Any]]


def read(path: Path, ctx: click.Context) -> DrillFile:
    """Return the content of a file; `ctx` is that of the command.

    Raises:
        CommandUsageError: the file cannot be read, others can change it, or it has a mistake.
    """
    try:
        document = tomllib.loads(text_of(path, content_of(path, open_to_run)))
    except tomllib.TOMLDecodeError as error:
        raise CommandUsageError(f"{path}: {error}") from None
    except (ValueError, click.BadParameter) as error:
        raise CommandUsageError(str(error)) from None
    ctx.meta[FOLDER] = path.parent
    common_keys = _flags(ctx).keys() - {"json", "command", "repair"}
    try:
        traffic = _tables(ctx, document, "traffic", common_keys - WHOLE_KEYS - TIMING_KEYS)
        faults = [_with_scenario(each) for each in _tables(ctx, document, "fault", FAULT_KEYS)]
        common = _values(ctx, document, common_keys)
    except ValueError as error:
        raise CommandUsageError(f"{path}: {error}") from None
    if not traffic:
        raise CommandUsageError(f"{path}: expected at least one [[traffic]] table")
    if "token_file" in common:
        ctx.meta[NAMED_IN] = path
    typed = {
        name for name in common if ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE
    }
    return DrillFile({name: common[name] for name in common.keys() - typed}, traffic, faults)


def _flags(ctx: click.Context) -> dict[str, click.Option]:
    options = (each for each in ctx.command.params if isinstance(each, click.Option))
    flags = {each.opts[0].removeprefix("--").replace("-", "_"): each for each in options}
    flags["command"] = flags.pop("fault")
    return flags


def _tables(
    ctx: click.Context, document: dict[str, Any], kind: str, keys: Collection[str]
) -> list[dict[str, Any]]:
    """Remove the tables `[[kind]]` from the document, and return their values."""
    tables = document.pop(kind, [])
    if not isinstance(tables, list) or not all(isinstance(each, dict) for each in tables):
        raise ValueError(f"{kind}: expected tables that begin with [[{kind}]]")
    found: dict[str, dict[str, Any]] = {}
    for number, table in enumerate(tables, start=1):
        name = table.pop("name", None)
        if not isinstance(name, str) or not name or name in found:
            raise ValueError(f"[[{kind}]] number {number} needs a `name` that no other has")
        try:
            found[name] = {"name": name, **_values(ctx, table, keys)}
        except ValueError as error:
            raise ValueError(f"{kind} {name!r}: {error}") from None
    return list(found.values())


def _with_scenario(fault: dict[str, Any]) -> dict[str, Any]:
    causes = [key for key in ("fault", *STATES) if key in fault]
    if len(causes) != 1:
        raise ValueError(
            f"fault {fault['name']!r}: expected exactly one of `command`, `drain` and `maintenance`"
        )
    if causes[0] in STATES:
        fault.update(scenario=causes[0], backend=fault.pop(causes[0]))
    return fault


def _values(ctx: click.Context, table: Mapping[str, Any], keys: Collection[str]) -> dict[str, Any]:
    flags = _flags(ctx)
    values = {}
    for key, value in table.items():
        if key not in keys:
            if key in flags:
                raise ValueError(f"`{key}` does not belong here; move it {_place_of(key)}")
            hint = "".join(f"; did you mean `{each}`?" for each in get_close_matches(key, keys, 1))
            raise ValueError(f"unknown key `{key}`{hint}")
        flag = flags.get(key) or click.Option([f"--{key}"])
        try:
            values[str(flag.name)] = _value(ctx, flag, value)
        except click.BadParameter as error:
            raise ValueError(f"{key}: {error.message}") from None
    return values


def _place_of(key: str) -> str:
    if key == "json":
        return "to the command line"
    if key in WHOLE_KEYS:
        return "above the first table"
    return "into a [[fault]]" if key in FAULT_KEYS else "into a [[traffic]]"


def _value(ctx: click.Context, flag: click.Option, value: Any) -> Any:
    wanted: type = bool if flag.is_flag else str
    if isinstance(flag.type, click.IntRange | click.FloatRange):
        wanted = int if isinstance(flag.type, click.IntRange) else float
    items = value if flag.multiple and isinstance(value, list) else [value]
    allowed = (int, float) if wanted is float else (wanted,)
    if not items or any(type(each) not in allowed for each in items):
        several = ", or a list of them" if flag.multiple else ""
        raise click.BadParameter(f"expected {TYPE_NAMES[wanted]}{several}")
    if isinstance(flag.type, click.Path):
        value = ctx.meta[FOLDER] / value
    return flag.process_value(ctx, items if flag.multiple else value)
