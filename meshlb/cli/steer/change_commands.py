"""The commands unpin, forget, reload, upgrade and leave.

Some imports are inside functions, so that `meshlb reload` starts without loading `meshlb.views`,
the classes for the admin API's responses.
"""

import sys
from typing import Any, Final

import click

from meshlb.cli import json_result, plain_text
from meshlb.cli.client import AdminClient, quote_path_segment
from meshlb.cli.exit_codes import (
    CommandUsageError,
    IncompleteChangeError,
    NodeRefusedError,
    advise_rerun_if_interrupted,
    echo,
    print_error,
)
from meshlb.cli.options import admin_options, pool_option, secret_argument
from meshlb.cli.setup.new_node import disable_service, has_systemd_unit
from meshlb.cli.setup.node_files import CONFIG_FILE, letting_node_read, local_folder, refresh_schema
from meshlb.version import OLDEST_RELEASE
lazy from meshlb.cli.identifiers import resolve_member, resolve_pool_for_key
lazy from meshlb.cli.queries import fetch_members, fetch_status
lazy from meshlb.cli.steer.backend_states import remind_of_dns_record
lazy from meshlb.cli.steer.own_upgrade import upgrade_node, wait_for_old_processes
lazy from meshlb.cli.steer.rolling_upgrade import RollingUpgrade

RELOAD_TIMEOUT_S = 90.0
"""The time-out of a reload, which first probes new backends; a probe may take a minute."""


@click.command()
@admin_options
@pool_option
@click.argument("key", callback=secret_argument)
def unpin(client: AdminClient, as_json: bool, pool: str | None, key: str) -> None:
    """Remove the pin of the session KEY on all nodes.

    `-` reads KEY from standard input.
    """
    answer = client.send(
        "DELETE", "/v1/pins", pool=resolve_pool_for_key(client, pool, key), key=key
    )
    if as_json:
        json_result.add_fields(answer)
    else:
        plain_text.print_line(_outcome_text(answer, "unpinned"))


@click.command()
@admin_options
@click.option(
    "--yes", "is_sure", is_flag=True, help="Do not ask for confirmation, even if data may be lost."
)
@click.argument("member", required=False)
def forget(client: AdminClient, as_json: bool, is_sure: bool, member: str | None) -> None:
    """Remove the dead MEMBER from the cluster.

    Use this for a member that will not come back: it loses its vote, and the records of unpinned
    keys are no longer kept for it.

    If the majority is lost, MEMBER may be left out to forget all unreachable voters. That may lose
    data that only they have, so the command asks for confirmation.
    """
    lost_voters = _voters_lost_with_majority(client)
    member = member and resolve_member(client, member)
    if member is None and not lost_voters:
        raise CommandUsageError(
            "name the MEMBER to forget (it may be left out only when the majority is lost)"
        )
    names = lost_voters if member is None else [member]
    # Forgetting a voter may lose data if the cluster is without a majority.
    may_lose_data = member is None or member in lost_voters
    if not is_sure and may_lose_data:
        _confirm_forgetting(names, lost_voters)
    answers = [client.send("DELETE", f"/v1/members/{quote_path_segment(name)}") for name in names]
    if as_json:
        json_result.add_fields(answers[0] if member is not None else {"forgotten": names})
        return
    for answer in answers:
        plain_text.print_line(f"{answer['forgotten']} is forgotten")
    if still_lost := [name for name in lost_voters if name not in names]:
        plain_text.print_line(f"still no majority: start or forget {', '.join(still_lost)} too")


def _voters_lost_with_majority(client: AdminClient) -> list[str]:
    """Return the unreachable voters if the node has lost the majority, or else an empty list.

    Voters are the members that count towards the majority; a node that reaches it is `quorate`.
    """
    status = fetch_status(client)
    if status.quorate or not status.voters:
        return []
    alive = {member.name for member in fetch_members(client) if member.state == "alive"}
    return [name for name in status.voters if name not in alive]


def _confirm_forgetting(names: list[str], lost_voters: list[str]) -> None:
    """Print what may be lost, and ask for confirmation.

    Raises:
        NodeRefusedError: the user declined, or stdin is not a terminal.
    """
    risk = (
        "this node has lost the majority, because these voters cannot be reached:"
        f" {', '.join(lost_voters)}."
        " Start them if you can. Once all of them are forgotten, the remaining members continue"
        " without them: values and sessions that only the forgotten voters have are lost, and if"
        " those are still running behind a network partition, both sides accept clients"
    )
    if not sys.stdin.isatty():
        raise NodeRefusedError(f"{risk}. Nothing was forgotten; use --yes to confirm")
    echo(f"{risk}.", err=True)
    if not click.confirm(f"Forget {', '.join(names)}?", err=True):
        raise NodeRefusedError("cancelled at the prompt: no member was forgotten")


@click.command()
@admin_options
def reload(client: AdminClient, as_json: bool) -> None:
    """Make the node apply its configuration file again.

    All connections stay open. If the file has errors, all of them are listed and nothing changes.
    """
    # Editors often leave files that only root can read, so give the local node access first.
    with letting_node_read(client):
        answer = client.send("POST", "/v1/reload", timeout_s=RELOAD_TIMEOUT_S)
    if as_json:
        json_result.add_fields(answer)
        return
    for change in answer["changes"] or ["reloaded, including certificates; no setting has changed"]:
        plain_text.print_line(change)


