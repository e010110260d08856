"""Completes the options of a drill from what the nodes report: their URLs, and the pools.

Changes nothing at the nodes, so that a mistake in the options is found before any fault.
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
from meshlb.cli.drill.nodes import listener_urls, parse_urls, public, site, with_path
from meshlb.cli.drill.options import DrillOptions
from meshlb.cli.drill.report import CLIENTS, Report, not_begun, partial_trial, scenario_name
from meshlb.cli.drill.traffic.choice import tls_for
from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError
from meshlb.cli.identifiers import FORWARD, is_name, the_backend, the_pool, the_pool_for
from meshlb.cli.queries import ask_members, ask_pools, ask_routes
from meshlb.testbed.judgement import Limits


def check_commands(options: Mapping[str, Any]) -> None:
    """Raise `click.UsageError` unless `--fault` and `--repair` fit the scenario."""
    scenario = options["scenario"]
    fault = options["fault"]
    repair = options["repair"]
    if repair and not fault:
        raise click.UsageError("--repair undoes a fault: give --fault too")
    if fault and scenario != "watch":
        raise click.UsageError(f"the scenario {scenario!r} causes its own fault: leave out --fault")


def blank_report(title: str, options: Mapping[str, Any]) -> Report:
    """Return the report for a drill that ends before its sessions are open."""
    return not_begun(
        scenario=scenario_name(options["scenario"], options["backend"], options["fault"]),
        pool=options["pool"] or "",
        title=title,
        started_at=datetime.now(UTC).isoformat(timespec="milliseconds"),
        limits=Limits(max_gap_s=options["max_gap_s"], max_errors=options["max_errors"]),
    )


def plan_for(clients: Sequence[AdminClient], given: Mapping[str, Any]) -> DrillOptions:
    """Return the plan of a drill of the running cluster; `given` are the values of the flags.

    Raises:
        click.ClickException: the options do not fit together, or a node does not answer.
    """
    options = dict(given)
    client = clients[0]
    pool, urls, path, listener = map(options.pop, ("pool", "urls", "path", "listener"))
    if urls and listener:
        raise click.UsageError("--url and --listener both name the nodes: leave one out")
    if not is_name(options["backend"]) and not options.get("backend_pool"):
        pool, options["backend"] = the_backend(client, pool, options["backend"])
    if options["connect"] is not None:
        options["connect"] = _destination(options["connect"])
    urls = with_path(parse_urls(urls) or listener_urls(clients, listener), path)
    plan = _with_addresses(DrillOptions(urls=urls, **options))
    plan = replace(plan, hosts=[*_hosts_of(plan)])
    if plan.client_cert:
        tls_for(plan)  # This refuses unusable files.
    if path and not (plan.has_cookies or plan.probe):
        raise click.UsageError(f"--path does not apply to {plan.kind}: leave it out")
    if not plan.has_pools:
        if pool or (plan.backend and not plan.backend_pool):
            raise click.UsageError(f"these {plan.kind} have no pool: leave out --pool and BACKEND")
        # A backend name in the response is better evidence than a pin, and passes a parent proxy.
        is_named = plan.backend_pattern or plan.backend_header
        has_pins = plan.connect is not None and not _is_address(plan.connect) and not is_named
        return replace(plan, pools=[FORWARD] if has_pins else [])
    pools = _pools_for(client, plan, pool)
    if plan.backend and not plan.backend_pool:
        pool = pools[0] if len(pools) == 1 else the_pool(client, pool, backend=plan.backend)
        if pool not in pools:
            raise CommandUsageError(f"{plan.backend} is not in the split {', '.join(pools)}")
        plan = replace(plan, backend_pool=pool)
    return replace(plan, pools=pools)


def _with_addresses(plan: DrillOptions) -> DrillOptions:
    """Add the addresses of the model clients: those of the site's name, or else the URLs."""
    url, *others = plan.urls
    # A probe resolves names in its own way, and few nodes listen at both addresses of localhost.
    is_site = not (others or _is_address(url) or plan.probe or url.host == "localhost")
    if not is_site:
        return replace(plan, addresses=plan.urls)
    addresses, unreachable = resolve(url, plan.first_source)
    plan = replace(plan, unreachable=unreachable)
    if not addresses:
        return replace(plan, addresses=plan.urls)
    plan = replace(plan, site=url, addresses=addresses)
    if plan.max_gap_for not in CLIENTS:
        return plan
    # The resolver may always put one address first, but stickiness must hold at all nodes.
    return replace(plan, urls=addresses, host=plan.site_host)


def _hosts_of(plan: DrillOptions) -> Iterator[str]:
    for url in plan.addresses:
        for resolved in resolve(url, plan.first_source).urls:
            yield resolved.host


def _destination(text: str) -> httpx.URL:
    with suppress(click.UsageError):
        (url,) = parse_urls([text if "://" in text else f"tcp://{text}"])
        if url.scheme in ("tcp", "tls") and url.raw_path == b"/":
            return url
    raise click.UsageError(f"--connect {public(text)}: expected HOST:PORT or tls://HOST:PORT")


def _pools_for(client: AdminClient, plan: DrillOptions, named: str | None) -> list[str]:
    """Return the pool of the sessions, or all pools of their split.

    Raises `CommandUsageError` if the options fit several pools.
    """
    known = [pool.name for pool in ask_pools(client)]
    if named is not None and named not in known:
        raise NodeRefusedError(f"there is no pool {named!r}; the node has: {', '.join(known)}")
    if len(known) <= 1:
        return [the_pool(client, named)]
    url = site(plan.urls[0], plan.host, plan.websocket or plan.socket_io_path)
    try:
        routes = ask_routes(client, url)
    except NodeRefusedError:  # Releases up to 0.3.2 find routes only for HTTP.
        return [the_pool(client, named)]
    for route in routes:
        versions = [each.name for each in route.split.pools] if route.split else []
        if versions and named in (None, *versions):
            return versions
    try:
        return [named or the_pool_for(client, url)]
    except CommandUsageError as error:
        if not plan.backend or plan.backend_pool:
            raise CommandUsageError(error.message.replace(url, public(url))) from None
        return [the_pool(client, None, backend=plan.backend)]


def untested_nodes(client: AdminClient, plan: DrillOptions) -> str:
    """Return a warning if the sessions reach only some nodes; a host name may lead to all."""
    if plan.site is not None or not all(map(_is_address, plan.urls)):
        return ""
    live = sum(member.state in ("alive", "suspect") for member in ask_members(client))
    return partial_trial(len(plan.urls), live)


def _is_address(url: httpx.URL) -> bool:
    return url.host.replace(".", "").isdigit() or ":" in url.host
