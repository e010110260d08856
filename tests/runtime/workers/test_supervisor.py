"""A supervisor in this process, its workers in theirs: who serves, who dies, who is told what."""

import contextlib
import os
import signal
import socket
from collections import Counter
from pathlib import Path
from unittest.mock import Mock

import httpx
import pytest
import trio
from structlog.testing import capture_logs

from meshlb.errors import ConfigError
from meshlb.logs.bugs import bugs
from meshlb.model import BackendState
from meshlb.monitoring.facts.reached_limits import limit_usages
from meshlb.workers import health as orders
from meshlb.workers import messages
from meshlb.workers import scoreboard as scoreboard_module
from meshlb.workers import supervisor as supervisor_module
from meshlb.workers import worker_slot as slot_module
from meshlb.workers.channel import Channel
from tests.peers.harness.ports import free_port
from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.sticky import BY_HEADER, KEYED
from tests.runtime.proxy.wire import Origin, Wire
from tests.runtime.workers.team import PATIENCE_S, Team, eventually, refused, working, write_config


async def answer(team: Team, nursery: trio.Nursery) -> None:
    """Let all backends answer with their names."""
    for name, origin in team.origins.items():
        nursery.start_soon(serve, origin, ok(name.encode()))


async def serve(origin: Origin, answer: bytes) -> None:
    async def converse(wire: Wire) -> None:
        heard = b""
        with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while piece := await wire.stream.receive_some():
                heard += piece
                while b"\r\n\r\n" in heard:
                    heard = heard.partition(b"\r\n\r\n")[2]
                    await wire.say(answer)

    async with trio.open_nursery() as nursery:
        with contextlib.suppress(trio.ClosedResourceError):
            while True:
                nursery.start_soon(converse, await origin.accept(talks=False))


async def ask(client: Wire, *fields: bytes) -> str:
    return (await client.response_to(get(b"/", *fields))).body.decode()


async def clients_at_every_worker(team: Team) -> list[Wire]:
    """Clients that have been answered, some of them at each worker."""
    clients: list[Wire] = []
    while not clients or any(worker.connections == 0 for worker in team.workers):
        batch = [await team.exchange() for _ in range(4)]
        for client in batch:
            assert (await client.message()).status == 200
        clients += batch
        await team.settle(len(clients))
    return clients


def counted(team: Team, name: str, **labels: str) -> float:
    """A number as the metrics show it."""
    samples = (sample for family in team.view.metrics() for sample in family.samples)
    return next(each.value for each in samples if (each.name, each.labels) == (name, labels))


def answers_counted(team: Team) -> int:
    """What all workers have answered, those that have ended included."""
    return counted(team, "meshlb_requests_total", listener="web", status="2xx")


async def test_clients_of_all_workers_go_before_an_address_moves(tmp_path, nursery) -> None:
    async with working(tmp_path) as team:
        await answer(team, nursery)
        clients = await clients_at_every_worker(team)
        serving = team.serving
        serving.address_drain.close_after_response()
        await serving.address_drain.drain_addresses([team.address.host], timeout_s=PATIENCE_S)
        for client in clients:
            await client.gone()
        serving.address_drain.keep_connections()
        clients = await clients_at_every_worker(team)
        assert await serving.address_drain.count_long_lived() == {}, (
            "a move costs idle clients nothing"
        )
        await serving.address_drain.cut_addresses([team.address.host], delivery_s=0)
        for client in clients:
            await client.gone()
        assert await ask(await team.client())


async def test_the_answer_to_a_cancelled_command_is_not_taken_for_the_next(tmp_path) -> None:
    async with working(tmp_path) as team:
        await team.exchange()
        await team.settle(1)
        hosts = (team.address.host,)
        with trio.move_on_after(0.05):
            await team.serving.address_drain.drain_addresses(hosts, timeout_s=0.2)
        with trio.move_on_after(0.5) as waiting:
            await team.serving.address_drain.drain_addresses(hosts, timeout_s=PATIENCE_S)
        assert waiting.cancelled_caught, "the request is still in progress"


