"""Turns the flags of a drill into its options, and looks up the URLs and pools that they leave out.

This changes nothing at the nodes, so that a mistake in the flags is found before any fault.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import click
import httpx

from meshlb.cli.client import AdminClient
from meshlb.cli.drill.clients import resolve
from meshlb.cli.drill.nodes import listener_urls, parse_urls, redact_url, site_url, with_path
from meshlb.cli.drill.options import DrillOptions
from meshlb.cli.drill.report import (
    CLIENT_KINDS,
    Report,
    coverage_warning_for,
    report_without_sessions,
    scenario_name,
)
from meshlb.cli.drill.traffic.choice import tls_for
from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError
from meshlb.cli.identifiers import (
    FORWARD_PROXY_POOL,
    is_bare_name,
    resolve_backend,
    resolve_pool,
    resolve_pool_for_url,
)
from meshlb.cli.queries import fetch_members, fetch_pools, fetch_routes, fetch_status
from meshlb.testbed.judgement import Limits
from meshlb.text.host_port import with_scheme


def check_commands(flags: Mapping[str, Any]) -> None:
    """Raise `click.UsageError` unless `--fault` and `--repair` fit the scenario."""
    scenario = flags["scenario"]
    fault = flags["fault"]
    repair = flags["repair"]
    if repair and not fault:
        raise click.UsageError("--repair undoes a fault: give --fault too")
    if fault and scenario != "watch":
        raise click.UsageError(f"the scenario {scenario!r} causes its own fault: leave out --fault")


def blank_report(title: str, flags: Mapping[str, Any]) -> Report:
    """Return the report for a drill that ends before its sessions are open."""
    return report_without_sessions(
        scenario=scenario_name(flags["scenario"], flags["backend"], flags["fault"]),
        pool=flags["pool"] or "",
        title=title,
        started_at=datetime.now(UTC).isoformat(timespec="milliseconds"),
        limits=Limits(max_gap_s=flags["max_gap_s"], max_errors=flags["max_errors"]),
    )


def prepare_options(admin_clients: Sequence[AdminClient], flags: Mapping[str, Any]) -> DrillOptions:
    """Return the options for a drill of the running cluster, given the values of its flags.

    Raises:
        click.ClickException: the flags do not fit together, or a node does not answer.
    """
    arguments = dict(flags)
    client = admin_clients[0]
    pool, urls, path, listener = map(arguments.pop, ("pool", "urls", "path", "listener"))
    if urls and listener:
        raise click.UsageError("--url and --listener both name the nodes: leave one out")
    # BACKEND may also be an address, or POOL/NAME. For a drill file, it has already been resolved.
    if not is_bare_name(arguments["backend"]) and not arguments.get("backend_pool"):
        pool, arguments["backend"] = resolve_backend(client, pool, arguments["backend"])
    if arguments["connect"] is not None:
        arguments["connect"] = _parse_destination(arguments["connect"])

    urls = with_path(parse_urls(urls) or listener_urls(admin_clients, listener), path)
    options = _with_addresses(DrillOptions(urls=urls, **arguments))
    options = replace(options, hosts=[*_hosts_of(options)])
    if options.client_cert:
        tls_for(options)  # Called only to refuse an unusable certificate or key now.
    if path and not (options.speaks_http or options.probe):
        raise click.UsageError(f"--path does not apply to {options.kind}: leave it out")

    if not options.goes_to_pool:  # The traffic is for a forward proxy or for the Redis port.
        if pool or (options.backend and not options.backend_pool):
            raise click.UsageError(
                f"these {options.kind} have no pool: leave out --pool and BACKEND"
            )
        # A forward proxy pins each client to one address of a destination's name, with a pin in the
        # pseudo-pool `FORWARD_PROXY_POOL`. A backend's name in the response is better evidence than
        # such a pin, and also works through a parent proxy.
        response_names_backend = options.backend_pattern or options.backend_header
        has_pins = (
            options.connect is not None
            and not _has_ip_address(options.connect)
            and not response_names_backend
        )
        return replace(options, pools=[FORWARD_PROXY_POOL] if has_pins else [])

    pools = _pools_for(client, options, pool)
    if options.backend and not options.backend_pool:
        pool = pools[0] if len(pools) == 1 else resolve_pool(client, pool, backend=options.backend)
        if pool not in pools:
            raise CommandUsageError(f"{options.backend} is not in the split {', '.join(pools)}")
        options = replace(options, backend_pool=pool)
    return replace(options, pools=pools)


def _with_addresses(options: DrillOptions) -> DrillOptions:
    """Return the options with the addresses at which the realistic clients start.

    If the only URL has a DNS name, these are its addresses; otherwise they are the URLs themselves.
    The clients retry as browsers or curl do, and so measure how long real users would wait.
    """
    url, *other_urls = options.urls
    # A probe resolves names in its own way, and few nodes listen at both addresses of localhost.
    should_resolve = not (
        other_urls or _has_ip_address(url) or options.probe or url.host == "localhost"
    )
    if not should_resolve:
        return replace(options, addresses=options.urls)

    addresses, unreachable = resolve(url, options.first_source)
    options = replace(options, unreachable=unreachable)
    if not addresses:
        return replace(options, addresses=options.urls)
    options = replace(options, site=url, addresses=addresses)
    if options.max_gap_for not in CLIENT_KINDS:  # `--max-gap` applies only to the sessions.
        return options
    # Send the sessions to each address too. The resolver may always put one address first, but
    # stickiness must hold at all nodes.
    return replace(options, urls=addresses, host=options.site_host)


def _hosts_of(options: DrillOptions) -> Iterator[str]:
    """Yield the IP addresses behind `addresses`, whose URLs may still have names."""
    for url in options.addresses:
        for resolved in resolve(url, options.first_source).urls:
            yield resolved.host


def _parse_destination(text: str) -> httpx.URL:
    """Parse the value of `--connect`; its scheme defaults to `tcp`."""
    with suppress(click.UsageError):
        (url,) = parse_urls([with_scheme(text, "tcp")])
        if url.scheme in ("tcp", "tls") and url.raw_path == b"/":
            return url
    raise click.UsageError(f"--connect {redact_url(text)}: expected HOST:PORT or tls://HOST:PORT")


def _pools_for(client: AdminClient, options: DrillOptions, requested_pool: str | None) -> list[str]:
    """Return the pool to which the sessions go, or all pools of their route's traffic split.

    `requested_pool` is the value of `--pool`.

    Raises:
        CommandUsageError: the options fit several pools.
    """
    pool_names = [pool.name for pool in fetch_pools(client)]
    if requested_pool is not None and requested_pool not in pool_names:
        raise NodeRefusedError(
            f"there is no pool {requested_pool!r}; the node has: {', '.join(pool_names)}"
        )
    if len(pool_names) <= 1:
        return [resolve_pool(client, requested_pool)]

    url = site_url(options.urls[0], options.host, options.websocket or options.socket_io_path)
    try:
        routes = fetch_routes(client, url, options.first_source)
    except NodeRefusedError:  # The node cannot explain this URL.
        return [resolve_pool(client, requested_pool)]
    for route in routes:
        split_pools = [split_pool.name for split_pool in route.split.pools] if route.split else []
        if split_pools and requested_pool in (None, *split_pools):
            return split_pools

    try:
        return [requested_pool or resolve_pool_for_url(client, url, options.first_source)]
    except CommandUsageError as error:
        if not options.backend or options.backend_pool:
            # The message quotes the URL, which may hold secrets.
            raise CommandUsageError(error.message.replace(url, redact_url(url))) from None
        # The URL does not determine a pool, but the scenario's backend may.
        return [resolve_pool(client, None, backend=options.backend)]


def untested_nodes_warning(client: AdminClient, options: DrillOptions) -> str:
    """Return a warning if the sessions reach only some of the nodes; otherwise ""."""
    # A host name may lead to all nodes.
    if options.site is not None or not all(map(_has_ip_address, options.urls)):
        return ""
    live = {member.name for member in fetch_members(client) if member.state in ("alive", "suspect")}
    # A witness only votes, so it has no address for clients.
    serving = live.difference(fetch_status(client).witnesses)
    return coverage_warning_for(len(options.urls), len(serving))


def _has_ip_address(url: httpx.URL) -> bool:
    """Return whether a URL's host is an IP address rather than a name."""
    return url.host.replace(".", "").isdigit() or ":" in url.host
