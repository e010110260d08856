"""Converts Squid's `cache_peer` lines into the parent proxies of a forward proxy.

The lists that choose a parent (`cache_peer_access`, `cache_peer_domain`, `always_direct` and
`never_direct`) become the `to` of each parent, and the listener's `direct`: the destinations that
are reached through that parent, and without any.

Some ACLs cannot be converted, so a `RequestSet` has the requests that are `certain` to match, and
those for which that is `possible`. Both are an OR of alternatives, each an AND of tests.
"""

from typing import Final
from urllib.parse import unquote

from meshlb.migration.draft import Draft, Options, Row, is_valid_option, to_label, unique_label
from meshlb.migration.notes import NO_CACHE_ADVICE, NO_COUNTERPART
from meshlb.migration.squid.access import AccessRows, has_networks
from meshlb.migration.squid.acls import ACCESS_SHAPE, Acls, is_domain
from meshlb.migration.squid.request_sets import (
    EVERYTHING,
    NOTHING,
    UNKNOWN,
    Alternatives,
    RequestSet,
    requests_matching,
)
from meshlb.migration.squid.syntax import SquidFile, SquidLine

_OPTIONS_WITHOUT_NOTE: Final = frozenset(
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
"""The options of `cache_peer` that are converted, or that make no difference in meshlb."""
_BALANCING_OPTIONS: Final = (
    "round-robin",
    "weighted-round-robin",
    "weight",
    "carp",
    "sourcehash",
    "userhash",
)
_NO_BALANCING_ADVICE: Final = (
    "meshlb uses the first parent that works: to share the load, name a `pool`"
)
_BY_DESTINATION_ADVICE: Final = "meshlb chooses a parent only by lists of names and ports"


def read_parents(source: SquidFile, acls: Acls, access: AccessRows, draft: Draft) -> Options:
    """Return the listener's options `parents` and `direct`; empty if there is no usable parent.

    Requests that Squid had no way to forward, neither directly nor to a parent, are denied in
    `access`.
    """
    rows = []
    with_parent = NOTHING
    for line in source.lines_named("cache_peer", shape=r"\S+ \S+ \S+ \d+(?: .*)?"):
        # The line is `cache_peer HOST TYPE HTTP_PORT ICP_PORT OPTION[=VALUE]...`.
        peer_options = dict(word.partition("=")[::2] for word in line.words[4:])
        parent = _parent_of(line, peer_options, draft)
        if parent is None:
            continue
        name = peer_options.get("name", line.words[0])
        accepted = _requests_for_parent(name.lower(), source, acls)
        if accepted == NOTHING:
            continue
        with_parent |= accepted
        destinations, is_complete = _destinations(accepted.certain, with_networks=False)
        # The alternative `()` has no tests: with it, the parent may have accepted any request.
        if destinations and is_complete and () not in accepted.possible:
            parent["to"] = destinations
        elif accepted != EVERYTHING:
            advice = (
                f"{_BY_DESTINATION_ADVICE}: this one now gets all requests; see `to` and `direct`"
            )
            draft.notes.add(line.place, f"the rules for cache_peer {name}", advice)
        rows.append(Row(line.place, parent))

    always_lines = source.lines_named("always_direct", shape=ACCESS_SHAPE)
    never_lines = source.lines_named("never_direct", shape=ACCESS_SHAPE)
    always_direct = acls.allowed_by(always_lines)
    never_direct = acls.allowed_by(never_lines)
    if never_lines:
        unforwardable = never_direct & ~always_direct & ~with_parent
        access.deny(never_lines[0], unforwardable)
        if unforwardable.possible:
            draft.notes.add_for_line(
                never_lines[0], "requests for which there is no parent get 403"
            )
    if not rows:
        return {}

    if never_direct != EVERYTHING:
        # This tells the user of a default of Squid that meshlb does not share.
        draft.defaults["requests outside of `never_direct`"] = (
            "a request that has a parent always uses one, also for CONNECT and if all have failed: "
            "list exceptions in `direct`"
        )
    # `always_direct` gets a note if it is unknown, or more than a list of names and ports.
    is_unknown = () in always_direct.possible and always_direct != EVERYTHING
    if is_unknown or not _destinations(always_direct.certain, with_networks=False)[1]:
        draft.notes.add_for_line(
            always_lines[0], f"{_BY_DESTINATION_ADVICE}, or by a requested address"
        )
    # A request also goes direct if no parent accepts it and `never_direct` does not forbid that.
    direct, _ = _destinations(
        (always_direct | ~never_direct & ~with_parent).certain, with_networks=True
    )
    return {"parents": rows} | ({"direct": direct} if direct else {})


def _parent_of(line: SquidLine, peer_options: dict[str, str], draft: Draft) -> Options | None:
    """Return the options of the parent for a `cache_peer` line; None, with a note, if unusable."""
    # Notes omit the options, which may have a password.
    description = " ".join((line.name, *line.words[:3]))
    host, peer_type, port, *_ = (*line.words, "", "", "")
    url = f"http://[{host.strip('[]')}]:{port}" if ":" in host else f"http://{host}:{port}"
    if peer_type in ("sibling", "multicast"):
        draft.notes.add(line.place, description, NO_CACHE_ADVICE)
        return None
    is_plain_proxy = not any(key.startswith(("ssl", "tls", "originserver")) for key in peer_options)
    if not (peer_type == "parent" and is_plain_proxy and is_valid_option("listener.*.parent", url)):
        advice = "expected the host and port of a parent proxy without TLS; left out"
        draft.notes.add(line.place, description, advice)
        return None
    for key in sorted(peer_options.keys() - _OPTIONS_WITHOUT_NOTE):
        advice = _NO_BALANCING_ADVICE if key in _BALANCING_OPTIONS else NO_COUNTERPART
        draft.notes.add(line.place, f"{key} of cache_peer", advice)
    if "login" not in peer_options:
        return {"url": url}
    # Only a fixed `NAME:PASSWORD` is converted. Other forms, such as `PASS` and `*:PASSWORD`,
    # depend on the client's login or on Kerberos.
    # Squid reads `%%` as `%`. Bytes that are not UTF-8 become unprintable, and so get the note.
    login = unquote(peer_options["login"].replace("%%", "%25"), errors="surrogateescape")
    is_fixed_login = ":" in login.strip(":") and not login.startswith(("*", "NEGOTIATE"))
    if not (is_fixed_login and login.isprintable() and draft.can_write_files):
        advice = "set `credentials_file` of the parent; --output writes it for a NAME:PASSWORD"
        draft.notes.add(line.place, f"the login of {description}", advice)
        return {"url": url}
    stem = to_label(f"{peer_options.get('name', host)}-{port}")
    if draft.files.get(f"{stem}.login", f"{login}\n") != f"{login}\n":  # Another parent has it.
        stem = unique_label(stem, [name.removesuffix(".login") for name in draft.files])
    file = f"{stem}.login"
    draft.files[file] = f"{login}\n"
    return {"url": url, "credentials_file": file}


def _requests_for_parent(name: str, source: SquidFile, acls: Acls) -> RequestSet:
    """Return the requests that may use the parent with this name."""

    def lines_of(directive: str, shape: str) -> list[SquidLine]:
        return [
            line
            for line in source.lines_named(directive, shape=rf"\S+ {shape}")
            if "".join(line.words[:1]).lower() == name
        ]

    access_lines = lines_of("cache_peer_access", ACCESS_SHAPE)
    domains = [word for line in lines_of("cache_peer_domain", ".+") for word in line.words[1:]]
    # As in an access list, the first domain that matches decides, and the default is the opposite
    # of the last one. A `!` excludes a domain.
    accepted = EVERYTHING if not domains or domains[-1].startswith("!") else NOTHING
    for word in reversed(domains):
        domain = word.removeprefix("!")
        matched = requests_matching("to", f"{domain}:*") if is_domain(domain) else UNKNOWN
        accepted = matched | accepted if word == domain else ~matched & accepted
    # The first word of each line is the parent's name.
    return accepted & acls.allowed_by(access_lines, skip=1) if access_lines else accepted


def _destinations(requests: Alternatives, *, with_networks: bool) -> tuple[list[str], bool]:
    """Return the destinations in `requests`, and whether they describe these requests completely.

    An alternative counts only if it is a single test of the destination. With `with_networks`, that
    may list IP networks; otherwise only names and ports.
    """
    destinations = list[str]()
    is_complete = True
    for tests in requests:
        match tests:
            case []:  # Without any test, every request matches.
                return ["*:*"], True
            case [("to", values, True) as test] if with_networks or not has_networks(test):
                destinations += values
            case _:
                is_complete = False
    return destinations, is_complete
