"""Says what to write, and under which table header, for a misplaced line or a foreign word.

In TOML, a line belongs to the header above it, so a pool's option at the end of the file lands in
the last backend. Advice to correct it there could give a valid file that lacks what it asked for.
"""

from collections.abc import Iterator
from typing import Final

from meshlb.config import paths
from meshlb.config.faults.foreign_words import (
    BALANCE,
    LISTENER,
    POOL,
    ROUTE,
    TOP,
    Translation,
    translate,
)
from meshlb.config.paths import OptionPath
from meshlb.config.schema import Settings, Table

_USUAL_TABLES: Final = (LISTENER, ROUTE, POOL)
"""The tables that nearly every file has, and whose lines get mixed up."""

_ACCESS_KEYS: Final = ("from", "not_from")
"""The keys that restrict access to a listener. In a route they are only conditions."""

_SITE_RESTRICTIONS: Final = {
    **dict.fromkeys((*_ACCESS_KEYS, "access", "allow", "users_file"), LISTENER),
    "auth": ROUTE,
}
"""The table of each option that restricts access to a site."""

_OTHER_PORTS: Final = ("admin", "cluster", "dns", "redis")
"""The tables that open a port, other than listeners."""

_PORT_RESTRICTIONS: Final = ("bind", "from", "not_from", "password_file", "token_file")
"""The options by which some of those tables restrict access to their port."""

_EASILY_LOST_OPTIONS: Final = {
    **dict.fromkeys(_ACCESS_KEYS, LISTENER),
    **dict.fromkeys(("cert", "client_ca"), "listener.tls"),
}
"""The table of each option that a site seems to work without, and that has no translation."""


def for_unknown_key(option_path: OptionPath, raw: object) -> str:
    """Return advice if the key is a foreign word or an option of another table, or else ""."""
    key = str(option_path[-1])
    table = _table_of(option_path)
    if translation := translate(key, found_in=table):
        # Rules such as `sticky = [{ by = "header", … }]` are kept, and not replaced by an example.
        # A table at the top, such as `[backend.app]`, is another proxy's section.
        has_options = isinstance(raw, list) or (isinstance(raw, dict) and table != TOP)
        # A listener's own `allow` lists the destinations of a forward proxy, not clients.
        if has_options and key in _keys_of(translation.table) and not translation.access:
            return _qualified(_move(key, [translation.table], option_path), translation)
        return _example(translation, option_path)

    # Moved to a listener, such a line would restrict the site, and leave this port as it is.
    port = table.partition(".")[0]
    if key in _SITE_RESTRICTIONS and port in _OTHER_PORTS:
        options = ", ".join(f"`{each}`" for each in _PORT_RESTRICTIONS if each in _keys_of(port))
        return (
            f"to restrict the port of [{port}], use {options} or a firewall;"
            f" to restrict the site, {_move(key, [_SITE_RESTRICTIONS[key]], option_path)}"
        )

    # A backend's `health` has only a few of the keys of the pool's `health`.
    if table == "pool.backend.health" and key in _keys_of("pool.health"):
        return _move("health", [POOL], option_path)
    enclosing = [table.rsplit(".", depth)[0] for depth in range(1, table.count(".") + 1)]
    nearby = [*enclosing, *_USUAL_TABLES, *_tables_in(table)]
    if key in _ACCESS_KEYS and ROUTE not in enclosing:
        nearby = [each for each in nearby if each != ROUTE]
    for candidates in (nearby, _tables_in(TOP)):
        if homes := [each for each in dict.fromkeys(candidates) if key in _keys_of(each)]:
            return _move(key, homes, option_path)
    return ""


def for_misplaced_rules(option_path: OptionPath, raw: object) -> str:
    """Return advice if a backend's flag `sticky` has a value that is meant for its pool, or ""."""
    if (_table_of(option_path), option_path[-1]) != ("pool.backend", "sticky"):
        return ""
    if isinstance(raw, list):
        return _move("sticky", [POOL], option_path)
    return f"for sticky sessions, {for_foreign_word('sticky', option_path)}"


def for_foreign_word(word: str, option_path: OptionPath) -> str:
    """Return an example for a foreign key or value that was found at `option_path`, or else ""."""
    translation = _translate_at(word, option_path, table=_table_of(option_path))
    return _example(translation, option_path) if translation else ""


