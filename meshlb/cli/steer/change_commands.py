"""The commands that change something: pins, members, or the node itself.

Owns their options and their output. Must not know how requests reach the node (see `client`).
"""

import sys
import time
from typing import Any, Final

import click

from meshlb.cli import plain_text
from meshlb.cli.client import AdminClient, in_path, show_json
from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError, echo
from meshlb.cli.identifiers import the_member, the_pool_of_key
from meshlb.cli.options import admin_options, pool_option, secret_argument
from meshlb.cli.setup.new_node import disable_service, is_service
from meshlb.cli.setup.node_files import CONFIG, let_node_read, local_folder

RELOAD_S_MAX = 90.0
"""New backends are probed first, and a probe may take a minute."""

UPGRADE_S_MAX = 200.0
"""How long the new process may take to start, and again to be ready."""

EARLIER_POLL_S = 0.5
UPGRADE_POLL_S = 0.1


@click.command()
@admin_options
@pool_option
@click.argument("key", callback=secret_argument)
def unpin(client: AdminClient, as_json: bool, pool: str | None, key: str) -> None:
    """Remove the pin of the session KEY on all nodes.

    `-` reads KEY from standard input.
    """
    answer = client.send("DELETE", "/v1/pins", pool=the_pool_of_key(client, pool, key), key=key)
    show_json(answer) if as_json else plain_text.line(_done(answer, "unpinned"))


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
    gone = _lost_majority(client)
    member = member and the_member(client, member)
    if member is None and not gone:
        raise CommandUsageError(
            "name the MEMBER to forget (it may be left out only when the majority is lost)"
        )
    names = gone if member is None else [member]
    if not is_sure and (member is None or member in gone):
        _confirm_forgetting(names, gone)
    answers = [client.send("DELETE", f"/v1/members/{in_path(name)}") for name in names]
    if as_json:
        show_json(answers[0] if member is not None else {"forgotten": names})
        return
    for answer in answers:
        plain_text.line(f"{answer['forgotten']} is forgotten")
    if rest := [name for name in gone if name not in names]:
        plain_text.line(f"still no majority: start or forget {', '.join(rest)} too")


def _lost_majority(client: AdminClient) -> list[str]:
    """Return the unreachable voters if the node has lost the majority."""
    status = client.ask("/v1/status")
    if status.get("quorate", True) or not status.get("voters"):
        return []
    members = client.ask("/v1/members")["members"]
    here = {each["name"] for each in members if each["state"] == "alive"}
    return [name for name in status["voters"] if name not in here]


