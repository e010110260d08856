"""Hashes each table, such as `pool.app`, so that nodes can detect configuration drift.

A digest ignores per-node options such as `bind`, and notation: `"60s"` equals `"1m"`. It also omits
every value that may be a secret, so that none can be guessed from it. The result depends on the
defaults of this release.
"""

import hashlib
import re
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from meshlb.config import paths
from meshlb.config.includes import IncludedFile, Merger, parse_or_empty
from meshlb.config.redaction import LEFT_OUT, redact
from meshlb.config.schema import Settings, Table
from meshlb.config.values.kinds import FILE_PATH, ValueKind

DIGEST_BYTES: Final = 8

PER_NODE_OPTIONS: Final = {
    "": ("include", "node"),
    "cluster": ("bind", "advertise", "join", "size", "addresses", "secrets", "secrets_file", "tls"),
    "admin": ("bind", "tls", "token_file"),
    "dns": ("bind", "addresses"),
    "kubernetes": ("api", "token_file", "ca_file", "status_addresses"),
    "listener": ("bind", "access_log", "max_connections"),
    "pool": ("resolvers",),
    "redis": ("bind", "tls", "access_log"),
}
"""The options in which nodes may differ, by the key of their table; "" is the top level."""

ORDERED_LISTS: Final = frozenset(("sticky", "step", "access", "parents", "routes", "server"))
"""The keys of the lists whose order matters. Other lists are sorted before hashing."""

_is_wildcard_host = re.compile(r"\*\*?\.[^*]+").fullmatch


class _Option(NamedTuple):
    """What the schema says about one option of a table."""

    kind: Any
    """A `ValueKind`, or the class of a table."""
    collection: str
    """The collection that holds the option's values: "list", "map", or "" for a single value."""
    default: object
    """The default, in the form that `_normalized_value` returns."""


def table_digests(content: bytes, included: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the digest of each table of a valid configuration, by names such as `pool.app`.

    `content` is the main file, and `included` holds the content of its included files.
    """
    document = parse_or_empty(content)
    merger = Merger(document)
    for name, included_content in included.items():
        merger.add(IncludedFile(Path(name), "", {}), parse_or_empty(included_content))

    # `[cluster]` is hashed even if it is absent here, as the node's `own_file` (the options of this
    # node alone) may have all of it.
    tables = _normalized_table(Settings, {"cluster": {}, **document}, key="")

    # Each pool and each listener gets a digest of its own, and so does each other top-level table.
    tables_by_name = {
        paths.show(option_path): pool for option_path, pool in paths.find(tables, "pool.*")
    }
    for option_path, name in paths.find(tables, "listener.*.name"):
        tables_by_name[paths.show(("listener", str(name)))] = tables["listener"][option_path[1]]
    tables_by_name |= {
        key: table for key, table in tables.items() if key not in ("pool", "listener")
    }
    return {
        name: hashlib.sha256(ascii(table).encode()).digest()[:DIGEST_BYTES]
        for name, table in tables_by_name.items()
    }


@cache
def _compared_options(table: type[Table], key: str) -> dict[str, _Option]:
    """Return the options that are compared in the table at `key`."""
    options = {}
    for name, field in table.model_fields.items():
        collection = paths.is_many(field)
        # Empty collections are written as TOML parses them, so that they compare equal.
        if field.default == ():
            default: object = []
        elif field.default_factory:
            default = {}
        else:
            default = field.default
        options[paths.toml_key(name, field)] = _Option(paths.option(field), collection, default)
    return {
        name: option
        for name, option in options.items()
        if name not in PER_NODE_OPTIONS.get(key, ())
    }


def _normalized_table(table: type[Table], raw_table: Mapping[str, Any], key: str) -> dict[str, Any]:
    """Return a table's compared options in normalised form, without those at their defaults."""
    options = _compared_options(table, key)
    normalized = {}
    for name in sorted(raw_table.keys() & options):
        kind, collection, default = options[name]
        if (value := _normalized_value(kind, raw_table[name], name, collection)) != default:
            normalized[name] = value
    # Without `first_route_wins` the most specific route wins, so most of the order is irrelevant.
    if isinstance(normalized.get("routes"), list) and not normalized.get("first_route_wins"):
        normalized["routes"].sort(key=_route_sort_key)
    # If `old_proxy` lists no servers, its hash depends on the order of the pool's backends.
    old_proxy = normalized.get("old_proxy")
    if isinstance(old_proxy, dict) and "hash" in old_proxy and "server" not in old_proxy:
        old_proxy["server"] = [str(name) for _, name in paths.find(raw_table, "backend.*.name")]
    return normalized


def _route_sort_key(route: object) -> list[str]:
    """Return a route's sort key: [host, path], with "" in place of a pattern with `*`.

    Routes with equal keys keep their order.
    """
    if not isinstance(route, dict):
        return []
    host = str(route.get("host", ""))
    if "host_regex" in route or ("*" in host and not _is_wildcard_host(host)):
        return []  # Patterns of hosts are tried in the order of the file, whatever their paths.
    return ["" if "*" in text else text for text in (host, str(route.get("path", "")))]


def _normalized_value(kind: Any, raw: Any, key: str, collection: str = "") -> Any:
    """Normalise the value of the option `key` for hashing.

    The value may be invalid, if the node's `own_file` overrides it.
    """
    if isinstance(raw, list):
        items = [_normalized_value(kind, item, key) for item in raw]
        return items if key in ORDERED_LISTS else sorted(items, key=ascii)
    if isinstance(raw, dict):
        if collection != "map" and isinstance(kind, type) and issubclass(kind, Table):
            return _normalized_table(kind, raw, key)
        return {name: _normalized_value(kind, raw[name], key) for name in sorted(raw)}
    # Values that may be secret are left out, and so are the paths of files.
    if (
        not isinstance(kind, ValueKind)
        or not kind.is_public
        or kind.is_attached
        or kind is FILE_PATH
    ):
        return LEFT_OUT
    # Durations, sizes and numbers have a range. They are parsed, so that "60s" equals "1m".
    if kind.value_range is not None:
        with suppress(ValueError):
            return kind.read(raw, Path())
    return redact(raw) if isinstance(raw, str) else raw