async def test_every_worker_serves_and_all_know_pins_and_orders(tmp_path: Path, nursery) -> None:
    async with working(tmp_path, "s1", "s2", sticky=BY_HEADER) as team:
        await answer(team, nursery)
        clients = await clients_at_every_worker(team)
        assert os.getpid() not in team.pids
        for number in range(20):
            field = b"X-Key: %d" % number
            assert len({await ask(client, field) for client in clients[:6]}) == 1
        assert Counter(pin.backend for pin in await team.parts.pins.search(None, None, 100)) == {
            "s1": 10,
            "s2": 10,
        }
        assert counted(team, "meshlb_pins_total", outcome="new") == 20
        for number in range(20):  # New ones, at all workers at once.
            for client in clients:
                await client.say(get(b"/", b"X-Key: new-%d" % number))
            assert len({(await client.message()).body for client in clients}) == 1
        for state, others in ((BackendState.MAINTENANCE, {"s2"}), (BackendState.UP, {"s1", "s2"})):
            await team.order("s1", state)  # It holds once all have acknowledged it.
            assert {await ask(client) for client in clients for _ in range(2)} == others


async def test_all_workers_together_keep_to_the_limit_of_connections(tmp_path, nursery) -> None:
    async with working(tmp_path, connections=3) as team:
        await answer(team, nursery)
        served: list[Wire] = []

        async def be_served() -> None:
            client = await team.exchange()
            await client.message()
            served.append(client)

        for _ in range(5):
            nursery.start_soon(be_served)
        await eventually(lambda: len(served) >= 3)
        await served[0].silent()
        assert len(served) == 3
        for client in served[:2]:
            await client.close()
        await eventually(lambda: len(served) == 5)


async def test_a_client_s_address_is_known_to_every_worker(tmp_path, nursery) -> None:
    sticky = '[[pool.app.sticky]]\nby = "source-ip"'
    async with working(tmp_path, "s1", "s2", sticky=sticky) as team:
        await answer(team, nursery)
        waiting = [await team.exchange() for _ in range(30)]
        assert len({(await client.message()).body for client in waiting}) == 1


async def test_a_killed_worker_takes_its_own_clients_with_it_and_nobody_is_refused(
    tmp_path: Path, nursery
) -> None:
    async with working(tmp_path) as team:
        await answer(team, nursery)
        clients = await clients_at_every_worker(team)
        await eventually(lambda: answers_counted(team) == len(clients))
        victim, survivor = team.workers
        assert victim.pid is not None
        os.kill(victim.pid, signal.SIGKILL)
        newcomers = 0
        while team.workers[0].pid in (victim.pid, None) or not team.workers[0].accepting:
            assert await ask(await team.client()) == "s1"
            newcomers += 1
            await trio.sleep(0.01)
        lost = 0
        for client in clients:
            try:
                assert await ask(client) == "s1"
            except AssertionError, trio.BrokenResourceError, ConnectionResetError:
                lost += 1
        assert lost == victim.connections
        assert team.workers[0].restarts == 1
        assert (team.workers[1].pid, team.workers[1].restarts) == (survivor.pid, 0)
        assert newcomers > 0
        answered = 2 * len(clients) - lost + newcomers
        await eventually(lambda: answers_counted(team) == answered)


async def test_the_connections_of_a_backend_are_exact_and_end_with_their_worker(tmp_path) -> None:
    async with working(tmp_path) as team:
        backends, clients = [], []
        for number in range(1, 9):
            clients.append(await team.exchange())
            backend = await team.origins["s1"].accept()
            backends.append(backend)
            await backend.message()
            assert team.connections() == {"s1": number}
        await team.settle(8)
        victim = team.workers[0]
        assert victim.pid is not None
        os.kill(victim.pid, signal.SIGKILL)
        await eventually(lambda: team.connections() == {"s1": 8 - victim.connections})


