"""Hashes each table, such as `pool.app`, so that nodes can detect configuration drift.

A digest ignores per-node options such as `bind`, and notation: `"60s"` equals `"1m"`. It also omits
every value that may be a secret, so that none can be guessed from it. The result depends on the
defaults of this release.
"""

import hashlib
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from meshlb.config import paths
from meshlb.config.includes import IncludedFile, Merger, document_of
from meshlb.config.redaction import LEFT_OUT, redact
from meshlb.config.schema import Settings, Table
from meshlb.config.values.kinds import FILE_PATH, ValueKind

DIGEST_BYTES: Final = 8

OF_ONE_NODE: Final = {
    "": ("include", "node"),
    "cluster": ("bind", "advertise", "join", "size", "addresses", "secrets", "secrets_file", "tls"),
    "admin": ("bind", "tls", "token_file"),
    "dns": ("bind", "addresses"),
    "kubernetes": ("api", "token_file", "ca_file", "status_addresses"),
    "listener": ("bind", "access_log", "max_connections"),
    "pool": ("resolvers",),
    **dict.fromkeys(("redis", "pubsub"), ("bind", "tls", "access_log")),
}
"""The options in which nodes may differ, by the key of their table."""

ORDERED: Final = frozenset(("sticky", "step", "access", "parents", "routes"))
"""The lists whose order has a meaning."""


class _Option(NamedTuple):
    """What the schema says about a key."""

    kind: Any
    """A `ValueKind`, or the class of a table."""
    many: str
    """See `paths.is_many`."""
    default: object
    """The default, in the form that `_essence` returns."""


def table_digests(content: bytes, included: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the digests of a valid file with its `included` ones, by names such as `pool.app`."""
    document = document_of(content)
    merger = Merger(document)
    for name, each in included.items():
        merger.add(IncludedFile(Path(name), "", {}), document_of(each))
    # The node's own file may have all of `[cluster]`.
    tables = _table(Settings, {"cluster": {}, **document}, "")
    found = {paths.show(option_path): each for option_path, each in paths.find(tables, "pool.*")}
    for option_path, name in paths.find(tables, "listener.*.name"):
        found[paths.show(("listener", str(name)))] = tables["listener"][option_path[1]]
    found |= {key: each for key, each in tables.items() if key not in ("pool", "listener")}
    return {
        name: hashlib.sha256(ascii(each).encode()).digest()[:DIGEST_BYTES]
        for name, each in found.items()
    }


@cache
def _options(table: type[Table], key: str) -> dict[str, _Option]:
    """Return the options that are compared in the table at `key`."""
    options = {}
    for name, field in table.model_fields.items():
        many = paths.is_many(field)
        default = [] if field.default == () else {} if field.default_factory else field.default
        options[paths.toml_key(name, field)] = _Option(paths.option(field), many, default)
    return {name: each for name, each in options.items() if name not in OF_ONE_NODE.get(key, ())}


def _table(table: type[Table], stated: Mapping[str, Any], key: str) -> dict[str, Any]:
    """Return a table's options, normalized by `_essence`, without those at their defaults."""
    options = _options(table, key)
    found = {}
    for name in sorted(stated.keys() & options):
        kind, many, default = options[name]
        if (value := _essence(kind, stated[name], name, many)) != default:
            found[name] = value
    if isinstance(found.get("routes"), list) and not found.get("first_route_wins"):
        found["routes"].sort(key=_fixed_part)
    return found


def _fixed_part(route: object) -> list[str]:
    """Return a route's sort key: [host, path], with "" for patterns. Ties keep their order."""
    texts = [str(route.get(key, "")) for key in ("host", "path")] if isinstance(route, dict) else []
    return ["" if "*" in text else text for text in texts]


def _essence(kind: Any, stated: Any, key: str, many: str = "") -> Any:
    """Normalize a value for hashing. It may be invalid, if the node's own file overrides it."""
    if isinstance(stated, list):
        items = [_essence(kind, each, key) for each in stated]
        return items if key in ORDERED else sorted(items, key=ascii)
    if isinstance(stated, dict):
        if many != "map" and isinstance(kind, type) and issubclass(kind, Table):
            return _table(kind, stated, key)
        return {name: _essence(kind, stated[name], key) for name in sorted(stated)}
    if (
        not isinstance(kind, ValueKind)
        or not kind.is_public
        or kind.is_attached
        or kind is FILE_PATH
    ):
        return LEFT_OUT
    if kind.between is not None:  # "60s" is "1m".
        with suppress(ValueError):
            return kind.read(stated, Path())
    return redact(stated) if isinstance(stated, str) else stated
