"""`meshlb keys`: rotates the secrets with which the members encrypt their traffic.

A rotation installs the new secret on all members, makes them use it, and removes the old one. These
steps can be run together or one by one. The node decides whether a step is safe. No error message
repeats a secret.
"""

import base64
import functools
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from meshlb.cli import json_result, plain_text
from meshlb.cli.client import AdminClient
from meshlb.cli.commands import CommandGroup
from meshlb.cli.exit_codes import NodeRefusedError, advise_rerun_if_interrupted
from meshlb.cli.inspect import show
from meshlb.cli.options import admin_options, secret_argument
from meshlb.cli.setup.node_files import CONFIG_FILE, DEFAULT_FOLDER
from meshlb.cli.steer import credential_rotation
from meshlb.monitoring.decoded_views import decode, decode_each
from meshlb.views import KeyStep, KeyView
lazy from meshlb.cli.setup.theft import replace_stolen
lazy from meshlb.model import CLUSTER_SECRET_BYTES
lazy from meshlb.wire.seal import key_id_of

KEY_ID = re.compile(r"[0-9a-fA-F]{8}")
"""Matches the public id of a secret, as `meshlb keys list` shows it."""

ROTATE_TIMEOUT_S = 60.0
"""How long a node may take for the three steps of a rotation."""

force_option = click.option(
    "--force",
    is_flag=True,
    help="Proceed even if some members have not completed the previous step. A member that then"
    " shares no secret with the others is rejected until its configuration has one.",
)


@click.group(cls=CommandGroup)
def keys() -> None:
    """Replace the cluster's secret or another credential.

    `rotate` does the whole job. `install`, `use` and `remove` are single steps for the secret, each
    on all members. KEY is the id that `list` shows, the secret itself in base64, or - to read the
    secret from stdin, where no other user of the machine can see it.
    """


@keys.command("list")
@admin_options
def list_keys(client: AdminClient, as_json: bool) -> None:
    """List the ids of the secrets, and how each member uses them."""
    answer = client.get("/v1/keys")
    if as_json:
        json_result.add_fields(answer)
    else:
        show.keys(decode_each(KeyView, answer["keys"]))


@keys.command()
@admin_options
@click.argument("key", metavar="SECRET", callback=secret_argument)
def install(client: AdminClient, as_json: bool, key: str) -> None:
    """Add a new SECRET on all members: base64, or - for stdin."""
    secret = _decode_secret(key)
    text = base64.b64encode(secret).decode()
    _report_step(client.send("POST", "/v1/keys", body={"secret": text}), "holds", as_json=as_json)


@keys.command()
@admin_options
@force_option
@click.argument("key", callback=secret_argument)
def use(client: AdminClient, as_json: bool, force: bool, key: str) -> None:
    """Make all members seal (encrypt) with KEY.

    Refused until it is installed on all live members.
    """
    body = {"use": True, "force": force}
    answer = client.send("PUT", f"/v1/keys/{_key_id(key)}", body=body)
    _report_step(answer, "seals with", as_json=as_json)


@keys.command()
@admin_options
@force_option
@click.argument("key", callback=secret_argument)
def remove(client: AdminClient, as_json: bool, force: bool, key: str) -> None:
    """Remove KEY from all members.

    Refused while a member or a stopped voter may still need it, and while clients may have cookies
    sealed with KEY, which would become invalid.
    """
    answer = client.send("DELETE", f"/v1/keys/{_key_id(key)}", force="true" if force else "false")
    _report_step(answer, "has removed", as_json=as_json)


def _only_without_subcommand(function: Callable[..., None]) -> Callable[..., None]:
    """Decorate a click group's function so that it runs only if no subcommand is given.

    With a subcommand, the group's own options are refused, since they would have no effect.
    """

    @functools.wraps(function)
    def wrapper(**options: Any) -> None:
        context = click.get_current_context()
        if (subcommand := context.invoked_subcommand) is None:
            function(**options)
        elif options["stolen"]:
            raise click.UsageError(f"--stolen replaces all credentials; leave out `{subcommand}`")
        elif ParameterSource.COMMANDLINE in map(context.get_parameter_source, options):
            raise click.UsageError(f"expected the options after `{subcommand}`")

    return wrapper