@click.command()
@click.option(
    "--wait", is_flag=True, help="Return only when no earlier process has a connection left."
)
@click.option(
    "--all",
    "is_for_all",
    is_flag=True,
    help="Upgrade each member whose installed version or file needs it, one after the other.",
)
@click.option(
    "--check-for",
    metavar="VERSION",
    help="Only list the options, on all nodes, that you must remove to downgrade to VERSION. If"
    " there are none, warn of what clients would lose.",
)
@admin_options
def upgrade(
    client: AdminClient,
    as_json: bool,
    wait: bool,
    is_for_all: bool = False,
    check_for: str | None = None,
) -> None:
    """Switch the node to the installed version of meshlb.

    A new process takes over, and all connections stay open. Connections with TLS stay in the
    earlier process until they end. If the new process rejects the configuration, exits, or is not
    ready within 60 s, the old one keeps serving. SIGUSR2 does the same as this command.

    With --all, every member first checks its files with its installed program. The command stops at
    the first member that does not come back, and continues there when you run it again.
    """
    if wait and (is_for_all or check_for):
        raise CommandUsageError("--wait is for a single node; leave it out")
    if check_for == "":
        raise CommandUsageError(f"--check-for needs a version, such as {OLDEST_RELEASE}")
    rolling = RollingUpgrade(client, as_json=as_json)
    if check_for:
        result = rolling.check_downgrade(check_for)
        success_message = (
            f"meshlb {check_for} has all options in use at {', '.join(result['checked'])}"
        )
        if as_json:
            json_result.add_fields(result)
        else:
            plain_text.print_line(success_message)
        for warning in result["warnings"]:
            print_error(f"warning: {warning}")
        return
    if is_for_all:
        with advise_rerun_if_interrupted(), letting_node_read(client):
            rolling.run()
        # The JSON Schema for editors, in the local node's folder, has to match the new release.
        refresh_schema()
        if as_json:
            json_result.add_fields(rolling.result)
        rolling.finish()
    else:
        with letting_node_read(client):
            answer, client, description = upgrade_node(client)
        refresh_schema()
        if as_json:
            json_result.add_fields(answer)
        else:
            plain_text.print_line(f"upgraded: {description}")
        if wait:
            wait_for_old_processes(client)


@click.command()
@admin_options
@click.option(
    "--yes",
    "is_sure",
    is_flag=True,
    help="Do not ask for confirmation, even if the majority depends on this node.",
)
@click.option(
    "--forget",
    "is_final",
    is_flag=True,
    help="Remove it permanently: the others end its vote, and its systemd unit is disabled.",
)
def leave(client: AdminClient, as_json: bool, is_sure: bool, is_final: bool) -> None:
    """Make the node drain, leave its cluster and exit.

    Warns first if the other members would lose the majority without it.
    """
    if not as_json:
        remind_of_dns_record(client)
    if is_final:
        _leave_for_good(client, as_json)
        return
    if warning := _warning_against_leaving(client):
        echo(f"{warning}.", err=True)
        if sys.stdin.isatty() and not is_sure and not click.confirm("Leave anyway?", err=True):
            raise NodeRefusedError("cancelled; the node keeps running")
    answer = client.send("POST", "/v1/leave")
    if as_json:
        json_result.add_fields(answer)
        return
    plain_text.print_line(_outcome_text(answer, "leaving"))
    echo(REJOIN_HINT, err=True)


def _leave_for_good(client: AdminClient, as_json: bool) -> None:
    """Have the other members forget the node; disable its systemd unit if it runs here."""
    answer = client.send("POST", "/v1/retire")
    folder = local_folder()
    has_unit = folder is not None and has_systemd_unit(folder / CONFIG_FILE)
    is_disabled = has_unit and disable_service()
    if not is_disabled:
        echo(REJOIN_HINT, err=True)
    elif not as_json:
        plain_text.print_line("the node has left, and its systemd unit is disabled")
    message = f"{', '.join(answer['forgotten_by'])} will forget it"
    if as_json:
        json_result.add_fields(answer)
    else:
        plain_text.print_line(message)
    if has_unit and not is_disabled:
        raise IncompleteChangeError("the node is leaving, but its systemd unit is still enabled")


REJOIN_HINT: Final = (
    "The next boot starts this node again, and it rejoins with a vote. To prevent that, run"
    " `systemctl disable meshlb` on its machine."
)
"""Printed after `leave`, for operators who want to remove the node permanently."""


def _warning_against_leaving(client: AdminClient) -> str:
    """Return the node's warning against leaving; empty if it has none or cannot be asked."""
    try:
        return fetch_status(client).cost_of_leaving
    except NodeRefusedError:
        return ""


def _outcome_text(answer: Any, field: str) -> str:
    """Return the name of a boolean field of `answer`, with "not" in front if it is false."""
    return field if answer[field] else f"not {field}"