def for_keys_inside(option_path: OptionPath, raw: object) -> Iterator[tuple[OptionPath, str]]:
    """Yield advice for the easily lost keys inside a foreign section, such as `[upstream.app]`.

    The example for the section alone would make a valid file without its `ip_hash` or `allow`.
    """
    section = translate(str(option_path[-1]), found_in=_table_of(option_path))
    if section is None:
        return
    reported = {section}
    for inner_path, word in _words_in(option_path, raw):
        if _belongs_to_access_rule(word, outer_keys=inner_path[len(option_path) - 1 : -1]):
            continue
        translation = _translate_at(word, inner_path, table=section.table)
        if translation and translation.is_easily_lost and translation not in reported:
            reported.add(translation)
            yield inner_path, _example(translation, option_path)
        elif translation is None and word in _EASILY_LOST_OPTIONS:
            yield inner_path, _move(word, [_EASILY_LOST_OPTIONS[word]], option_path)


def _belongs_to_access_rule(word: str, *, outer_keys: OptionPath) -> bool:
    """Return whether `word` only lists the networks of an outer key, as in `deny = { from = … }`.

    The advice for that key covers it. Its own advice would invert or weaken the rule.
    """
    outer_access = {_access_of(str(key), table=LISTENER) for key in outer_keys}
    access = _access_of(word, table=ROUTE)
    if "either" in outer_access:  # Any key or value of an `acl` may say which way it works.
        return word in _ACCESS_KEYS or access is not None
    if "refuse" in outer_access:
        return word in _ACCESS_KEYS or access in ("admit", "either", "match")
    return "admit" in outer_access and access in ("either", "match")


def _access_of(word: str, *, table: str) -> str | None:
    translation = translate(word, found_in=table)
    return translation.access if translation else None


def _translate_at(word: str, option_path: OptionPath, *, table: str) -> Translation | None:
    return translate(word, found_in=BALANCE if option_path[-1] == "balance" else table)


def _words_in(option_path: OptionPath, raw: object) -> Iterator[tuple[OptionPath, str]]:
    """Yield each key at any depth of `raw` with its path; for `balance`, yield its value."""
    if isinstance(raw, list):
        for index, item in enumerate(raw):
            yield from _words_in((*option_path, index), item)
    elif isinstance(raw, dict):
        for key, value in raw.items():
            yield (*option_path, key), str(value) if key == "balance" else key
            yield from _words_in((*option_path, key), value)


def _example(translation: Translation, option_path: OptionPath) -> str:
    lines = ", ".join(f"`{line}`" for line in translation.example.splitlines())
    header = _header(translation.table, option_path)
    return _qualified(f"write {lines} under {header} instead, with your values", translation)


def _qualified(advice: str, translation: Translation) -> str:
    """Return the advice between the purpose and the note of its translation."""
    if translation.purpose:
        advice = f"{translation.purpose}, {advice}"
    return f"{advice}; {translation.note}" if translation.note else advice


def _move(key: str, homes: list[str], option_path: OptionPath) -> str:
    headers = " or ".join(_header(home, option_path) for home in homes)
    return f"move `{key}` directly under {headers}, as a line belongs to the header above it"


def _table_of(option_path: OptionPath) -> str:
    """Return the table that holds an option: `pool.backend` for `pool.app.backend[1].name`."""
    keys = [part for part in option_path[:-1] if isinstance(part, str)]
    if keys[:1] == [POOL]:
        del keys[1:2]  # The pool's name.
    return ".".join(keys)


def _path_of(table: str, *, pool_name: str = "app") -> OptionPath:
    """Return an option path that leads to one table of this kind."""
    option_path: OptionPath = ()
    for key in filter(None, table.split(".")):
        option_path = (*option_path, key)
        if collection := paths.collection_kind_at(Settings, option_path):
            option_path = (*option_path, pool_name if collection == "map" else 0)
    return option_path


def _keys_of(table: str) -> list[str]:
    """Return the keys of a table; none if `table` names another kind of option."""
    option = paths.at(Settings, _path_of(table))
    is_table = isinstance(option, type) and issubclass(option, Table)
    return paths.known_keys(option) if is_table else []


def _tables_in(table: str) -> list[str]:
    options = [f"{table}.{key}".lstrip(".") for key in _keys_of(table)]
    return [option for option in options if _keys_of(option)]


def _header(table: str, option_path: OptionPath) -> str:
    """Return the header of a table, with the name of the pool that `option_path` is in."""
    is_in_pool = option_path[0] == POOL and len(option_path) > 1
    path = _path_of(table, pool_name=str(option_path[1]) if is_in_pool else "app")
    header = paths.show(tuple(part for part in path if isinstance(part, str)))
    return f"[[{header}]]" if isinstance(path[-1], int) else f"[{header}]"
