"""`meshlb webhook test`: has a node post a test message to its webhook."""

from typing import Final

import click

from meshlb.cli import json_result, plain_text
from meshlb.cli.client import AdminClient
from meshlb.cli.options import admin_options

TIMEOUT_S: Final = 150.0
"""How long to wait for the node; its own time-out for the webhook's receiver is shorter."""


@click.group()
def webhook() -> None:
    """Try out the webhook to which findings are posted."""


@webhook.command("test")
@admin_options
def send_test(client: AdminClient, as_json: bool) -> None:
    """Have the node post a test message to its webhook."""
    answer = client.send("POST", "/v1/webhook/test", timeout_s=TIMEOUT_S)
    if as_json:
        json_result.add_fields(answer)
    else:
        plain_text.print_line(
            f"the receiver has accepted a test message from node {answer['node']}"
        )
