"""Edits the lines of a configuration that are about one machine: its name, addresses and seeds.

Comments and layout are preserved. Invalid TOML raises `ValueError`.
"""

import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from functools import reduce
from ipaddress import IPv4Address, IPv6Address, ip_address
from operator import getitem
from typing import Any, Final

import tomlkit
from tomlkit.items import InlineTable

from meshlb.config.own_file import ADDED_SEEDS
from meshlb.config.paths import OptionPath, find

Renumbering = Mapping[IPv4Address | IPv6Address, IPv4Address | IPv6Address]

OWN_ADDRESSES: Final = frozenset(("bind", "advertise", "addresses", "names"))
"""The keys, in any table, that say where this machine is reached."""

_address = re.compile(r"(?i)(?<![\w.])(?:\d+(?:\.\d+){3}|[0-9a-f]*:[0-9a-f]*:[0-9a-f:]*)(?![\w.])")


def edited(text: str, values: Mapping[OptionPath, object]) -> str:
    """Set options by their paths, such as `{("node", "name"): "lb2"}`; None removes an option."""
    for (*tables, key), value in values.items():
        document: Any = tomlkit.parse(text)
        table = reduce(getitem, tables, document)
        if value is None:
            del table[key]
        else:
            table[key] = value
        text = tomlkit.dumps(document)
    return text


def with_option(text: str, option: str, value: object) -> str:
    """Replace an option such as `node.name`, if `text` has it; None removes it."""
    return edited(text, {place: value for place, _ in find(tomllib.loads(text), option)})


def adapt_own_file(text: str, before: str, own: str, name: str) -> str:
    """Adapt the file of the member at `before` for the machine `name` with the address `own`."""
    values = {place: moved(old, before, own) for place, old in _own_values(tomllib.loads(text))}
    return with_option(edited(text, values), "node.name", name)


def moved(value: str, before: str, own: str) -> str:
    """Replace the address `before` with `own`, of either IP version; IPv6 is in brackets."""
    value = re.sub(rf"(?<![\w.]){re.escape(before)}(?=:)", own, value)
    return renumbered(value, {ip_address(before.strip("[]")): ip_address(own.strip("[]"))})


def with_own_addresses(text: str, changes: Renumbering) -> str:
    """Replace addresses in the options that say where this machine is reached."""
    found = _own_values(tomllib.loads(text))
    return edited(text, {at: new for at, old in found if (new := renumbered(old, changes)) != old})


def _own_values(value: object, place: OptionPath = ()) -> Iterator[tuple[OptionPath, str]]:
    if isinstance(value, dict | list):
        for key, each in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _own_values(each, (*place, key))
    elif isinstance(value, str):
        option = place[-2 if isinstance(place[-1], int) else -1]
        if option in OWN_ADDRESSES and _address.search(value):
            yield place, value


def with_seeds(text: str, seeds: Iterable[str], *, are_all: bool = False) -> str:
    """Add `seeds` to `cluster.join`. With `are_all`, replace a list that a command generated."""
    document = tomlkit.parse(text)
    cluster = document.get("cluster")
    if not isinstance(cluster, dict) or not cluster.keys() & {"join", "bind", "advertise"}:
        return text
    if is_new := "join" not in cluster:
        cluster["join"] = tomlkit.array()
    if not isinstance(join := cluster["join"], list):
        raise ValueError("expected a list in `join`")
    line = (cluster if isinstance(cluster, InlineTable) else cluster["join"]).trivia
    if is_new:
        line.comment_ws, line.comment = "    ", f"{ADDED_SEEDS} {line.comment}".strip()
    if are_all and ADDED_SEEDS in line.comment:
        join.clear()
    join.extend([seed for seed in dict.fromkeys(seeds) if seed not in join])
    return tomlkit.dumps(document)


def option_line(key: str, value: Any) -> str:
    """Return the line that sets an option; a table is written inline."""
    if isinstance(value, dict):
        table = tomlkit.inline_table()
        table.update(value)
        value = table
    return tomlkit.dumps({key: value})


def renumbered(text: str, changes: Renumbering) -> str:
    """Replace addresses, all in one step, however they are spelled."""

    def replaced(found: re.Match[str]) -> str:
        try:
            return str(changes.get(ip_address(found[0]), found[0]))
        except ValueError:
            return found[0]

    return _address.sub(replaced, text)


def mentioned(text: str, changes: Renumbering) -> list[str]:
    """Return the old addresses still in `text`, ignoring `join`, where they do no harm."""
    rest = with_option(text, "cluster.join", None)
    return [str(old) for old, new in changes.items() if renumbered(rest, {old: new}) != rest]
