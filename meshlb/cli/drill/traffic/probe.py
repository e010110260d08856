"""Runs the operator's own client, such as `psql`, as the request of a session."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx
import trio

from meshlb.cli.drill.fault import ShellCommand, describe_exit
from meshlb.cli.drill.options import DrillOptions, port_of
from meshlb.cli.drill.traffic.attempt import (
    RESPONSE_BYTES_MAX,
    SERVED,
    DrillSession,
    ProbeError,
    SessionResponse,
    check_response,
)
from meshlb.cli.drill.traffic.connections import open_udp_socket
from meshlb.cli.exit_codes import NodeRefusedError


@asynccontextmanager
async def attempt_probe(
    options: DrillOptions, url: httpx.URL, session: DrillSession
) -> AsyncIterator[SessionResponse]:
    """Run the command of `--probe` against the node at `url`; its output is the response."""
    with trio.fail_after(options.timeout_s):
        # Connecting a UDP socket sends nothing, but finds the local address that the node will see.
        async with open_udp_socket(url, session):
            variables = {
                "DRILL_HOST": url.raw_host.decode(),
                "DRILL_PORT": str(port_of(url)),
                "DRILL_SOURCE": session.address,
                "DRILL_SESSION": session.issued_key or session.name,
            }

    try:
        command = ShellCommand("probe", options.probe, variables)
    except NodeRefusedError as error:
        raise ProbeError(error.format_message()) from None
    try:
        # The command's process has been started, but waits for this call.
        command.release()
        await command.wait(options.timeout_s)
    finally:
        status = command.exit_status
        if status is None:  # The command has timed out, or this task was cancelled.
            with trio.CancelScope(shield=True):
                await command.stop()
        output = command.close(RESPONSE_BYTES_MAX)

    if status is None:
        raise trio.TooSlowError
    if status:
        raise ProbeError(f"the probe {describe_exit(status)}", output)
    # There is no connection to keep open, so holding it is a plain sleep.
    yield SessionResponse(SERVED, check_response(options, session, output.encode()), trio.sleep)
