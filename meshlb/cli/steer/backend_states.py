"""The commands that take backends out of service and put them back: drain, ready, maintenance.

Each asks one node's admin API to set a state, which then applies on all nodes. `backend_waiting`
implements `--wait`.
"""

import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import click

from meshlb.cli import json_result, plain_text
from meshlb.cli.client import AdminClient, quote_path_segment, state_path
from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError, echo
from meshlb.cli.identifiers import resolve_backends, resolve_pool
from meshlb.cli.options import admin_options, duration_option, pool_option
from meshlb.cli.queries import fetch_member_details, fetch_pools, fetch_status
from meshlb.cli.steer.backend_waiting import (
    POOL_STATE_TIMEOUT_S,
    BackendKey,
    BackendWait,
    prepare_to_enable,
)
from meshlb.text.name_lists import shortened_list
from meshlb.views import BackendView, MemberView

NODE_STATE_TIMEOUT_S: Final = 3_660.0
"""The time-out for draining a node.

It is long because the node gives its clients up to `shutdown_timeout` before its floating addresses
move to other nodes.
"""

DEFAULT_FINISH_S: Final = 60.0
"""The default of `--finish`: how long requests in flight may take after `--move`."""

_node_option = click.option(
    "--node", "is_node", is_flag=True, help="Apply to this node instead of a backend."
)
_all_option = click.option(
    "--all", "are_all", is_flag=True, help="Apply to all backends of the pool."
)
_yes_option = click.option(
    "--yes",
    "is_sure",
    is_flag=True,
    help="Do not ask for confirmation at a terminal, even for the last backend that serves.",
)
_timeout_option = duration_option(
    "--timeout", "timeout_s", help_text="Wait at most this long, such as 10m; implies --wait."
)
_ignore_option = click.option(
    "--ignore",
    "ignored",
    metavar="NODE",
    multiple=True,
    help="Do not wait for an answer from this node, which serves no clients. May be repeated.",
)


@click.command()
@admin_options
@pool_option
@_node_option
@_all_option
@click.option("--wait", is_flag=True, help="Return only when no node has anything left there.")
@_timeout_option
@duration_option(
    "--move",
    "move_s",
    help_text="After --timeout, move the remaining sessions elsewhere, spread over this time."
    " Tunnels end, and so do event streams, unless you give --cut-after.",
)
@duration_option(
    "--cut-after",
    "cut_after_s",
    help_text="After --move, let event streams and other requests run this long, and then cut"
    " those that are left.",
)
@duration_option(
    "--finish",
    "finish_s",
    help_text="How long requests in flight may take after --move, or after the cut; 1m by default.",
)
@_ignore_option
@_yes_option
@click.argument("backends", metavar="[BACKEND]...", nargs=-1)
def drain(
    client: AdminClient,
    as_json: bool,
    pool: str | None,
    is_node: bool,
    are_all: bool,
    wait: bool,
    timeout_s: float | None,
    move_s: float | None,
    cut_after_s: float | None,
    finish_s: float | None,
    ignored: tuple[str, ...],
    is_sure: bool,
    backends: tuple[str, ...],
) -> int | None:
    """Send no new sessions to each BACKEND, on all nodes.

    It keeps its current sessions. `meshlb ready` undoes this.

    --wait returns when no node has a request, a tunnel or a pin there, and no cookie can come back.
    The exit code is 3 if something is left at the time-out, and 4 if a node has not answered.
    --move closes WebSockets with code 1012, and ends in maintenance. Without --cut-after, it cuts
    no request, except those of a room that outlast its `finish_time`.

    A load-balancer cookie can come back for 1.25 times its `ttl`. A dead node is waited for, as it
    may be serving behind a partition; see --ignore. After a wait, --json prints `moved`,
    `backends`, and the `outcome`: `done`, `timeout`, `unknown`, `interrupted` or `failed`.

    With --node, keep new clients away from this node: its floating addresses move to other nodes,
    and /readyz reports that it is not ready. It remains a member. This lasts until `meshlb ready
    --node` or its next start.
    """
    if move_s is not None and timeout_s is None:
        raise CommandUsageError("--move begins at the time-out; give --timeout too, such as 0s")
    if finish_s is not None and move_s is None:
        raise CommandUsageError("--finish is the time after a move; give --move too")
    if cut_after_s is not None and move_s is None:
        raise CommandUsageError("--cut-after is a time after a move; give --move too")
    should_wait = _should_wait(wait, timeout_s, ignored, is_node=is_node)
    # With --move, the last backend is refused further down.
    if not (is_sure or as_json or is_node or are_all) and move_s is None:
        _confirm_if_last(client, "draining", pool, backends)
    if not should_wait:
        _set_state(client, as_json, "draining", pool, backends, is_node=is_node, are_all=are_all)
        return None
    backend_keys = _selected_backends(client, pool, backends, are_all=are_all)
    waiter = BackendWait(
        client, backend_keys, ignored=ignored, as_json=as_json, cut_after_s=cut_after_s
    )
    if move_s is not None:
        _require_target_for_move(client, backend_keys)
    # Skip the backends that are already out of service. Draining one again would end its
    # maintenance, and restart the wait for its sticky cookies to expire.
    _set_backend_states(client, "draining", waiter.in_service(), is_quiet=as_json)
    if not as_json:
        for pool_name in _pools_of(backend_keys):
            warn_if_no_backend_accepts(client, pool_name)
    finish_s = DEFAULT_FINISH_S if finish_s is None else finish_s
    return waiter.until_empty(timeout_s=timeout_s, move_s=move_s, finish_s=finish_s)


