"""The command line of `meshlb demo`; the demo itself is in `meshlb.demo`.

The options have the names of the fields of `meshlb.demo.director.DemoOptions`.
"""

from typing import Any

import click

from meshlb.cli import json_result
from meshlb.cli.options import SecondsRange
lazy from meshlb.demo.director import DemoOptions, run_demo


@click.command()
@click.option(
    "--nodes", default=3, show_default=True, type=click.IntRange(1, 9), help="The number of nodes."
)
@click.option(
    "--backends",
    default=3,
    show_default=True,
    type=click.IntRange(1, 9),
    help="The number of backends.",
)
@click.option(
    "--clients",
    default=12,
    show_default=True,
    type=click.IntRange(0, 200),
    help="The number of simulated clients.",
)
@click.option(
    "--seconds",
    type=SecondsRange(1.0),
    help="Stop after this many seconds and print a summary.",
)
@click.option(
    "--port",
    default=8080,
    show_default=True,
    type=click.IntRange(1, 65_000),
    help="The HTTP port of the first node.",
)
@click.option(
    "--kill/--no-kill",
    default=True,
    show_default=True,
    help="Kill a node, later a backend, and start each again.",
)
@click.option("--no-browser", is_flag=True, help="Do not open the shop in a browser.")
@json_result.json_option
def demo(**options: Any) -> None:
    """Watch clients keep their backend while nodes die, and their session while backends die.

    Nodes, backends and clients all run on this machine. Exits with 0 only if no client lost its
    basket, or changed its backend without cause.
    """
    raise click.exceptions.Exit(run_demo(DemoOptions(**options)))