@keys.group(cls=CommandGroup, invoke_without_command=True)
@_only_without_subcommand
@admin_options
@click.option("--stolen", is_flag=True, help="Replace all credentials of this machine.")
@click.option(
    "--code",
    type=click.Choice(["-"]),
    callback=secret_argument,
    help="Read the code that the first machine has printed from stdin.",
)
@click.option(
    "--folder",
    type=click.Path(path_type=Path),
    default=DEFAULT_FOLDER,
    show_default=True,
    help="The folder with the node's configuration files.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Drop the stolen secrets now; machines without the code are cut off.",
)
@click.option(
    "--reviewed",
    is_flag=True,
    help="Go on although the configuration looks as if a thief changed it.",
)
@advise_rerun_if_interrupted()
def rotate(
    client: AdminClient,
    code: str | None,
    folder: Path,
    *,
    as_json: bool,
    stolen: bool,
    force: bool,
    reviewed: bool,
) -> None:
    """Replace one credential on all nodes, or all of them after a theft.

    A thief could read whatever nodes send to each other. So after a theft, which a leaked admin
    token is, run `rotate --stolen` as root on one machine, and give the code that it prints to
    `rotate --stolen --code -` on each other one.
    """
    if not stolen:
        raise click.UsageError("expected the name of a credential, or --stolen")
    config = folder.absolute() / CONFIG_FILE
    replace_stolen(client, config, code, force=force, is_reviewed=reviewed, as_json=as_json)


# Add the subcommands `token`, `redis-password` and `ca`.
for _command in credential_rotation.COMMANDS:
    rotate.add_command(_command)


@rotate.command("secret")
@admin_options
@click.option(
    "--force",
    is_flag=True,
    help="Proceed although a member is away or cannot write its `secrets_file`. It is locked out"
    " when it returns or loses its data_dir, until it gets that file from another member.",
)
@click.argument("key", metavar="[SECRET]", required=False, callback=secret_argument)
@advise_rerun_if_interrupted()
def rotate_secret(client: AdminClient, as_json: bool, force: bool, key: str | None) -> None:
    """Replace the cluster's secret on all members; no session is lost.

    Each node updates its `secrets_file`. If another tool owns that file, add a new SECRET there
    first, and give it here: base64, or - for stdin.
    """
    body = {} if key is None else {"secret": base64.b64encode(_decode_secret(key)).decode()}
    answer = client.send(
        "PUT", "/v1/keys", body=body, timeout_s=ROTATE_TIMEOUT_S, force=str(force).lower()
    )
    _report_step(
        answer, "has replaced its secret with", as_json=as_json, away="is away and locked out"
    )


def _report_step(
    answer: Any,
    verb: str,
    *,
    as_json: bool,
    away: str = "is away and will catch up when it returns",
) -> None:
    """Print the members that have acknowledged a step; exit with 1 if a live member has not.

    Args:
        verb: what each of them has done with the key, such as "has removed".
        away: what to say of each dead member.
    """
    step = decode(KeyStep, answer)
    if as_json:
        json_result.add_fields(answer)
    else:
        for name in step.acknowledged:
            plain_text.print_line(f"{name} {verb} {step.id}")
        for name in step.away:
            plain_text.print_line(f"{name} {away}")
    if step.waiting_for:
        names = ", ".join(step.waiting_for)
        raise NodeRefusedError(
            f"key {step.id}: not acknowledged yet by {names}; check with `meshlb keys list`"
        )


def _decode_secret(text: str) -> bytes:
    """Decode the secret in `text`; errors do not reveal it."""
    try:
        secret = base64.b64decode(text.strip(), validate=True)
    except ValueError:
        secret = b""
    if len(secret) != CLUSTER_SECRET_BYTES:
        raise click.UsageError(
            "expected a secret of 32 bytes in base64; `meshlb keygen` prints one"
        )
    return secret


def _key_id(text: str) -> str:
    """Return the id of a key, given either its id or the secret itself."""
    if KEY_ID.fullmatch(text):
        return text.lower()
    return key_id_of(_decode_secret(text)).hex()
