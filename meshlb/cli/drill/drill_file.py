"""Reads a drill file: the traffic of a whole installation, and the faults to inject one by one.

The file is TOML, with `[[traffic]]` and `[[fault]]` tables. Options at its top level apply to all
tables. The keys are the flags of `meshlb drill` (`max_gap` for `--max-gap`), and their values are
validated by those flags.
"""

import tomllib
from collections.abc import Collection, Mapping, Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import Any, Final

import click
from click.core import ParameterSource

from meshlb.cli.drill.options import STATE_BY_SCENARIO
from meshlb.cli.drill.traffic_flags import FOLDER_KEY, read_file_bytes
from meshlb.cli.exit_codes import CommandUsageError
from meshlb.cli.own_node import ENVIRONMENT_FILE_META_KEY
from meshlb.files.foreign_paths import open_to_run
from meshlb.records import dataclass
from meshlb.text.saved_files import text_of

ADMIN_KEYS: Final = ("admin", "token_file", "admin_ca", "admin_cert", "admin_key")
"""The keys that say how to reach the nodes' admin APIs."""
TOP_LEVEL_KEYS: Final = frozenset({"title", *ADMIN_KEYS, "report", "junit"})
"""The keys that apply to the whole run, so that no table may have them."""
TIMING_KEYS: Final = frozenset({"hold", "seconds", "command_timeout", "await_return"})
LIMIT_KEYS: Final = frozenset({"max_gap", "max_errors"})
FAULT_KEYS: Final = TIMING_KEYS | LIMIT_KEYS | {"command", "repair", *STATE_BY_SCENARIO}
"""The keys that a `[[fault]]` table may have, apart from `name`."""

TYPE_NAMES: Final = {
    bool: "true or false",
    int: "a whole number",
    float: "a number",
    str: "a string",
}
"""How error messages describe each expected type."""


@dataclass(frozen=True, slots=True)
class DrillFile:
    """A parsed drill file. Keys are the command's parameter names, such as `max_gap_s`."""

    common: Mapping[str, Any]
    """The top-level options, except those that the command line overrides."""
    traffic: Sequence[Mapping[str, Any]]
    """The options of each `[[traffic]]` table, including its `name`."""
    faults: Sequence[Mapping[str, Any]]
    """The options of each `[[fault]]` table, including its `name`."""


def read(path: Path, ctx: click.Context) -> DrillFile:
    """Parse and validate a drill file; `ctx` is the click context of `meshlb drill`.

    Raises:
        CommandUsageError: the file cannot be read, other users can change it (it contains
            commands), or it has a mistake.
    """
    try:
        document = tomllib.loads(text_of(path, read_file_bytes(path, open_to_run)))
    except tomllib.TOMLDecodeError as error:
        raise CommandUsageError(f"{path}: {error}") from None
    except (ValueError, click.BadParameter) as error:
        raise CommandUsageError(str(error)) from None

    ctx.meta[FOLDER_KEY] = path.parent  # The flags' callbacks resolve relative paths against it.
    common_keys = _flags_by_key(ctx).keys() - {"json", "command", "repair"}
    try:
        traffic = _pop_tables(ctx, document, "traffic", common_keys - TOP_LEVEL_KEYS - TIMING_KEYS)
        faults = [
            _with_scenario(table) for table in _pop_tables(ctx, document, "fault", FAULT_KEYS)
        ]
        # `_pop_tables` has removed the tables by now.
        common = _parse_table(ctx, document, common_keys)
    except ValueError as error:
        raise CommandUsageError(f"{path}: {error}") from None
    if not traffic:
        raise CommandUsageError(f"{path}: expected at least one [[traffic]] table")

    if "token_file" in common:
        # The token is read later, with a check that those who can write this file may read it.
        ctx.meta[ENVIRONMENT_FILE_META_KEY] = path
    set_on_command_line = {
        name for name in common if ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE
    }
    return DrillFile(
        {name: common[name] for name in common.keys() - set_on_command_line}, traffic, faults
    )


def _flags_by_key(ctx: click.Context) -> dict[str, click.Option]:
    """Return the command's flags by their keys in the file, where `--fault` is `command`."""
    options = (option for option in ctx.command.params if isinstance(option, click.Option))
    flags = {option.opts[0].removeprefix("--").replace("-", "_"): option for option in options}
    flags["command"] = flags.pop("fault")
    return flags


