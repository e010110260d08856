"""Edits the lines of a configuration that are about one machine: its name, addresses and seeds.

Works on text, so that comments and the layout stay. Must not read or write a file.
"""

import json
import re
import tomllib
from collections.abc import Iterable, Mapping
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

from meshlb.config.own_file import ADDED_SEEDS

Renumbering = Mapping[IPv4Address | IPv6Address, IPv4Address | IPv6Address]

_LIST: Final = r"""\[(?:"[^"]*"|'[^']*'|#.*\n|[\s,])*\]"""
_OWN_KEY: Final = r"(?:\w+\.)*(?:bind|advertise|addresses|names|MESHLB_ADMIN)\b"
_IN_CLUSTER: Final = r"(?m)^([ \t]*\[cluster\].*\n(?:(?![ \t]*\[).*\n)*?)[ \t]*"

_own_lines = re.compile(
    rf"(?m)^\s*{_OWN_KEY}(?:\s*=\s*{_LIST})?.*$"
    rf"""|[{{,]\s*{_OWN_KEY}\s*=\s*(?:{_LIST}|["'].*?["'])"""  # This matches in inline tables.
)
_name_line = re.compile(r"""(?m)^((?:\[node\][^\[]*?^[ \t]*|node\.)name\s*=\s*)["'].*?["']""")
_join_line = re.compile(rf"(?m)^([ \t]*(?:cluster\.)?join\s*=\s*)({_LIST})(.*)")
_size_line = re.compile(_IN_CLUSTER + r"size\s*=.*\n?")
_bind_line = re.compile(_IN_CLUSTER + r"(?:bind|advertise)\b.*")
_dotted_bind_line = re.compile(r"(?m)^[ \t]*cluster\.(?:bind|advertise)\b.*")
_address = re.compile(r"(?i)(?<![\w.])(?:\d+(?:\.\d+){3}|[0-9a-f]*:[0-9a-f]*:[0-9a-f:]*)(?![\w.])")


def adapt_own_file(text: str, before: str, own: str, name: str) -> str:
    """Adapt the file of the member at `before` for the machine `name` with the address `own`."""
    is_before = re.compile(rf"(?<![\w.]){re.escape(before)}(?![\w.])")
    text = _own_lines.sub(lambda line: is_before.sub(own, line[0]), text)
    bare = {ip_address(before.strip("[]")): ip_address(own.strip("[]"))}  # IPv6 without a port.
    text = with_own_addresses(text, bare)
    return _name_line.sub(rf'\g<1>"{name}"', text)


def with_own_addresses(text: str, changes: Renumbering) -> str:
    """Replace addresses in the lines that say where this machine is reached."""
    return _own_lines.sub(lambda line: renumbered(line[0], changes), text)


def without_address(text: str, address: str) -> str:
    """Remove the option `address` with this value, from a line or an inline table."""
    option = rf"""\baddress\s*=\s*["']{re.escape(address)}["']"""
    return re.sub(rf",[ \t]*{option}|{option}[ \t]*,?", "", text)


def with_seeds(text: str, seeds: Iterable[str], *, are_all: bool = False) -> str:
    """Add `seeds` to `join`; if they `are_all` members, drop those that commands added before."""
    if _join_line.search(text) is None:
        line = f"join = []    {ADDED_SEEDS}"
        text = _bind_line.sub(rf"\g<0>\n{line}", text, count=1)
        text = _dotted_bind_line.sub(rf"\g<0>\ncluster.{line}", text, count=1)

    def extended(line: re.Match[str]) -> str:
        is_replaced = are_all and ADDED_SEEDS in line[3]
        kept = () if is_replaced else tomllib.loads(f"join = {line[2]}")["join"]
        return f"{line[1]}{json.dumps([*dict.fromkeys([*kept, *seeds])])}{line[3]}"

    return _join_line.sub(extended, text, count=1)


def without_size(text: str) -> str:
    """Remove `cluster.size`, which was about the nodes that began the cluster."""
    return _size_line.sub(r"\1", text, count=1)


def as_first_node(text: str, own: str) -> str:
    """Make the node at the address and port `own` begin a cluster, and wait for no other."""
    return _join_line.sub(rf'\1["{own}"]\3', without_size(text), count=1)


def renumbered(text: str, changes: Renumbering) -> str:
    """Replace addresses, all in one step, however they are spelled."""

    def replaced(found: re.Match[str]) -> str:
        try:
            return str(changes.get(ip_address(found[0]), found[0]))
        except ValueError:
            return found[0]

    return _address.sub(replaced, text)


def mentioned(text: str, changes: Renumbering) -> list[str]:
    """Return the old addresses that `text` has outside of `join`, where they do no harm."""
    rest = _join_line.sub("", text)
    return [str(old) for old, new in changes.items() if renumbered(rest, {old: new}) != rest]