def _confirm_forgetting(names: list[str], gone: list[str]) -> None:
    """Print what may be lost, and ask for confirmation.

    Raises:
        NodeRefusedError: the user declined, or stdin is not a terminal.
    """
    risk = (
        "this node has lost the majority, because these voters cannot be reached:"
        f" {', '.join(gone)}."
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
    let_node_read()
    answer = client.send("POST", "/v1/reload", timeout_s=RELOAD_S_MAX)
    if as_json:
        show_json(answer)
        return
    for change in answer["changes"] or ["reloaded, including certificates; no setting has changed"]:
        plain_text.line(change)


@click.command()
@click.option(
    "--wait", is_flag=True, help="Return only when no earlier process has a connection left."
)
@admin_options
def upgrade(client: AdminClient, as_json: bool, wait: bool) -> None:
    """Switch the node to the installed version of meshlb.

    A new process takes over, and all connections stay open. Connections with TLS stay in the
    earlier process until they end.
    """
    try:
        failed_before = client.ask("/v1/status")["upgrade"]["failed_at"]
    except NodeRefusedError as refusal:
        if refusal.code != "upgrade_needed":  # See `meshlb.admin.earlier_witness`.
            raise
        failed_before = None
    answer = client.send("POST", "/v1/upgrade", timeout_s=UPGRADE_S_MAX)
    pid, admin = answer["pid"], answer.get("admin")
    deadline = time.monotonic() + UPGRADE_S_MAX
    while time.monotonic() < deadline:
        time.sleep(UPGRADE_POLL_S)
        # The new configuration may move the admin API; after a failed upgrade it has not moved.
        for known in (client, admin and client.moved_to(admin)):
            if known and (version := _version_of(known, pid, failed_before)) is not None:
                done = f"upgraded: process {pid}{version}"
                show_json(answer) if as_json else plain_text.line(done)
                if wait:
                    _wait_for_earlier(known)
                return
    where = f", whose admin API is at {admin}" if admin else ""
    raise NodeRefusedError(
        f"no response from the new process {pid}{where}, within {UPGRADE_S_MAX:g} s"
    )


def _wait_for_earlier(client: AdminClient) -> None:
    """Return once the node has no earlier process.

    Raises:
        NodeRefusedError: the node refuses the token, or has not answered for `UPGRADE_S_MAX`.
    """
    heard_at = time.monotonic()
    while True:
        try:
            upgrade = client.ask("/v1/status")["upgrade"]
        except NodeRefusedError as refusal:
            # The admin API is briefly unavailable during a further upgrade.
            if refusal.code == "unauthorized" or time.monotonic() > heard_at + UPGRADE_S_MAX:
                raise
        else:
            heard_at = time.monotonic()
            if not (upgrade.get("taking_over") or upgrade.get("earlier")):
                return
        time.sleep(EARLIER_POLL_S)


def _version_of(client: AdminClient, pid: int, failed_before: str | None) -> str | None:
    """Return the version of process `pid` as a suffix for the output; None until it is ready.

    Raises:
        NodeRefusedError: the upgrade failed, and the old process keeps running.
    """
    try:
        status = client.ask("/v1/status")
    except NodeRefusedError as refusal:
        if refusal.code != "unauthorized":
            return None  # The admin API is briefly unavailable during the handover.
        # The old process accepted the token, so this is the new one, with a new configuration.
        return ", whose admin API has another token" if _is_ready(client) else None
    if status["pid"] == pid and status["ready"]:
        for sentence in status.get("unserved_pools", {}).values():  # It has read the file again.
            client.warn(sentence)
        return f", meshlb {status['version']}"
    failed = status["upgrade"]
    if failed["failed_at"] not in (None, failed_before):
        raise NodeRefusedError(f"not upgraded, and nothing was lost: {failed['reason']}")
    return None


def _is_ready(client: AdminClient) -> bool:
    """Return whether the node accepts clients; this request needs no token."""
    try:
        return bool(client.ask("/readyz"))
    except NodeRefusedError as refusal:
        return refusal.code == "unfit"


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
    if is_final:
        _leave_for_good(client, as_json)
        return
    if cost := _cost_of_leaving(client):
        echo(f"{cost}.", err=True)
        if sys.stdin.isatty() and not is_sure and not click.confirm("Leave anyway?", err=True):
            raise NodeRefusedError("cancelled; the node keeps running")
    answer = client.send("POST", "/v1/leave")
    if as_json:
        show_json(answer)
        return
    plain_text.line(_done(answer, "leaving"))
    echo(REJOIN_HINT, err=True)


def _leave_for_good(client: AdminClient, as_json: bool) -> None:
    answer = client.send("POST", "/v1/retire")
    folder = local_folder()
    if not (folder and is_service(folder / CONFIG) and disable_service()):
        echo(REJOIN_HINT, err=True)
    elif not as_json:
        plain_text.line("the node has left, and its systemd unit is disabled")
    told = f"{', '.join(answer['forgotten_by'])} will forget it"
    show_json(answer) if as_json else plain_text.line(told)


REJOIN_HINT: Final = (
    "The next boot starts this node again, and it rejoins with a vote. To prevent that, run"
    " `systemctl disable meshlb` on its machine."
)
"""Printed after `leave`, for operators who want to remove the node permanently."""


def _cost_of_leaving(client: AdminClient) -> str:
    """Return the node's warning against leaving; empty if it has none or cannot be asked."""
    try:
        return str(client.ask("/v1/status").get("cost_of_leaving", ""))
    except NodeRefusedError:
        return ""


def _done(answer: Any, word: str) -> str:
    """Return `word` if the response confirms it, else its negation."""
    return word if answer[word] else f"not {word}"
