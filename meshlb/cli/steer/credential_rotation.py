"""`meshlb keys rotate` for admin tokens, the Redis password and the CA.

A rotation has two steps. After the first, the nodes accept both the old and the new credential;
`--finish` then revokes the old one. The nodes generate the new credential themselves, and no
response contains it: see `meshlb.node.config.rotations`.
"""

from typing import Final

import click

from meshlb.cli import json_result, plain_text
from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import NodeRefusedError, advise_rerun_if_interrupted
from meshlb.cli.options import admin_options
from meshlb.monitoring.decoded_views import decode
from meshlb.views import RotationView

ROTATE_TIMEOUT_S: Final = 100.0
"""The time-out of a step, for which all members first validate and then apply the change."""

finish_option = click.option(
    "--finish", is_flag=True, help="Revoke the old one, once all clients have the new one."
)


@click.command()
@admin_options
@finish_option
@click.argument("name", required=False)
def token(client: AdminClient, as_json: bool, finish: bool, name: str | None) -> None:
    """Replace the admin token, or the token NAME of `admin.tokens`.

    All nodes that share this node's token write a new one into its file. They also accept the old
    one until --finish. A node with a token of its own keeps it.
    """
    label = "token" if name is None else f"token {name}"
    _rotate(client, label, "token", finish=finish, as_json=as_json)


@click.command("redis-password")
@admin_options
@finish_option
def redis_password(client: AdminClient, as_json: bool, finish: bool) -> None:
    """Replace the password of Redis clients.

    All nodes write a new one into the `password_file`. They also accept the old one until --finish,
    which disconnects the clients that have logged in with it.
    """
    _rotate(client, "redis-password", "password", finish=finish, as_json=as_json)


@click.command()
@admin_options
@finish_option
def ca(client: AdminClient, as_json: bool, finish: bool) -> None:
    """Replace the CA of the admin API and the Redis port.

    All nodes add a new CA to their ca.pem. With --finish they switch to it, and remove the old one
    from that file. Connections stay open.
    """
    _rotate(client, "ca", "CA", finish=finish, as_json=as_json)


COMMANDS: Final = (token, redis_password, ca)


@advise_rerun_if_interrupted()
def _rotate(client: AdminClient, label: str, noun: str, *, finish: bool, as_json: bool) -> None:
    """Request one step of a rotation, and print which nodes have taken it.

    Args:
        label: the credential as the API and the command line name it, such as "redis-password".
        noun: what the output calls it, such as "password".
    """
    body = {"credential": label, "finish": finish}
    answer = client.send("POST", "/v1/rotations", body=body, timeout_s=ROTATE_TIMEOUT_S)
    step = decode(RotationView, answer)
    state = f"uses only the new {noun}" if finish else f"has the old and the new {noun}"
    lines = [
        *(f"{name} {state}" for name in step.applied_by),
        *(f"{name} does not share this {noun}, and is unchanged" for name in step.own),
        *(f"{name} is away and will catch up when it returns" for name in step.away),
    ]
    if step.is_repeated:
        lines.insert(0, f"This rotation was {'finished' if finish else 'begun'} before.")
    if not (finish or step.failed):
        command = f"meshlb keys rotate {label} --finish"
        lines.append(f"Give {step.file} to your clients, then run `{command}`.")
    elif not step.failed and label == "ca":
        lines.append(f"Give {step.file} to your clients again, so that they drop the old CA.")
    if as_json:
        json_result.add_fields(answer)
    else:
        for line in lines:
            plain_text.print_line(line)
    if step.failed:
        faults = "".join(f"\nmeshlb: {name}: {why}" for name, why in step.failed.items())
        raise NodeRefusedError(f"not in force on all nodes yet; run this again{faults}")