async def test_a_backend_that_fails_the_clients_of_one_worker_rests_for_all(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    broken = b"HTTP/1.1 500 Broken\r\nContent-Length: 0\r\n\r\n"
    patient = 'failures = 3\nrest = "1h"'
    async with working(tmp_path, "s1", "s2", health=patient) as team:
        nursery.start_soon(serve, team.origins["s1"], broken)
        nursery.start_soon(serve, team.origins["s2"], ok())
        client = await team.exchange()
        while team.view.pools.all()[0].backends[0].state is not BackendState.DOWN:
            await client.message()
            await client.say(get())
        served = 0
        with trio.fail_after(PATIENCE_S):  # The other worker hears of it a moment later.
            while served < 8:  # At both: whoever has more clients leaves them to the other.
                answer = await (await team.exchange()).message()
                served = served + 1 if answer.status == 200 else 0


async def test_least_connections_weighs_what_all_workers_have(tmp_path: Path) -> None:
    async with working(tmp_path, "s1", "s2", "s3", balance="least-connections") as team:
        for number in range(1, 13):
            before = sum(team.connections().values())
            await team.exchange()
            await eventually(lambda before=before: sum(team.connections().values()) > before)
            busy = sorted(team.connections().values())
            assert (sum(busy), busy[-1] - busy[0]) == (number, 0 if number % 3 == 0 else 1)


async def test_a_backend_that_a_worker_cannot_reach_is_probed_at_once(tmp_path, nursery) -> None:
    async with working(tmp_path, "s1", "s2") as team:  # The next probe is due in ten minutes.
        await answer(team, nursery)
        assert await ask(await team.client()) in ("s1", "s2")
        team.origins["s1"].close()
        fresh = [await team.exchange() for _ in range(12)]
        for client in fresh:
            assert (await client.message()).status == 200
        await eventually(lambda: "refused" in team.view.pools.all()[0].backends[0].reason)


async def test_a_reload_reaches_every_worker_and_keeps_its_clients(tmp_path, nursery) -> None:
    async with working(tmp_path, "s1", "s2") as team:
        await answer(team, nursery)
        clients = await clients_at_every_worker(team)
        pids, port = team.pids, free_port()
        only_s2 = {"s2": team.origins["s2"]}
        write_config(team.config, only_s2, workers=2, sticky="", balance="round-robin", port=port)
        old = team.address
        await team.parts.config.reloader.reload()
        assert team.address.port == port
        assert await refused(old)
        assert {await ask(client) for client in clients} == {"s2"}
        assert await ask(await team.client()) == "s2"
        assert team.pids == pids


async def test_a_removed_backend_leaves_the_counters_of_a_worker_that_has_ended(tmp_path, nursery):
    async with working(tmp_path, "s1", workers=1) as team:
        await answer(team, nursery)
        assert await ask(await team.client()) == "s1"
        await eventually(lambda: "app/s1" in repr(team.serving.counters()))
        (victim,) = team.pids
        os.kill(victim, signal.SIGKILL)
        await eventually(lambda: team.pids != [victim] and team.workers[0].accepting)
        assert "app/s1" in repr(team.serving.counters())
        renamed = {"s2": team.origins["s1"]}
        write_config(team.config, renamed, workers=1, sticky="", balance="round-robin")
        await team.parts.config.reloader.reload()
        assert "app/s1" not in repr(team.serving.counters())


async def test_a_worker_that_starts_after_a_reload_has_the_new_settings(tmp_path, nursery) -> None:
    async with working(tmp_path, "s1", "s2", workers=1) as team:
        await answer(team, nursery)
        write_config(
            team.config, {"s2": team.origins["s2"]}, workers=1, sticky="", balance="round-robin"
        )
        await team.parts.config.reloader.reload()
        await team.order("s2", BackendState.MAINTENANCE)
        (victim,) = team.pids
        assert victim is not None
        os.kill(victim, signal.SIGKILL)
        waiting = await team.exchange()  # At a socket that nobody accepts at just now.
        assert (await waiting.message()).status == 503
        await team.order("s2", BackendState.UP)
        assert {await ask(await team.client()) for _ in range(4)} == {"s2"}


async def test_a_worker_that_is_about_to_serve_during_a_reload_serves_by_the_new_settings(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    async with working(tmp_path, "s1", workers=1) as team:
        await answer(team, nursery)
        standby = team.serving._workers._spawner
        await eventually(lambda: standby._spare is not None)
        late, victim = standby._spare.pid, team.pids[0]
        os.kill(late, signal.SIGSTOP)  # It has its first settings to read when others come.
        os.kill(victim, signal.SIGKILL)
        await eventually(lambda: team.pids == [late])
        team.origins["s2"] = Origin()
        nursery.start_soon(serve, team.origins["s2"], ok(b"s2"))
        origins = {"s2": team.origins["s2"]}
        write_config(team.config, origins, workers=1, sticky="", balance="round-robin")
        nursery.start_soon(team.parts.config.reloader.reload)
        await eventually(lambda: team.connections() == {"s2": 0})
        os.kill(late, signal.SIGCONT)
        assert await ask(await team.client()) == "s2"
        assert team.pids == [late]


async def test_a_worker_that_says_nothing_is_ended(tmp_path, monkeypatch, nursery) -> None:
    async with working(tmp_path, workers=1) as team:
        await answer(team, nursery)
        (victim,) = team.pids
        assert victim is not None
        os.kill(victim, signal.SIGSTOP)
        monkeypatch.setattr(slot_module, "SILENT_TICKS_MAX", 3)
        assert await ask(await team.client()) == "s1"
        assert team.pids != [victim]
        assert team.serving.loop_lags[1].largest_s >= slot_module.TICK_S


async def test_a_worker_reports_that_it_has_stood_still(tmp_path) -> None:
    async with working(tmp_path, workers=1) as team:
        os.kill(team.pids[0], signal.SIGSTOP)
        await trio.sleep(1.5)  # An idle worker would have slept for up to a second of it anyway.
        os.kill(team.pids[0], signal.SIGCONT)
        await eventually(lambda: team.serving.loop_lags[1].largest_s > 0.2)
        assert team.serving.loop_lags[1].largest_s > 0.2


async def test_a_worker_that_ends_again_and_again_is_replaced_more_and_more_slowly() -> None:
    pauses = [supervisor_module._restart_delay_s(strikes) for strikes in range(1, 12)]
    assert pauses[:4] == [0.0, 0.1, 0.2, 0.4]
    assert pauses == sorted(pauses)
    assert pauses[-1] == supervisor_module.RESTART_DELAY_S_MAX


async def test_a_drain_lets_requests_end_and_leaves_no_worker(tmp_path: Path) -> None:
    async with working(tmp_path) as team:
        pids = team.pids
        client = await team.exchange()
        idle = await team.client()
        backend = await team.origins["s1"].accept()
        await backend.message()
        team.parts.leave()
        assert await idle.stream.receive_some() == b""
        await backend.answer(client, b"in time")
        address = team.address
        while not await refused(address):  # noqa: ASYNC110 - by other processes
            await trio.sleep(0.01)
    for pid in pids:
        assert pid is not None
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)


async def test_a_pin_that_is_sent_together_with_the_drain_reaches_its_request(
    tmp_path: Path, nursery, monkeypatch
) -> None:
    put, held = Channel.put, {}

    def put_pin_behind_drain(channel, message, fds=()):
        if isinstance(message, messages.ClaimResult):
            held[channel] = message
            return
        put(channel, message, fds)
        if isinstance(message, messages.Drain) and channel in held:
            put(channel, held[channel])

    async with working(tmp_path, sticky=BY_HEADER, shutdown="60s") as team:
        await answer(team, nursery)
        monkeypatch.setattr(Channel, "put", put_pin_behind_drain)
        client = await team.exchange(KEYED)
        await eventually(lambda: bool(held))
        team.parts.leave()
        assert (await client.message()).status == 200


async def test_a_drain_that_takes_too_long_is_cut_short(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(supervisor_module, "DRAIN_GRACE_FRACTION", 0.99)  # On a busy machine, too.
    async with working(tmp_path, shutdown="30s") as team:
        pids = team.pids
        client = await team.exchange()
        backend = await team.origins["s1"].accept()
        await backend.message()
        team.parts.leave()
        assert await client.broken() == b""
    for pid in pids:
        assert pid is not None
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)


async def test_workers_that_were_paused_go_on_with_all_whom_they_have(tmp_path, nursery) -> None:
    async with working(tmp_path, sticky=BY_HEADER) as team:
        await answer(team, nursery)
        clients = await clients_at_every_worker(team)
        pids = team.pids
        await team.serving.handover.pause(())
        waiting = await team.exchange()
        for client in clients:
            await client.say(get(b"/", KEYED))
        await clients[0].silent()
        team.go_on()
        for client in [*clients, waiting]:
            assert (await client.message()).status == 200
        assert team.pids == pids


async def test_a_worker_that_ends_while_paused_is_replaced_afterwards(tmp_path, nursery) -> None:
    async with working(tmp_path) as team:
        await answer(team, nursery)
        await team.serving.handover.pause(())
        victim, survivor = team.pids
        assert victim is not None
        os.kill(victim, signal.SIGKILL)
        await eventually(lambda: team.pids == [None, survivor])
        waiting = await team.exchange()
        await waiting.silent()
        assert team.pids == [None, survivor], "the store may be another process's now"
        team.go_on()
        await eventually(lambda: all(worker.accepting for worker in team.workers))
        assert (await waiting.message()).status == 200


async def test_a_worker_that_is_being_started_during_a_pause_begins_after_it(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    async with working(tmp_path, workers=1) as team:
        await answer(team, nursery)
        standby = team.serving._workers._spawner
        await eventually(lambda: standby._spare is not None)
        template = standby._template._child.pid
        os.kill(template, signal.SIGSTOP)
        for pid in (standby._spare.pid, *team.pids):
            os.kill(pid, signal.SIGKILL)
        await eventually(lambda: team.pids == [None])
        await team.serving.handover.pause(())
        # Where the spare was taken for the new worker before it died, the template was given up.
        with contextlib.suppress(ProcessLookupError):
            os.kill(template, signal.SIGCONT)
        await eventually(lambda: standby._spare is not None)
        assert team.pids == [None]
        team.go_on()
        assert await ask(await team.client()) == "s1"


async def test_a_worker_that_does_not_pause_in_time_is_ended(
    tmp_path: Path, nursery, monkeypatch
) -> None:
    monkeypatch.setattr(orders, "ANSWER_GRACE_S", 0.1)
    monkeypatch.setattr(supervisor_module, "PAUSE_ANSWER_S_MAX", 0.1)
    async with working(tmp_path) as team:
        await answer(team, nursery)
        victim, survivor = team.pids
        assert victim is not None
        os.kill(victim, signal.SIGSTOP)
        await team.serving.handover.pause(())
        await eventually(lambda: team.pids == [None, survivor])
        team.go_on()
        assert await ask(await team.client()) == "s1"


async def test_connections_that_nobody_takes_stay_where_they_are(tmp_path, nursery) -> None:
    async with working(tmp_path) as team:
        await answer(team, nursery)
        clients = await clients_at_every_worker(team)
        await team.serving.handover.pause(())
        pairs = [socket.socketpair() for _ in range(3)]
        for _, theirs in pairs:
            theirs.close()
        hindered = await team.serving.handover.send_connections(
            [ours for ours, _ in pairs], timeout_s=5
        )
        assert len(hindered) == 2
        assert "no process is left" in hindered[0]
        team.go_on()
        for client in clients:
            assert await ask(client) == "s1"


async def test_backends_without_a_place_on_the_board_serve_and_the_log_says_so_once(
    tmp_path, nursery, monkeypatch
) -> None:
    monkeypatch.setattr(scoreboard_module, "BACKENDS_MAX", 1)
    with capture_logs() as logs:
        async with working(tmp_path, "s1", "s2", "s3") as team:
            await answer(team, nursery)
            served = {await ask(await team.client()) for _ in range(12)}
    assert served == {"s1", "s2", "s3"}
    told = [line["backend"] for line in logs if "enforced per worker" in line["event"]]
    assert told == ["s2"]


async def test_a_limit_is_reported_with_the_value_of_the_last_reload(tmp_path) -> None:
    async with working(tmp_path, workers=0, connections=100) as team:
        text = team.config.read_text()
        team.config.write_text(text.replace("max_connections = 100", "max_connections = 7"))
        await team.parts.config.reloader.reload()
        found = limit_usages(team.view.status_sources.limits._parts)
        assert [each.most for each in found if each.limit == "max_connections"] == [7]


@pytest.mark.plants_bug
async def test_a_failed_message_ends_a_worker_only_if_its_rules_would_be_outdated(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with working(tmp_path) as team:
        await answer(team, nursery)
        clients, pids, before = await clients_at_every_worker(team), team.pids, bugs.total
        supervisor = team.serving._workers
        with monkeypatch.context() as planted:
            planted.setattr(orders.HealthFeed, "_send_changes", None)
            await team.order("s1", BackendState.MAINTENANCE)
        assert (await (await team.exchange()).message()).status == 503, "the state was sent again"
        await team.order("s1", BackendState.UP)

        with monkeypatch.context() as planted:
            planted.setattr(supervisor_module, "contents_of", None)
            with pytest.raises(ConfigError):
                await team.parts.config.reloader.reload()
        await team.parts.config.reloader.reload()

        supervisor.send(messages.CloseSurplusTunnels(1, "no such kind"))
        await eventually(lambda: any(bug.error == "ValueError" for bug in bugs.all()))
        status = team.view.status()
        assert "internal_error" in {each.kind for each in status.findings}
        assert "meshlb.workers.control:" in str(status.internal_errors)
        assert counted(team, "meshlb_internal_errors_total") > before
        assert ({await ask(client) for client in clients}, team.pids) == ({"s1"}, pids)

        supervisor.slots[0].send(messages.Reload(0, b"", {}, (), ()))
        await eventually(lambda: team.pids[0] != pids[0] and team.workers[0].accepting)
        assert "EOFError" in {bug.error for bug in bugs.all()}
    bugs.take()


@pytest.mark.plants_bug
async def test_probes_are_answered_until_the_monitoring_can_start(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    transport, before = httpx.AsyncHTTPTransport(uds=str(tmp_path / "admin")), bugs.total
    monkeypatch.setattr("meshlb.lifecycle.monitoring_wiring.Monitor", None)

    async def statuses() -> list[int]:
        return [(await client.get(path)).status_code for path in ("/healthz", "/v1/status")]

    async def probe_and_repair() -> None:
        await eventually(lambda: bugs.total > before)
        assert await statuses() == [200, 500]
        monkeypatch.undo()

    nursery.start_soon(probe_and_repair)
    client = httpx.AsyncClient(transport=transport, base_url="http://localhost", timeout=PATIENCE_S)
    async with client, working(tmp_path, workers=0):
        assert await statuses() == [200, 200]
    bugs.take()


async def test_workers_follow_a_reload_that_cannot_be_undone(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with working(tmp_path) as team:
        await answer(team, nursery)
        text, pids, reloader = team.config.read_text(), team.pids, team.parts.config.reloader
        other = f'[[listener]]\nname = "other"\nbind = "127.0.0.1:{free_port()}"\npool = "app"\n'
        team.config.write_text(text + other)
        await reloader.reload()
        address = team.serving.plane.addresses["other"]
        team.config.write_text(text)
        with monkeypatch.context() as planted, capture_logs() as logs:
            planted.setattr(supervisor_module, "contents_of", failing := Mock(side_effect=OSError))
            with pytest.raises(ConfigError, match="partly applied"):
                await reloader.reload()
            failing.reset_mock()
            await eventually(lambda: failing.call_count > 1)
        assert sum("cannot send the settings" in each["event"] for each in logs) == 1
        with trio.fail_after(PATIENCE_S):
            while True:
                if await refused(address):
                    break
                await trio.sleep(0.1)
        assert ((await (await team.exchange()).message()).status, team.pids) == (200, pids)


@pytest.mark.parametrize("step", ["use_secrets", "_set_up_listener", "contents_of"])
async def test_workers_keep_their_access_rules_if_a_reload_and_its_undo_fail(
    step: str, tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def statuses() -> set[int]:
        return {(await (await team.exchange()).message()).status for _ in range(8)}

    async with working(tmp_path) as team:
        await answer(team, nursery)
        text, reloader = team.config.read_text(), team.parts.config.reloader
        closed = "routes = [{ refuse = 403 }]"
        team.config.write_text(text.replace('pool = "app"', closed))
        await reloader.reload()
        team.config.write_text(text)
        owner = supervisor_module if step == "contents_of" else team.serving.plane
        with monkeypatch.context() as planted:
            planted.setattr(owner, step, Mock(side_effect=OSError))
            with pytest.raises(ConfigError, match="partly applied"):
                await reloader.reload()
        await trio.sleep(2 * supervisor_module.TICK_S)
        await team.serving.wait_for_workers()
        assert await statuses() == {403}
        await reloader.reload()
        assert await statuses() == {200}
