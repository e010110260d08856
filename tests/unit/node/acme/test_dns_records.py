"""Programs that fail or hang, and records that never appear."""

import os
from contextlib import closing
from pathlib import Path

import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from meshlb.config.schema.acme_dns import AcmeDnsSettings
from meshlb.errors import AuthorityError
from meshlb.model import Address
from meshlb.node.acme.dns_records import COMMAND_S_MAX, OUTPUT_BYTES_MAX, DnsRecords
from tests.fakes.name_server import NameServer

DIGESTS = {"*.shop.test": b"\xfb\xff"}


def records_with(folder: Path, script: str, *servers: Address) -> DnsRecords:
    program = folder / "hook"
    program.write_text(script)
    program.chmod(0o755)
    settings = AcmeDnsSettings.model_construct(
        by="command", nameservers=servers, propagation_timeout_s=0.1
    )
    return DnsRecords(settings, program)


def test_a_failure_is_reported_with_the_end_of_the_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHLB_TOKEN", "secret")
    records = records_with(tmp_path, '#!/bin/sh\n(seq 99999; echo "$*$MESHLB_TOKEN") >&2; exit 3')
    ending = r"status 3: .* present _acme-challenge\.shop\.test\. -_8$"
    with pytest.raises(AuthorityError, match=ending) as raised:
        trio.run(records.publish, DIGESTS)
    assert len(str(raised.value).partition("status 3: ")[2]) <= OUTPUT_BYTES_MAX


def test_a_program_that_cannot_start_fails_the_order_but_not_the_clean_up(tmp_path: Path) -> None:
    records = records_with(tmp_path, "not a program")
    with pytest.raises(AuthorityError, match="Exec format error"):
        trio.run(records.publish, DIGESTS)
    trio.run(records.remove, DIGESTS)


def test_a_program_that_hangs_is_killed_with_its_children(tmp_path: Path) -> None:
    pipe, clock = tmp_path / "pipe", trio.testing.MockClock(rate=1)
    os.mkfifo(pipe)
    records = records_with(tmp_path, f"#!/bin/sh\n(sleep 60; echo alive) > {pipe} &\nwait")

    async def watch() -> None:
        async with await trio.open_file(pipe) as file:
            await trio.testing.wait_all_tasks_blocked(0.2)
            clock.jump(COMMAND_S_MAX)
            assert await file.read() == ""

    async def publish() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            with pytest.raises(AuthorityError, match="timed out"):
                await records.publish(DIGESTS)

    trio.run(publish, clock=clock)


def test_the_order_goes_on_if_the_record_stays_invisible(tmp_path: Path) -> None:
    with closing(NameServer()) as server, capture_logs() as logs:
        records = records_with(tmp_path, "#!/bin/sh\n", Address("127.0.0.1", server.port))
        trio.run(records.publish, DIGESTS)
    assert ["ordering anyway" in each["event"] for each in logs] == [True]