def _pop_tables(
    ctx: click.Context, document: dict[str, Any], kind: str, allowed_keys: Collection[str]
) -> list[dict[str, Any]]:
    """Remove the `[[traffic]]` or `[[fault]]` tables from the document; return their options.

    `kind` is "traffic" or "fault". Raises `ValueError` if a table has a mistake.
    """
    tables = document.pop(kind, [])
    if not isinstance(tables, list) or not all(isinstance(entry, dict) for entry in tables):
        raise ValueError(f"{kind}: expected tables that begin with [[{kind}]]")
    options_by_name: dict[str, dict[str, Any]] = {}
    for number, table in enumerate(tables, start=1):
        name = table.pop("name", None)
        if not isinstance(name, str) or not name or name in options_by_name:
            raise ValueError(f"[[{kind}]] number {number} needs a `name` that no other has")
        try:
            options_by_name[name] = {"name": name, **_parse_table(ctx, table, allowed_keys)}
        except ValueError as error:
            raise ValueError(f"{kind} {name!r}: {error}") from None
    return list(options_by_name.values())


def _with_scenario(fault: dict[str, Any]) -> dict[str, Any]:
    """Check that a fault has exactly one cause, and translate it to the command's parameters.

    `drain = "s1"` becomes the scenario `drain` with the backend `s1`. The key `command` has already
    become the parameter `fault`.
    """
    causes = [key for key in ("fault", *STATE_BY_SCENARIO) if key in fault]
    if len(causes) != 1:
        raise ValueError(
            f"fault {fault['name']!r}: expected exactly one of `command`, `drain` and `maintenance`"
        )
    if causes[0] in STATE_BY_SCENARIO:
        fault.update(scenario=causes[0], backend=fault.pop(causes[0]))
    return fault


def _parse_table(
    ctx: click.Context, table: Mapping[str, Any], allowed_keys: Collection[str]
) -> dict[str, Any]:
    """Validate the values of a table; return them by the command's parameter names."""
    flags = _flags_by_key(ctx)
    values = {}
    for key, value in table.items():
        if key not in allowed_keys:
            if key in flags:
                raise ValueError(f"`{key}` does not belong here; move it {_where_to_move(key)}")
            hint = "".join(
                f"; did you mean `{similar_key}`?"
                for similar_key in get_close_matches(key, allowed_keys, 1)
            )
            raise ValueError(f"unknown key `{key}`{hint}")
        # `drain` and `maintenance` are not flags of the command, so they get a plain string flag.
        flag = flags.get(key) or click.Option([f"--{key}"])
        try:
            values[str(flag.name)] = _parse_value(ctx, flag, value)
        except click.BadParameter as error:
            raise ValueError(f"{key}: {error.message}") from None
    return values


def _where_to_move(key: str) -> str:
    """Return where a misplaced key belongs, as the end of an error message."""
    if key == "json":
        return "to the command line"
    if key in TOP_LEVEL_KEYS:
        return "above the first table"
    return "into a [[fault]]" if key in FAULT_KEYS else "into a [[traffic]]"


def _parse_value(ctx: click.Context, flag: click.Option, value: Any) -> Any:
    """Check the TOML type of a value, and let its flag convert and validate it."""
    expected_type: type = bool if flag.is_flag else str
    if isinstance(flag.type, click.IntRange | click.FloatRange):
        expected_type = int if isinstance(flag.type, click.IntRange) else float
    items = value if flag.multiple and isinstance(value, list) else [value]
    allowed_types = (int, float) if expected_type is float else (expected_type,)
    # Compare exact types, because `isinstance` would accept a bool as an int.
    if not items or any(type(item) not in allowed_types for item in items):
        list_hint = ", or a list of them" if flag.multiple else ""
        raise click.BadParameter(f"expected {TYPE_NAMES[expected_type]}{list_hint}")

    if isinstance(flag.type, click.Path):
        value = ctx.meta[FOLDER_KEY] / value
    return flag.process_value(ctx, items if flag.multiple else value)
