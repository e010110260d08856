"""Runs the operator's own client, such as `psql`, as the request of a session."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx
import trio

from meshlb.cli.drill.fault import ShellCommand, ending
from meshlb.cli.drill.options import DrillOptions, port_of
from meshlb.cli.drill.traffic.connections import open_datagrams
from meshlb.cli.drill.traffic.visit import (
    RESPONSE_BYTES_MAX,
    SERVED,
    DrillSession,
    ProbeError,
    SessionResponse,
    examine,
)
from meshlb.cli.exit_codes import NodeRefusedError


@asynccontextmanager
async def visit_by_command(
    plan: DrillOptions, url: httpx.URL, session: DrillSession
) -> AsyncIterator[SessionResponse]:
    """Run `--probe` for one node; its output is the response."""
    with trio.fail_after(plan.timeout_s):
        async with open_datagrams(url, session):  # This finds the address that the node will see.
            variables = {
                "DRILL_HOST": url.raw_host.decode(),
                "DRILL_PORT": str(port_of(url)),
                "DRILL_SOURCE": session.address,
                "DRILL_SESSION": session.issued_key or session.name,
            }
    try:
        command = ShellCommand("probe", plan.probe, variables)
    except NodeRefusedError as error:
        raise ProbeError(error.format_message()) from None
    try:
        command.release()
        await command.wait(plan.timeout_s)
    finally:
        if (status := command.status) is None:
            with trio.CancelScope(shield=True):
                await command.stop()
        output = command.close(RESPONSE_BYTES_MAX)
    if status is None:
        raise trio.TooSlowError
    if status:
        raise ProbeError(f"the probe {ending(status)}", output)
    yield SessionResponse(SERVED, examine(plan, session, output.encode()), trio.sleep)
