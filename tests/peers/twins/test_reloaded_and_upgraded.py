"""A node that is reloaded and upgraded behaves like one that is left alone; see `make twins`."""

import asyncio
import re
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random

import pytest

from tests.peers.harness.child import REPOSITORY
from tests.peers.twins.allowed import ALLOWED
from tests.peers.twins.disturbances import ESSENTIAL, Disturbance, Proceed, upgrade
from tests.peers.twins.stories import KINDS, draw_stories
from tests.peers.twins.trial import Setup, Trial
from tests.peers.twins.twin import Twin
from tests.peers.twins.visit import Story, Visit


def differences(setup: Setup, seeds: range, folder: Path) -> str:
    trial = Trial(setup, seeds, folder)
    asyncio.run(trial.run())
    return "\n".join(map(str, trial.differences))


@pytest.mark.parametrize("workers", [0, 2])
def test_a_node_that_is_reloaded_and_upgraded_behaves_like_its_twin(
    workers: int, tmp_path: Path
) -> None:
    setup = Setup(workers=workers, disturbances=ESSENTIAL)
    assert differences(setup, range(workers, workers + 2), tmp_path) == ""


def test_subscribers_and_queued_requests_are_kept_and_counted_in_an_upgrade(tmp_path: Path) -> None:
    async def publish_on_a_new_connection(visit: Visit) -> None:
        for command in ("SUBSCRIBE {}", "PUBLISH {} news"):
            reader, writer = await visit.connect()
            writer.write(command.format(visit.name).encode() + b"\r\n")
            await visit.see(f"the reply to {command}", reader.readline())
            await visit.hold("subscribed", chance=1)

    subscriber = Story(title="a subscriber", play=publish_on_a_new_connection, protocol="Redis")
    queue = replace(KINDS["queue"](Random()), has_tls=True)
    setup = Setup(
        stories=lambda *_: [subscriber, subscriber, queue],
        disturbances=[Disturbance("an upgrade", upgrade, is_upgrade=True)],
    )
    assert differences(setup, range(16), tmp_path) == ""


def test_a_reload_that_changes_responses_is_reported_with_its_seed_and_step(tmp_path: Path) -> None:
    async def add_field(_: Twin, twin: Twin, proceed: Proceed) -> None:
        field = 'http2 = true\nheaders.set_response.X-Changed = "yes"'
        twin.node.config.write_text(twin.node.config.read_text().replace("http2 = true", field))
        await twin.ask("/v1/reload", "POST")
        await proceed()
        await proceed()

    setup = Setup(
        stories=partial(draw_stories, kinds=["requests"]),
        disturbances=[Disturbance("a real change", add_field)],
    )
    found = differences(setup, range(3, 4), tmp_path)
    assert re.match(r"seed 3: .* step \d+: the client gets the response: fields\n", found)
    assert re.search("second twin: .*x-changed: yes", found)


def test_the_manual_names_the_allowed_differences_and_no_others() -> None:
    manual = (REPOSITORY / "protocol" / "guarantees.md").read_text()
    section = manual.partition("## What an upgrade changes")[2].partition("\n#")[0]
    named = re.findall(r"^1\. (.*)", section, re.MULTILINE)
    assert len(named) == len(ALLOWED)
    assert [
        each.words for each, line in zip(ALLOWED, named, strict=True) if each.words not in line
    ] == []
