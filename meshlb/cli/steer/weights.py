"""`meshlb weight`, which changes a backend's share of the new sessions on all nodes."""

import click

from meshlb.cli import json_result, plain_text
from meshlb.cli.client import AdminClient, backend_path
from meshlb.cli.exit_codes import CommandUsageError
from meshlb.cli.identifiers import resolve_backend
from meshlb.cli.options import admin_options, pool_option
from meshlb.cli.steer.backend_states import warn_if_no_backend_accepts
from meshlb.model import WEIGHT_MAX
from meshlb.text.digits import whole_number


@click.command()
@admin_options
@pool_option
@click.option("--reset", "is_reset", is_flag=True, help="Use the configured weight again.")
@click.argument("backend")
@click.argument("given", metavar="[WEIGHT]", required=False)
def weight(
    client: AdminClient,
    as_json: bool,
    pool: str | None,
    is_reset: bool,
    backend: str,
    given: str | None,
) -> None:
    """Set the WEIGHT of BACKEND, on all nodes.

    WEIGHT is its share of the new sessions, relative to the other backends of the pool: 0 to 1000.
    Existing sessions stay where they are. It lasts through reloads and restarts, until --reset.
    """
    has_weight = given is not None
    if is_reset == has_weight:  # Both, or neither.
        raise CommandUsageError("give either a WEIGHT or --reset")
    body = None if given is None else {"weight": _parse_weight(given)}
    pool, backend = resolve_backend(client, pool, backend)
    path = f"{backend_path(pool, backend)}/weight"
    answer = client.send("DELETE" if is_reset else "PUT", path, body=body)
    if as_json:
        json_result.add_fields(answer)
        return
    source = "as configured" if is_reset else f"configured: {answer['configured_weight']}"
    unacknowledged = plain_text.unacknowledged_suffix(answer)
    plain_text.print_line(
        f"{backend} of pool {pool}: weight {answer['weight']} ({source}){unacknowledged}"
    )
    warn_if_no_backend_accepts(client, pool)


def _parse_weight(text: str) -> int:
    number = whole_number(text, at_most=WEIGHT_MAX)
    if number is None:
        raise CommandUsageError(
            f"WEIGHT must be a whole number from 0 to {WEIGHT_MAX}, not {text!r}"
        )
    return number
