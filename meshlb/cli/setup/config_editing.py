"""Edits the options of a TOML configuration that are about one machine.

These are its name, its addresses, and its seeds: the members in `cluster.join`, which it contacts
first. `meshlb join` uses this to adapt a member's files, and `--renumber` to follow new addresses.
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

from meshlb.config.own_file import GENERATED_SEEDS_COMMENT
from meshlb.config.paths import OptionPath, find

Renumbering = Mapping[IPv4Address | IPv6Address, IPv4Address | IPv6Address]
"""Maps old IP addresses to new ones."""

OWN_ADDRESS_KEYS: Final = frozenset(("bind", "advertise", "addresses", "names"))
"""The keys, in any table, that say where this machine is reached."""

_IP_ADDRESS = re.compile(
    r"(?i)(?<![\w.])(?:\d+(?:\.\d+){3}|[0-9a-f]*:[0-9a-f]*:[0-9a-f:]*)(?![\w.])"
)
"""Matches what looks like an IPv4 or IPv6 address, unless it is part of a longer word."""


def with_options(text: str, values: Mapping[OptionPath, object]) -> str:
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
    return with_options(
        text, {option_path: value for option_path, _ in find(tomllib.loads(text), option)}
    )


def adapt_own_file(text: str, old_ip: str, new_ip: str, name: str) -> str:
    """Adapt the per-node file of the member at `old_ip` for the machine `name` at `new_ip`."""
    values = {
        option_path: with_address_replaced(value, old_ip, new_ip)
        for option_path, value in _own_address_options(tomllib.loads(text))
    }
    return with_option(with_options(text, values), "node.name", name)


def with_address_replaced(value: str, old_ip: str, new_ip: str) -> str:
    """Replace the address `old_ip` with `new_ip`, which may be of another IP version.

    IPv6 addresses are given in brackets.
    """
    # Before a port, the brackets have to be replaced too; elsewhere an address has none.
    value = re.sub(rf"(?<![\w.]){re.escape(old_ip)}(?=:)", new_ip, value)
    return renumbered(value, {ip_address(old_ip.strip("[]")): ip_address(new_ip.strip("[]"))})


def with_own_addresses(text: str, changes: Renumbering) -> str:
    """Replace addresses in the options that say where this machine is reached."""
    found = _own_address_options(tomllib.loads(text))
    values = {
        option_path: new for option_path, old in found if (new := renumbered(old, changes)) != old
    }
    return with_options(text, values)


def _own_address_options(
    value: object, option_path: OptionPath = ()
) -> Iterator[tuple[OptionPath, str]]:
    """Yield the path and the value of each `OWN_ADDRESS_KEYS` option that contains an IP address.

    `value` is a parsed document, or the part of it at `option_path`.
    """
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _own_address_options(item, (*option_path, key))
    elif isinstance(value, str):
        # An item of a list has its index at the end of the path, after the option's key.
        option_key = option_path[-2 if isinstance(option_path[-1], int) else -1]
        if option_key in OWN_ADDRESS_KEYS and _IP_ADDRESS.search(value):
            yield option_path, value


def with_seeds(text: str, seeds: Iterable[str], *, replace_generated: bool = False) -> str:
    """Add `seeds` to `cluster.join`.

    With `replace_generated`, they replace the list if a command has generated it, and not an
    operator.
    """
    document = tomlkit.parse(text)
    cluster = document.get("cluster")
    if not isinstance(cluster, dict) or not cluster.keys() & {"join", "bind", "advertise"}:
        return text
    is_new = "join" not in cluster
    if is_new:
        cluster["join"] = tomlkit.array()
    if not isinstance(join := cluster["join"], list):
        raise ValueError("expected a list in `join`")
    # The comment `GENERATED_SEEDS_COMMENT` at the end of the line marks a generated list. In
    # tomlkit, that comment is in the "trivia" of the list, or of the inline table that contains it.
    trivia = (cluster if isinstance(cluster, InlineTable) else cluster["join"]).trivia
    if is_new:
        trivia.comment_ws = "    "
        trivia.comment = f"{GENERATED_SEEDS_COMMENT} {trivia.comment}".strip()
    if replace_generated and GENERATED_SEEDS_COMMENT in trivia.comment:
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
    """Replace the IP addresses in `text`, however they are spelled.

    All are replaced in one pass, so two machines can swap their addresses.
    """

    def replaced(match: re.Match[str]) -> str:
        try:
            return str(changes.get(ip_address(match[0]), match[0]))
        except ValueError:
            return match[0]  # It only looked like an address.

    return _IP_ADDRESS.sub(replaced, text)


def old_addresses_in(text: str, changes: Renumbering) -> list[str]:
    """Return the old addresses still in `text`, ignoring `join`, where they do no harm."""
    without_join = with_option(text, "cluster.join", None)
    return [
        str(old)
        for old, new in changes.items()
        if renumbered(without_join, {old: new}) != without_join
    ]
