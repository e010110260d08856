"""Reads a whole `squid.conf`: each `http_port` and `https_port` becomes a forward proxy."""

from typing import Final

from meshlb.core.networks import ALL_NETWORKS
from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.addresses import listener_addresses
from meshlb.migration.draft import Draft, ListenerDraft, LostRule
from meshlb.migration.notes import NO_COUNTERPART
from meshlb.migration.squid.access import AccessRows
from meshlb.migration.squid.acls import ACCESS_SHAPE, Acls
from meshlb.migration.squid.directives import note_unconverted_directives
from meshlb.migration.squid.parents import read_parents
from meshlb.migration.squid.request_sets import EVERYTHING, AclTest, RequestSet
from meshlb.migration.squid.syntax import SquidFile, SquidLine
from meshlb.migration.squid.users import SquidUsers

_NON_FORWARD_MODES: Final = frozenset(
    {"intercept", "transparent", "tproxy", "accel", "vhost", "vport", "defaultsite"}
)
"""The options that make a port an intercepting or a reverse proxy, which is not converted."""

_NON_REFUSING_OPTIONS: Final = """
    cafile capath cert cipher connection-auth default-ca dh dhparams disable-pmtu-discovery
    dynamic_cert_mem_cache_size generate-host-certificates ignore-cc key no-npn options ssl-bump
    sslcontext sslflags tcpkeepalive version worker-queues
"""
"""The options of a port that keep no client out. Any other one that is not converted closes it."""

_SQUID_DEFAULTS: Final = {
    "any address as a destination": (
        "loopback and link-local addresses are refused unless `allow` lists them, because the "
        "node's admin API is there. Remove `private = true` to refuse private networks too"
    ),
    "forwarded_for on": "destinations do not learn the client's address",
    "read_timeout 15 minutes": "destinations have a minute to respond: see `timeouts.idle`",
    "ftp:// and https:// without CONNECT": "such requests get 400",
    "access_log": "set `access_log` of the listener to log each request",
}
"""The advice for each default of Squid that meshlb does not share."""


def read(text: str, start: SourceLine, draft: Draft) -> None:
    """Add the listeners of a `squid.conf` to `draft`; `start` is the position of its first line."""
    source = SquidFile(text, start, draft)
    users = SquidUsers(source, draft)
    draft.defaults.update(_SQUID_DEFAULTS)
    ports = source.lines_named("http_port", "https_port")
    if not ports:
        draft.notes.add(start, "http_port", "is missing: import the file that includes this one")
    for line in ports:
        _read_port(line, source, users, draft)
    note_unconverted_directives(source)


def _read_port(line: SquidLine, source: SquidFile, users: SquidUsers, draft: Draft) -> None:
    """Add the listener for an `http_port` or `https_port` line, or a note on why there is none."""
    address_text = "".join(line.words[:1])
    # Each option is removed from this dict when it is converted; the rest get notes at the end.
    port_options = dict(word.removeprefix("tls-").partition("=")[::2] for word in line.words[1:])
    binds = listener_addresses(address_text if ":" in address_text else f":{address_text}")
    if len(binds) != 1:
        draft.notes.add_route_lost(line, "expected a port, or an address and a port; left out")
        return
    if port_options.keys() & _NON_FORWARD_MODES:
        draft.notes.add_route_lost(line, "only ports that clients use as their proxy are converted")
        return
    if ":" not in address_text:
        # `defaults` tells the user of defaults of Squid that meshlb does not share.
        draft.defaults["a port without an address"] = "for IPv6, copy the listener with `[::]`"
    (bind,) = binds
    acls = Acls(source, users, bind, port_options.pop("name", address_text))
    access = AccessRows(source, acls, users)
    # This goes first, because the denials that it adds to `access` must precede rules that allow.
    options = read_parents(source, acls, access, draft)
    access.read()
    if not any("allow" in row.options for row in access.rows):
        draft.notes.add_route_lost(line, "no rule is left that allows anything; left out")
        return

    options |= {"protocol": "forward", "access": access.rows}
    if users.file:
        options["users_file"] = users.file
    title = f"{line.name} {address_text}"
    listener = draft.add_listener(line.place, f"proxy-{bind.port}", bind, title, **options)
    if port_options.pop("require-proxy-header", None) is not None:
        _expect_proxy_header(
            listener,
            acls.allowed_by(source.lines_named("proxy_protocol_access", shape=ACCESS_SHAPE)),
            draft,
        )
    if line.name == "https_port":
        _read_tls_options(listener, port_options, source)
    if len({word.partition("=")[0] for word in line.words}) < len(line.words):
        draft.notes.add_for_line(line, "has an option twice, and only its last value is converted")
    for key in port_options:
        subject = f"{key} of {line.name}"
        if key in _NON_REFUSING_OPTIONS.split():
            draft.notes.add(line.place, subject, NO_COUNTERPART)
        else:
            draft.lost.append(LostRule(line.place, subject, NO_COUNTERPART, lambda: [listener]))


def _expect_proxy_header(listener: ListenerDraft, allowed: RequestSet, draft: Draft) -> None:
    """Require a PROXY header from the `allowed` senders; close the port if they are no list."""
    senders: list[str] = []
    for tests in allowed.certain:
        match tests:
            case (AclTest("from", networks, True),):
                senders += networks
            case _:
                senders = []
                break
    listener.expect_proxy_header(dict.fromkeys(senders or ALL_NETWORKS))
    if not senders and allowed != EVERYTHING:
        advice = "list the proxies that may send the header in `proxy_protocol_from`"
        draft.lost.append(
            LostRule(listener.place, "require-proxy-header", advice, lambda: [listener])
        )


def _read_tls_options(listener: ListenerDraft, options: dict[str, str], source: SquidFile) -> None:
    """Move the TLS options of an `https_port` from `options` to the listener."""
    cert = options.pop("cert", "cert.pem")
    key = options.pop("key", cert)
    listener.add_certificate(
        listener.place, str(source.resolve_path(cert)), str(source.resolve_path(key))
    )
    if options.pop("min-version", "") == "1.3" or "NO_TLSv1_2" in options.get("options", ""):
        listener.options["tls"] = {"min_version": "1.3"}
    for squid_name, meshlb_name in (("clientca", "client_ca"), ("crlfile", "client_crl")):
        if squid_name in options:
            listener.options.setdefault("tls", {})[meshlb_name] = str(
                source.resolve_path(options.pop(squid_name))
            )