@click.command()
@admin_options
@pool_option
@_node_option
@_all_option
@click.option("--wait", is_flag=True, help="Return only when every node finds the backends up.")
@_timeout_option
@_ignore_option
@click.argument("backends", metavar="[BACKEND]...", nargs=-1)
def ready(
    client: AdminClient,
    as_json: bool,
    pool: str | None,
    is_node: bool,
    are_all: bool,
    wait: bool,
    timeout_s: float | None,
    ignored: tuple[str, ...],
    backends: tuple[str, ...],
) -> int | None:
    """Put each BACKEND back into service, on all nodes.

    It gets sessions again once its health checks pass. With --node, undo `meshlb drain --node`.

    With --wait, a backend stays out of service while it fails its health check. The exit code is 3
    if a backend is not up at the time-out, and 4 if a node has not answered.
    """
    if not _should_wait(wait, timeout_s, ignored, is_node=is_node):
        are_all = are_all and not is_node
        _set_state(client, as_json, "up", pool, backends, is_node=is_node, are_all=are_all)
        return None
    backend_keys = _selected_backends(client, pool, backends, are_all=are_all)
    waiter = BackendWait(client, backend_keys, ignored=ignored, as_json=as_json)
    whole_pool = _pools_of(backend_keys)[0] if are_all else None
    return waiter.until_up(timeout_s=timeout_s, whole_pool=whole_pool)


@click.command()
@admin_options
@pool_option
@_all_option
@_yes_option
@click.argument("backend", required=False)
def maintenance(
    client: AdminClient,
    as_json: bool,
    pool: str | None,
    are_all: bool,
    is_sure: bool,
    backend: str | None,
) -> None:
    """Send no requests to BACKEND, on all nodes.

    Its sessions move when they are next used. `meshlb ready` undoes this.

    With --all, no backend of the pool gets requests: clients get 503, with the page for
    "maintenance" in `error_pages`, and sessions stay where they are. `meshlb ready --all` undoes
    this. A backend that a reload or discovery adds meanwhile is in maintenance too, until you put
    any backend back into service.
    """
    if backend is None and not are_all:
        raise CommandUsageError("name a BACKEND, or use --all")
    backends = () if backend is None else (backend,)
    if not (is_sure or as_json or are_all):
        _confirm_if_last(client, "maintenance", pool, backends)
    _set_state(client, as_json, "maintenance", pool, backends, are_all=are_all)


