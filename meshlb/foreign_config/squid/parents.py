"""Converts `cache_peer`, and the lists that choose a parent, into `parents` and `direct`."""

from typing import Final
from urllib.parse import unquote

from meshlb.foreign_config.draft import Draft, Options, Row, fits, label
from meshlb.foreign_config.notes import NO_COUNTERPART, NOT_CACHED
from meshlb.foreign_config.squid.access import AccessRows, has_networks
from meshlb.foreign_config.squid.acls import Acls, is_domain
from meshlb.foreign_config.squid.request_sets import (
    EVERYTHING,
    NOTHING,
    UNKNOWN,
    Alternatives,
    RequestSet,
    matching,
)
from meshlb.foreign_config.squid.syntax import SquidFile, SquidLine

_WITHOUT_NOTE: Final = frozenset(
    {
        "no-query",
        "no-digest",
        "no-netdb-exchange",
        "proxy-only",
        "no-delay",
        "default",
        "name",
        "login",
    }
)
_BALANCING: Final = (
    "round-robin",
    "weighted-round-robin",
    "weight",
    "carp",
    "sourcehash",
    "userhash",
)
_IN_ORDER: Final = "meshlb uses the first parent that works: to share the load, name a `pool`"
_BY_DESTINATION: Final = "meshlb chooses a parent only by lists of names and ports"


def read_parents(source: SquidFile, acls: Acls, access: AccessRows, draft: Draft) -> Options:
    """Return the options for parents, and deny the requests that Squid had no way to forward."""
    rows = []
    served = NOTHING
    for line in source.named("cache_peer"):
        given = dict(word.partition("=")[::2] for word in line.words[4:])
        if (parent := _parent_of(line, given, draft)) is None:
            continue
        name = given.get("name", line.words[0])
        taken = _taken_by(name.lower(), source, acls)
        if taken == NOTHING:
            continue
        served |= taken
        names, is_complete = _destinations(taken.certain, networks=False)
        if names and is_complete and () not in taken.possible:
            parent["to"] = names
        elif taken != EVERYTHING:
            instead = f"{_BY_DESTINATION}: this one now gets all requests; see `to` and `direct`"
            draft.notes.add(line.place, f"the rules for cache_peer {name}", instead)
        rows.append(Row(line.place, parent))
    always = source.named("always_direct")
    never = source.named("never_direct")
    is_direct = acls.allowed_by(always)
    needs_parent = acls.allowed_by(never)
    if never:
        stranded = needs_parent & ~is_direct & ~served
        access.deny(never[0], stranded)
        if stranded.possible:
            draft.notes.about(never[0], "requests for which there is no parent get 403")
    if not rows:
        return {}
    if needs_parent != EVERYTHING:
        draft.defaults["requests outside of `never_direct`"] = (
            "a request that has a parent always uses one, also for CONNECT and if all have failed: "
            "list exceptions in `direct`"
        )
    is_unknown = () in is_direct.possible and is_direct != EVERYTHING
    if is_unknown or not _destinations(is_direct.certain, networks=False)[1]:
        draft.notes.about(always[0], f"{_BY_DESTINATION}, or by a requested address")
    direct, _ = _destinations((is_direct | ~needs_parent & ~served).certain, networks=True)
    return {"parents": rows} | ({"direct": direct} if direct else {})


def _parent_of(line: SquidLine, given: dict[str, str], draft: Draft) -> Options | None:
    shown = " ".join((line.name, *line.words[:3]))  # Its options may have a password.
    host, kind, port, *_ = (*line.words, "", "", "")
    url = f"http://[{host.strip('[]')}]:{port}" if ":" in host else f"http://{host}:{port}"
    if kind in ("sibling", "multicast"):
        draft.notes.add(line.place, shown, NOT_CACHED)
        return None
    is_plain = not any(key.startswith(("ssl", "tls", "originserver")) for key in given)
    if not (kind == "parent" and is_plain and fits("listener.*.parent", url)):
        instead = "expected the host and port of a parent proxy without TLS; left out"
        draft.notes.add(line.place, shown, instead)
        return None
    for key in sorted(given.keys() - _WITHOUT_NOTE):
        instead = _IN_ORDER if key in _BALANCING else NO_COUNTERPART
        draft.notes.add(line.place, f"{key} of cache_peer", instead)
    if "login" not in given:
        return {"url": url}
    login = unquote(given["login"])
    is_fixed = ":" in login.strip(":") and not login.startswith(("*", "NEGOTIATE"))
    if not (is_fixed and login.isprintable() and draft.has_files):
        instead = "set `credentials_file` of the parent; --output writes it for a NAME:PASSWORD"
        draft.notes.add(line.place, f"the login of {shown}", instead)
        return {"url": url}
    file = f"{label(given.get('name', host))}-{port}.login"
    draft.files[file] = f"{login}\n"
    return {"url": url, "credentials_file": file}


def _taken_by(name: str, source: SquidFile, acls: Acls) -> RequestSet:
    """Return the requests that may use the parent with this name."""

    def lines_of(directive: str) -> list[SquidLine]:
        return [each for each in source.named(directive) if "".join(each.words[:1]).lower() == name]

    rules = lines_of("cache_peer_access")
    domains = [word for line in lines_of("cache_peer_domain") for word in line.words[1:]]
    found = EVERYTHING if not domains or domains[-1].startswith("!") else NOTHING
    for word in reversed(domains):
        domain = word.removeprefix("!")
        matched = matching("to", f"{domain}:*") if is_domain(domain) else UNKNOWN
        found = matched | found if word == domain else ~matched & found
    return found & acls.allowed_by(rules, skip=1) if rules else found


def _destinations(requests: Alternatives, *, networks: bool) -> tuple[list[str], bool]:
    """Return the destinations that `requests` lists, and whether they describe it completely."""
    found = list[str]()
    is_complete = True
    for tests in requests:
        match tests:
            case []:
                return ["*:*"], True
            case [("to", values, True) as test] if networks or not has_networks(test):
                found += values
            case _:
                is_complete = False
    return found, is_complete
