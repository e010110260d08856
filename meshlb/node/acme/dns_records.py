"""Publishes the responses to ACME DNS-01 challenges at other name servers, and removes them again.

A TXT record is set by a dynamic DNS update, or by the user's `dns_command`. Then this module waits
until the name servers have it. `meshlb.node.acme.orders` imports it when it is first needed.
"""

import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog
import trio

from meshlb.config.certificates.dns_challenge import read_tsig_key, record_name, record_text
from meshlb.config.schema.acme_dns import AcmeDnsSettings
from meshlb.errors import AuthorityError, NameServerError
from meshlb.files.disk_threads import in_own_thread
from meshlb.fips_mode import original_environment
from meshlb.model import Address
from meshlb.net.dns.service_records import find_name_servers
from meshlb.net.dns.text_records import query_txt_records, update

COMMAND_S_MAX: Final = 300.0
"""How long the `dns_command` may run before it is killed; it may wait for its DNS provider."""

OUTPUT_BYTES_MAX: Final = 200
"""How much of the end of the command's standard error is kept, to fit in `meshlb status`."""

OUTPUT_S_MAX: Final = 1.0
"""How long to read after the command has exited: a daemon that it started may hold the pipe."""

POLL_S: Final = 2.0
"""The pause between two queries to a name server that lacks a record."""

_HIDDEN_ENV_PREFIXES: Final = ("MESHLB_", "NOTIFY_SOCKET", "LISTEN_", "WATCHDOG_")
"""The prefixes of the node's own environment variables, which the command does not get."""

_log = structlog.get_logger("meshlb.certificates")


class DnsRecords:
    """Adds and removes the TXT records of one `acme` table.

    In all methods, `digests` maps each host name to the digest that answers its challenge.
    """

    def __init__(self, settings: AcmeDnsSettings, program: Path | None) -> None:
        """Store the settings; `program` is this node's `dns_command`, if it has one."""
        self._settings = settings
        self._program = program

    async def publish(self, digests: Mapping[str, bytes]) -> None:
        """Add the records, and wait a limited time until the name servers have them.

        Raises:
            AuthorityError: some records cannot be added; its `blamed` has their host names.
        """
        if faults := await self._change_all(digests, adds=True):
            raise AuthorityError(
                "; ".join(dict.fromkeys(faults.values())),
                # If some records could be added, `was_reached` lets the failing names get a
                # certificate of their own at once.
                was_reached=len(faults) < len(digests),
                ends_order=True,
                blamed=[*faults],
            )
        await self._wait_for_propagation(digests)

    async def remove(self, digests: Mapping[str, bytes]) -> None:
        """Remove the records; one that remains does no harm, and is only logged."""
        if faults := await self._change_all(digests, adds=False):
            _log.warning(
                "cannot remove the DNS records of an ACME challenge",
                names=[*faults],
                reason=next(iter(faults.values())),
            )

    async def _change_all(self, digests: Mapping[str, bytes], *, adds: bool) -> dict[str, str]:
        """Add or remove one record after the other; return the error messages by host name."""
        faults = {}
        for host, digest in digests.items():
            name = record_name(host, self._settings.alias)
            try:
                await self._change_record(name, record_text(digest), adds=adds)
            except (NameServerError, ValueError, OSError) as error:
                faults[host] = f"cannot update {name}: {error}"
            except trio.TooSlowError:  # The remaining names would take as long.
                slow_party = self._settings.server or self._program
                return dict.fromkeys(digests, f"cannot update {name}: {slow_party} timed out")
        return faults

    async def _change_record(self, name: str, text: str, *, adds: bool) -> None:
        """Add or remove one record, by a dynamic DNS update or by the command."""
        server = self._settings.server
        key_file = self._settings.key_file
        if server is not None and key_file is not None:
            key = await in_own_thread(read_tsig_key, key_file, abandon_on_cancel=True)
            await update(server, key, name, text, adds=adds)
        elif self._program is not None:
            await _run_command(
                [str(self._program), "present" if adds else "cleanup", f"{name}.", text]
            )
        else:
            raise NameServerError("set `node.dns_command` in the `own_file` of a running node")

    async def _wait_for_propagation(self, digests: Mapping[str, bytes]) -> None:
        """Wait until all name servers have the records, or until the propagation timeout.

        If this node cannot reach the name servers, it waits for that whole time.
        """
        name = waiting_for = ""
        with trio.move_on_after(self._settings.propagation_timeout_s):
            for host, digest in digests.items():
                name = record_name(host, self._settings.alias)
                waiting_for = "NS records"
                for server in await self._servers_of(name):
                    waiting_for = str(server)
                    while record_text(digest) not in await query_txt_records(server, name):  # noqa: ASYNC110 - DNS can only be polled
                        await trio.sleep(POLL_S)
            return
        _log.warning(
            "the DNS record of an ACME challenge is not visible yet; ordering anyway",
            name=name,
            waiting_for=waiting_for,
        )

    async def _servers_of(self, name: str) -> Sequence[Address]:
        """Return the name servers to poll for `name`; retry until they are found."""
        while True:
            with suppress(NameServerError):
                return self._settings.nameservers or await find_name_servers(name, ())
            await trio.sleep(POLL_S)


async def _run_command(argv: Sequence[str]) -> None:
    """Run the user's program; if it is interrupted, kill it together with its children.

    Raises:
        OSError, NameServerError, trio.TooSlowError: it cannot be started, fails, or hangs.
    """
    process = await trio.lowlevel.open_process(
        argv,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        cwd="/",
        env={
            name: value
            for name, value in original_environment().items()
            if not name.startswith(_HIDDEN_ENV_PREFIXES)
        },
        start_new_session=True,
    )
    output = bytearray()

    async def read_stderr_tail() -> None:
        assert process.stderr is not None
        async with process.stderr:
            async for chunk in process.stderr:
                output[:] = (output + chunk)[-OUTPUT_BYTES_MAX:]

    try:
        with trio.fail_after(COMMAND_S_MAX):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(read_stderr_tail)
                await process.wait()
                nursery.cancel_scope.deadline = trio.current_time() + OUTPUT_S_MAX
    finally:
        if process.returncode is None:
            with suppress(OSError):
                os.killpg(process.pid, signal.SIGKILL)
            with trio.CancelScope(deadline=trio.current_time() + OUTPUT_S_MAX, shield=True):
                await process.wait()
    if process.returncode:
        message = " ".join(output.decode(errors="replace").split()) or "no message"
        raise NameServerError(f"{argv[0]} ended with status {process.returncode}: {message}")