def _confirm_if_last(
    client: AdminClient, state: str, pool: str | None, backends: Sequence[str]
) -> None:
    """Ask the operator at a terminal first, if clients would be refused without `backends`."""
    # A script cannot answer; it gets a warning with the result.
    if not (backends and sys.stdin.isatty() and sys.stderr.isatty()):
        return
    backend_keys = resolve_backends(client, pool, backends)
    warnings: list[str] = []
    for pool_name in _pools_of(backend_keys):
        path = f"/v1/pools/{quote_path_segment(pool_name)}/impact"
        names = ",".join(name for owner, name in backend_keys if owner == pool_name)
        with suppress(NodeRefusedError):  # A hint must not make its command fail.
            warnings += client.get(path, backends=names, state=state)["warnings"]
    for warning in warnings:
        echo(f"warning: {warning}", err=True)
    if warnings and not click.confirm("Go on anyway?", err=True):
        raise NodeRefusedError("cancelled; nothing was changed")


def _should_wait(
    wait: bool, timeout_s: float | None, ignored: Sequence[str], *, is_node: bool
) -> bool:
    """Return whether the command has to wait; refuse options that do not go with that."""
    should_wait = wait or timeout_s is not None
    if should_wait and is_node:
        raise CommandUsageError("--wait and --timeout are for backends, not for --node")
    if ignored and not should_wait:
        raise CommandUsageError("--ignore is only of use with --wait")
    return should_wait


def _selected_backends(
    client: AdminClient, pool: str | None, backends: Sequence[str], *, are_all: bool
) -> list[BackendKey]:
    """Return the (pool, name) of each backend that the command line names, or that --all means."""
    if bool(backends) == are_all:
        raise CommandUsageError("give either a BACKEND or --all")
    if not are_all:
        return resolve_backends(client, pool, backends)
    pool = resolve_pool(client, pool)
    backend_keys = [(pool, backend.name) for backend in _backends_of(client, pool)]
    if not backend_keys:
        raise NodeRefusedError(f"there is no pool {pool!r}, or it has no backends")
    return backend_keys


def _pools_of(backend_keys: Sequence[BackendKey]) -> list[str]:
    """Return the names of the pools of these backends, each name once."""
    return list(dict.fromkeys(pool for pool, _ in backend_keys))


def _backends_of(client: AdminClient, pool: str) -> list[BackendView]:
    return [
        backend
        for pool_view in fetch_pools(client)
        if pool_view.name == pool
        for backend in pool_view.backends
    ]


def _accepts_new_sessions(
    client: AdminClient, pool: str, leaving: Sequence[BackendKey] = ()
) -> bool:
    """Return whether some backend, apart from those in `leaving`, accepts new sessions of `pool`.

    If a route splits its traffic between `pool` and other pools, their backends count too.
    """
    target_pools = {pool}
    for split in fetch_status(client).splits:
        if split.routes and any(split_pool.name == pool for split_pool in split.pools):
            target_pools.update(
                split_pool.name
                for split_pool in split.pools
                # `meshlb split --move` also puts a backup pool out of use.
                if split_pool.weight or (split_pool.is_backup and not split_pool.moves_sessions)
            )
    return any(
        backend.state == "up" and backend.weight and (pool_view.name, backend.name) not in leaving
        for pool_view in fetch_pools(client)
        if pool_view.name in target_pools
        for backend in pool_view.backends
    )


def _require_target_for_move(client: AdminClient, leaving: Sequence[BackendKey]) -> None:
    """Refuse a move if the sessions of a `leaving` backend would have nowhere to go."""
    for pool in _pools_of(leaving):
        if not _accepts_new_sessions(client, pool, leaving):
            raise NodeRefusedError(
                f"--move needs another backend that takes the new sessions of pool {pool}, and"
                " there is none; nothing was changed"
            )


def warn_if_no_backend_accepts(client: AdminClient, pool: str) -> None:
    """Print a warning if the new clients of `pool` have nowhere to go."""
    if not _accepts_new_sessions(client, pool):
        plain_text.print_line(
            f"no backend of pool {pool} accepts new sessions now: new clients are refused"
        )


def _set_state(
    client: AdminClient,
    as_json: bool,
    state: str,
    pool: str | None,
    backends: Sequence[str],
    *,
    is_node: bool = False,
    are_all: bool = False,
) -> None:
    """Set the state of backends, of all backends of a pool, or of this node; print the result.

    `state` is "up", "draining" (no new sessions) or "maintenance" (no requests at all).
    """
    if are_all and not is_node:
        if backends:
            raise CommandUsageError("give either a BACKEND or --all, not both")
        path = f"/v1/pools/{quote_path_segment(resolve_pool(client, pool))}/state"
        timeout_s = POOL_STATE_TIMEOUT_S
    elif is_node and not (backends or are_all) and pool is None:
        path = "/v1/state"
        timeout_s = NODE_STATE_TIMEOUT_S
    elif backends and not is_node:
        backend_keys = resolve_backends(client, pool, backends)
        answers = _set_backend_states(client, state, backend_keys, is_quiet=as_json)
        if as_json:
            json_result.add_fields(answers[0] if len(backends) == 1 else {"backends": answers})
        elif state != "up":
            _warn_of_side_effects(client, backend_keys, is_draining=state == "draining")
        return
    else:
        raise CommandUsageError("name a BACKEND, or use --node for this node itself")

    # A whole pool, or this node, takes a single request.
    answer = client.send("PUT", path, body={"state": state}, timeout_s=timeout_s)
    if as_json:
        json_result.add_fields(answer)
        return
    _print_confirmation(answer)
    if are_all and state == "draining":
        warn_if_no_backend_accepts(client, answer["pool"])
    if is_node and state == "draining":
        remind_of_dns_record(client)
    elif is_node:
        _print_drained_nodes(client)


def remind_of_dns_record(client: AdminClient) -> None:
    """Remind the operator that DNS may still send clients to the node's own addresses.

    Floating addresses need no reminder, since they move to another node.
    """
    for member in _members_or_empty(client):
        # `client_hosts` has the IP addresses of its listeners, without floating ones.
        if member.is_self and member.client_hosts:
            echo(
                "If your site has a DNS record for this machine"
                f" ({shortened_list(member.client_hosts)}), remove it: clients keep coming until"
                " its TTL has passed.",
                err=True,
            )


def _print_drained_nodes(client: AdminClient) -> None:
    if names := [
        member.name for member in _members_or_empty(client) if member.condition == "drained"
    ]:
        echo(f"still drained: {shortened_list(names)}; run `meshlb ready --node` there", err=True)


def _members_or_empty(client: AdminClient) -> list[MemberView]:
    """Return the members of the cluster; none if the node cannot be asked."""
    try:
        return fetch_member_details(client)
    except NodeRefusedError:
        return []  # A hint must not make its command fail.


def _set_backend_states(
    client: AdminClient, state: str, backend_keys: Sequence[BackendKey], *, is_quiet: bool
) -> list[Any]:
    """Set the state of these backends, and return the node's answers."""
    if state == "up" and len(backend_keys) > 1:
        in_maintenance = {
            (pool.name, backend.name)
            for pool in fetch_pools(client)
            for backend in pool.backends
            if backend.state == "maintenance"
        }
        prepare_to_enable(client.send, backend_keys, in_maintenance)
    answers = []
    for backend_key in backend_keys:
        answer = client.send("PUT", state_path(*backend_key), body={"state": state})
        answers.append(answer)
        if not is_quiet:
            _print_confirmation(answer)
    return answers


def _print_confirmation(answer: Any) -> None:
    """Print the node's confirmation that a state was set."""
    target = "this node"
    if "pool" in answer:
        target = f"{answer.get('backend', 'all backends')} of pool {answer['pool']}"
    plain_text.print_line(f"{target}: {answer['state']}{plain_text.unacknowledged_suffix(answer)}")


def _warn_of_side_effects(
    client: AdminClient, backend_keys: Sequence[BackendKey], *, is_draining: bool
) -> None:
    """Print what operators may not expect once these backends are out of service."""
    for pool in fetch_pools(client):
        if pool.name not in _pools_of(backend_keys):
            continue
        warn_if_no_backend_accepts(client, pool.name)
        # A client that has made only one request has a sticky cookie, but no pin yet. So the pin
        # count understates who may come back.
        if is_draining and (ttl_s := pool.cookie_ttl_s):
            plain_text.print_line(
                "pins do not include clients that have made only one request; those may return"
                f" for {plain_text.format_duration(ttl_s)}, and --wait waits for them too"
            )
