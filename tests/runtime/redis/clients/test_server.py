"""Clients that do not read, do not say who they are, or send what is no request."""

import contextlib
import errno
import time
from collections import Counter
from contextlib import closing
from typing import Any
from unittest.mock import Mock

import pytest
import trio

from meshlb.model import NodeName
from meshlb.net.sockets.tcp import address_of, bind_tcp
from meshlb.node.redis.redis_service import RedisService
from meshlb.redis.clients import connection, login_deadline, server
from meshlb.redis.clients.connection import ARGUMENTS_MAX, UNAUTHENTICATED_BYTES_MAX
from meshlb.redis.protocol.resp import array, bulk
from meshlb.redis.pubsub.hub import Hub
from meshlb.redis.pubsub.payloads import PUBLICATIONS
from meshlb.redis.pubsub.subscriptions import SubscribedName, SubscriptionKind
from meshlb.redis.time_slices import STEPS_PER_SLICE, TIME_SLICE_S_MAX
from tests.fakes.peer_links import NoLinks
from tests.fakes.redis_client import Ear
from tests.fakes.values import ValuesInMemory
from tests.runtime.cluster.kit import PATIENCE_S, until
from tests.runtime.proxy.patience import patient_reactor
from tests.runtime.redis.kit import FREE, Client, connected, request, serving
from tests.tasks import running_tasks

NEWS = SubscribedName(SubscriptionKind.CHANNEL, b"news")


def alone() -> Hub:
    return Hub(NoLinks())


async def test_a_subscriber_that_does_not_read_is_cut_off_and_delays_nobody(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connection, "OUTBOX_BYTES_MAX", 1_000_000)
    hub, message = alone(), bytes(100_000)
    async with (
        serving(hub) as address,
        connected(address) as slow,
        connected(address) as fast,
        connected(address) as publisher,
    ):
        for client in (slow, fast):
            await client.ask("SUBSCRIBE", "news")
        heard = array([bulk(b"message"), bulk(b"news"), bulk(message)])
        while not hub.counters.cut_off:
            await publisher.ask("PUBLISH", "news", message)
            assert await fast.read_until(heard) == heard
        await until(lambda: hub.local_subscription_count() == 1)
        assert await publisher.ask("PUBLISH", "news", message) == b":1\r\n"


async def test_a_subscriber_that_does_not_read_is_reset_before_its_address_moves() -> None:
    reactor = patient_reactor()
    with bind_tcp(FREE) as sock, closing(reactor):
        server_ = server.RedisServer(alone(), None, reactor=reactor, password=None)
        async with running_tasks(reactor.run), trio.open_nursery() as clients:
            await clients.start(server_.run, sock)
            async with connected(address_of(sock)) as slow:
                await slow.ask("SUBSCRIBE", "news")
                (found,) = server_.clients_at([FREE.host])
                async with connected(address_of(sock)) as publisher:
                    for _ in range(10):
                        await publisher.ask("PUBLISH", "news", bytes(100_000))
                found.cut_for_move()
                with pytest.raises(trio.BrokenResourceError):
                    await slow.read_to_the_end()
            server_.stop()


async def test_a_changed_password_also_applies_to_connected_clients() -> None:
    reactor = patient_reactor()
    with bind_tcp(FREE) as sock, closing(reactor):
        server_ = server.RedisServer(alone(), ValuesInMemory(), reactor=reactor, password="old")
        address = address_of(sock)
        async with running_tasks(reactor.run), trio.open_nursery() as clients:
            await clients.start(server_.run, sock)
            async with (
                connected(address) as idle,
                connected(address) as subscriber,
                connected(address) as undecided,
            ):
                for client in (idle, subscriber):
                    assert await client.ask("AUTH", "old") == b"+OK\r\n"
                await subscriber.ask("SUBSCRIBE", "news")
                server_.use_password("old")
                assert await idle.ask("PING") == b"+PONG\r\n"
                server_.use_password("new")
                for client in (idle, subscriber, undecided):
                    assert not await client.read_to_the_end()
            async with connected(address) as late:
                await late.stream.send_all(request("AUTH", "old"))
                assert (await late.read_until(b"\r\n")).startswith(b"-WRONGPASS")
                assert await late.ask("AUTH", "new") == b"+OK\r\n"
            server_.stop()


async def test_the_end_of_a_rotation_cuts_only_the_old_password_also_after_an_upgrade() -> None:
    reactor = patient_reactor()
    with bind_tcp(FREE) as sock, closing(reactor):
        server_, successor = (
            server.RedisServer(alone(), ValuesInMemory(), reactor=reactor, password="old")
            for _ in range(2)
        )
        async with running_tasks(reactor.run) as nursery:
            await nursery.start(server_.run, sock)
            async with connected(address_of(sock)) as stale, connected(address_of(sock)) as fresh:
                for client in (stale, fresh):
                    assert await client.ask("AUTH", "old") == b"+OK\r\n"
                for each in (server_, successor):
                    each.use_password("new", server.password_digest("old"))
                assert await fresh.ask("AUTH", "new") == b"+OK\r\n"
                successor.adopt(await server_.pause_for_upgrade(timeout_s=60))
                server_.stop()
                await nursery.start(successor.run, sock)
                assert await stale.ask("PING") == b"+PONG\r\n"
                successor.use_password("new")
                assert not await stale.read_to_the_end()
                assert await fresh.ask("PING") == b"+PONG\r\n"


async def test_clients_stay_when_a_reload_or_an_upgrade_removes_the_password() -> None:
    reactor = patient_reactor()
    with bind_tcp(FREE) as sock, closing(reactor):
        server_ = server.RedisServer(alone(), ValuesInMemory(), reactor=reactor, password="old")
        successor = server.RedisServer(alone(), ValuesInMemory(), reactor=reactor, password=None)
        async with running_tasks(reactor.run) as nursery:
            await nursery.start(server_.run, sock)
            async with connected(address_of(sock)) as client:
                assert await client.ask("AUTH", "old") == b"+OK\r\n"
                successor.adopt(await server_.pause_for_upgrade(timeout_s=60))
                server_.stop()
                await nursery.start(successor.run, sock)
                assert await client.ask("PING") == b"+PONG\r\n"
            await until(lambda: not successor.counters.clients)
            successor.use_password("new")
            async with connected(address_of(sock)) as client:
                assert await client.ask("AUTH", "new") == b"+OK\r\n"
                successor.use_password(None)
                assert await client.ask("RESET") == b"+RESET\r\n"
                assert await client.ask("PING") == b"+PONG\r\n"


async def test_who_leaves_gets_the_last_answer_and_then_the_end() -> None:
    async with serving() as address, connected(address) as client:
        await client.stream.send_all(request("PING") + request("QUIT") + request("PING"))
        assert await client.read_to_the_end() == b"+PONG\r\n+OK\r\n"


async def test_a_client_that_closes_its_side_gets_all_answers() -> None:
    async with serving() as address, connected(address) as client:
        await client.stream.send_all(request("PING"))
        await client.stream.send_eof()
        assert await client.read_to_the_end() == b"+PONG\r\n"


async def test_a_malformed_request_is_answered_and_ends_the_connection() -> None:
    async with serving() as address, connected(address) as client:
        await client.stream.send_all(request("PING") + b"GET / HTTP/1.1\r\n\r\n")
        answer = await client.read_to_the_end()
        assert answer.startswith(b"+PONG\r\n-ERR Protocol error: this port speaks")


async def test_a_message_reaches_who_has_subscribed_just_before_without_an_answer_yet() -> None:
    async with serving() as address, connected(address) as listener, connected(address) as speaker:
        for number in range(100):
            await listener.stream.send_all(request("SUBSCRIBE", f"room-{number}"))
            reply = await speaker.ask("PUBLISH", f"room-{number}", "I am here")
            assert reply == b":1\r\n"
            await listener.read_until(b"I am here\r\n")


async def test_health_checks_may_send_plain_lines() -> None:
    async with serving(password="open-sesame") as address, connected(address) as client:
        await client.stream.send_all(b"AUTH open-sesame\nping\n\r\ninfo replication\r\nQUIT\n")
        answer = await client.read_to_the_end()
        assert answer.startswith(b"+OK\r\n+PONG\r\n$")
        assert b"\r\nrole:master\r\n" in answer
        assert answer.endswith(b"+OK\r\n")


@pytest.mark.parametrize("request_count", [1, 40])
async def test_replies_may_be_larger_than_what_subscribers_may_leave_unread(
    monkeypatch: pytest.MonkeyPatch, request_count: int
) -> None:
    monkeypatch.setattr(connection, "OUTBOX_BYTES_MAX", 1_000_000)
    value = bytes(500_000)
    async with serving(values=ValuesInMemory()) as address, connected(address) as client:
        await client.ask("SET", "a", value)
        gets = request("MGET", *["a"] * 40) if request_count == 1 else request("GET", "a") * 40
        await client.stream.send_all(gets + request("PING", "end"))
        assert (await client.read_until(b"end\r\n")).count(value) == 40


async def test_a_client_that_does_not_read_its_replies_gets_no_further_ones() -> None:
    async with serving(values=ValuesInMemory()) as address, connected(address) as client:
        await client.ask("SET", "a", bytes(500_000))
        await client.stream.send_all((request("INCR", "n") + request("GET", "a")) * 50)
        async with connected(address) as other:
            for _ in range(200):  # So many turns would be enough for all.
                answered = await other.ask("GET", "n")
        assert int(answered.split(b"\r\n")[1]) < 50
        await client.read_until(b"\r\n:50\r\n")


async def test_a_client_that_sends_too_much_can_read_the_refusal() -> None:
    async with serving() as address, connected(address) as client:
        value = bytes(connection.REQUEST_BYTES_MAX)
        await client.stream.send_all(request("SET", "a", value))
        answer = await client.read_to_the_end()
        assert answer.startswith(b"-ERR Protocol error: a request may have at most")


async def test_a_client_without_the_password_may_send_little_and_stay_for_a_moment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with serving(password="x") as address:
        async with connected(address) as client:
            await client.stream.send_all(request("AUTH", "x" * 20_000))
            assert b"at most" in await client.read_to_the_end()
        monkeypatch.setattr(login_deadline, "LOGIN_TIMEOUT_S", 0.01)
        async with connected(address) as client:
            assert await client.read_to_the_end() == b""


async def test_a_password_that_has_come_in_time_counts_though_the_node_reads_it_late(
    mock_clock: trio.testing.MockClock,
) -> None:
    async with serving(password="x") as address, connected(address) as client:
        await trio.testing.wait_all_tasks_blocked(0.01)
        client.stream.socket._sock.send(request("AUTH", "x"))
        mock_clock.jump(1.5 * login_deadline.LOGIN_TIMEOUT_S)
        assert await client.read_until(b"+OK\r\n") == b"+OK\r\n"
        assert await client.ask("PING") == b"+PONG\r\n"


async def test_much_may_follow_a_password_in_the_same_breath() -> None:
    channels = [f"channel {number}" for number in range(1_000)]
    async with serving(password="x") as address, connected(address) as client:
        await client.stream.send_all(request("AUTH", "x") + request("SUBSCRIBE", *channels))
        assert (await client.ask("PING")).startswith(b"+OK\r\n*3\r\n$9\r\nsubscribe")


async def test_clients_without_the_password_replace_each_other_but_no_other_client(
    monkeypatch: pytest.MonkeyPatch, mock_clock: trio.testing.MockClock
) -> None:
    monkeypatch.setattr(server, "UNAUTHENTICATED_MAX", 1)
    async with serving(password="x") as address, connected(address) as known:
        assert await known.ask("AUTH", "x") == b"+OK\r\n"
        async with connected(address) as older, connected(address) as newer:
            assert await older.read_to_the_end() == b""
            assert await newer.ask("AUTH", "x") == b"+OK\r\n"
        assert await known.ask("PING") == b"+PONG\r\n"


async def test_one_client_too_many_is_told_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "CLIENTS_MAX", 1)
    async with serving() as address, connected(address) as first:
        await first.ask("PING")
        async with connected(address) as second:
            assert await second.read_to_the_end() == b"-ERR max number of clients reached\r\n"
        await first.stream.aclose()
        answer = b""
        while answer != b"+OK\r\n":
            async with connected(address) as third:
                # Who is refused before it is read may see a reset instead of the reason.
                with contextlib.suppress(trio.BrokenResourceError):
                    await third.stream.send_all(request("QUIT"))
                    answer = await third.read_to_the_end()


async def test_a_broken_connection_ends_its_subscriptions() -> None:
    hub = alone()
    async with serving(hub) as address:
        async with connected(address) as client:
            await client.ask("SUBSCRIBE", "news")
            assert hub.local_subscription_count() == 1
            await trio.aclose_forcefully(client.stream)
        await until(lambda: hub.local_subscription_count() == 0)


class Turns(NoLinks):
    """What a hub tells other nodes, by the turn of trio's loop in which it does."""

    def __init__(self, publication_s: float = 0.0) -> None:
        self.turn, self._publication_s = 0, publication_s
        self.publications, self.names = Counter[int](), Counter[int]()

    async def count(self) -> None:
        while True:
            await trio.lowlevel.checkpoint()
            self.turn += 1

    def post(self, topic: object, *told: Any, to: NodeName | None = None) -> None:
        if topic == PUBLICATIONS:
            self.publications[self.turn] += 1
            if self._publication_s:
                time.sleep(self._publication_s)
        else:
            self.names[self.turn] += sum(len(each.changed) for each in told)


async def most_publications_in_a_turn(turns: Turns, count: int) -> int:
    async with (
        serving(Hub(turns)) as address,
        connected(address) as client,
        running_tasks(turns.count),
    ):
        await client.ask("PING")
        await client.stream.send_all(request("PUBLISH", "a", "") * count)
        await client.ask("PING")
    assert turns.publications.total() == count
    return max(turns.publications.values())


async def test_a_client_with_many_requests_lets_others_have_their_turn() -> None:
    turns = Turns(publication_s=TIME_SLICE_S_MAX / 16)  # The reactor yields by time, not by count.
    assert await most_publications_in_a_turn(turns, 400) <= 2 * connection.REQUESTS_PER_SLICE_MAX


async def test_pipelined_publications_share_batches_of_a_limited_size() -> None:
    reactor, batches = patient_reactor(), Counter[int]()

    class Counting(NoLinks):
        def post(self, topic: object, *told: Any, to: NodeName | None = None) -> None:
            batches[reactor.batch] += topic == PUBLICATIONS

    async with serving(Hub(Counting()), reactor=reactor) as address, connected(address) as client:
        await client.stream.send_all(request("PUBLISH", "a", "") * 2_000)
        await until(lambda: batches.total() == 2_000)
    assert 2 < max(batches.values()) <= 2 * connection.REQUESTS_PER_SLICE_MAX


async def test_a_client_with_many_subscriptions_lets_others_have_their_turn() -> None:
    turns = Turns()
    hub = Hub(turns)
    channels = [f"channel {number}" for number in range(10 * STEPS_PER_SLICE)]
    async with (
        serving(hub) as address,
        connected(address) as client,
        running_tasks(turns.count),
    ):
        for command in ("SUBSCRIBE", "UNSUBSCRIBE", "SUBSCRIBE"):
            answer = await client.ask(command, *channels)
            assert answer.count(command.lower().encode()) == len(channels)
        hub.on_postings_missed(NodeName("b"))
        await until(lambda: turns.names.total() == 4 * len(channels))
        await trio.aclose_forcefully(client.stream)
        await until(lambda: turns.names.total() == 5 * len(channels))
    # Several tasks may each have done a part between two turns of the counting one.
    assert max(turns.names.values()) <= len(channels) / 2


async def test_a_message_for_many_reaches_all_of_them_in_one_order() -> None:
    hub = alone()
    many = [Ear() for _ in range(3 * STEPS_PER_SLICE)]
    for ear in many:
        hub.subscribe(ear, [NEWS])
    async with serving(hub) as address, trio.open_nursery() as nursery:
        for number in range(4):

            async def publish(message: bytes) -> None:
                async with connected(address) as client:
                    assert await client.ask("PUBLISH", "news", message) == b":%d\r\n" % len(many)

            nursery.start_soon(publish, b"%d" % number)
    assert len(many[0].heard) == 4
    assert all(ear.heard == many[0].heard for ear in many)


async def test_info_tells_what_the_node_counts() -> None:
    async def info(client: Client) -> dict[str, int]:
        lines = (await client.ask("INFO")).decode().split("\r\n")
        pairs = (line.partition(":")[::2] for line in lines)
        return {name: int(text) for name, text in pairs if text.isdigit()}

    values = ValuesInMemory()
    async with serving(values=values) as address, connected(address) as client:
        async with connected(address) as other:
            await other.ask("SET", "a", "x" * 1_000)
            await other.stream.send_all(request("XREAD", "BLOCK", "0", "STREAMS", "x", "$"))
            with trio.fail_after(PATIENCE_S):
                while not (found := await info(client))["blocked_clients"]:
                    pass
            assert found["connected_clients"] == found["total_connections_received"] == 2
            assert found["used_memory"] == values.size_bytes > 1_000
            assert found["maxmemory"] == values.room_bytes

            for _ in range(3):  # From the second time on, the request is known by its bytes.
                await client.stream.send_all(request("GET", "a"))
                await client.read_until(b"x\r\n")
            await client.ask("NONSENSE")
            before, found = found, await info(client)
            pings = 2  # `ask` sends one behind each request.
            assert found["total_commands_processed"] - before["total_commands_processed"] == (
                3 + 1 + pings
            )
        with trio.fail_after(PATIENCE_S):
            while (found := await info(client))["connected_clients"] > 1:
                pass
        assert found["blocked_clients"] == 0
        assert found["total_connections_received"] == 2


@pytest.mark.parametrize("command", ["SRANDMEMBER s", "HRANDFIELD h", "ZRANDMEMBER z"])
async def test_who_draws_by_chance_again_gets_others(command: str) -> None:
    names = [f"n{number}" for number in range(10, 99)]
    pairs = [word for name in names for word in ("1", name)]
    async with serving(values=ValuesInMemory()) as address, connected(address) as client:
        for words in (["SADD", "s", *names], ["HSET", "h", *pairs[::-1]], ["ZADD", "z", *pairs]):
            await client.ask(*words)
        drawn = set[bytes]()
        for _ in range(60):  # From the second time on, the request is known by its bytes.
            await client.stream.send_all(request(*command.split()))
            drawn.add(await client.read_until(b"\r\nn") + await client.read_until(b"\r\n"))
    assert len(drawn) > 10


async def test_clients_of_a_node_are_listed_while_they_are_connected() -> None:
    async with serving(values=ValuesInMemory()) as address, connected(address) as client:
        await client.ask("CLIENT", "SETNAME", "one")
        async with connected(address) as other:
            await other.ask("CLIENT", "SETNAME", "worker")
            await other.ask("RESET")
            await other.ask("CLIENT", "SETNAME", "worker-2")
            listed = (await client.ask("CLIENT", "LIST")).decode()
            assert [f"name={name} " in listed for name in ("one", "worker-2", "worker")] == [
                True,
                True,
                False,
            ]
            assert listed.count("addr=") == 2
        with trio.fail_after(PATIENCE_S):
            while b"worker" in await client.ask("CLIENT", "LIST"):
                pass


async def test_hello_lets_nobody_in_without_the_right_user_and_password() -> None:
    async with serving(password="open-sesame") as address, connected(address) as client:
        for line, refusal in (
            (b"HELLO 3", b"-NOAUTH"),
            (b"HELLO 3 AUTH default open", b"-WRONGPASS"),
            (b"HELLO 3 AUTH root open-sesame", b"-WRONGPASS"),
            (b"PING", b"-NOAUTH"),
        ):
            await client.stream.send_all(line + b"\r\n")
            assert (await client.read_until(b"\r\n")).startswith(refusal)


@pytest.mark.parametrize(
    ("password", "begun"),
    [
        (None, b"*%d\r\n" % (ARGUMENTS_MAX + 1)),
        ("secret", b"*1\r\n$%d\r\n" % (UNAUTHENTICATED_BYTES_MAX + 1)),
    ],
)
async def test_a_request_that_announces_too_much_is_refused_at_once(password, begun) -> None:
    async with serving(password=password) as address, connected(address) as client:
        await client.stream.send_all(begun)
        await client.stream.send_eof()
        assert (await client.read_to_the_end()).startswith(b"-ERR")


async def test_neither_long_reads_nor_too_many_are_remembered() -> None:
    remembered = connection._plan_cache
    async with serving(values=ValuesInMemory()) as address, connected(address) as client:
        for key in (
            *map(str, range(connection.CACHED_PLANS_MAX + 1)),
            "k" * connection.CACHED_REQUEST_BYTES_MAX,
        ):
            await client.stream.send_all(request("GET", key))
            await client.read_until(b"\r\n")
    assert 0 < len(remembered) <= connection.CACHED_PLANS_MAX
    assert max(map(len, remembered)) <= connection.CACHED_REQUEST_BYTES_MAX


async def test_requests_that_are_parsed_already_also_wait_for_their_client_to_read() -> None:
    async with serving(values=ValuesInMemory()) as address, connected(address) as client:
        await client.ask("SET", "a", bytes(100_000))
        await client.stream.send_all(request("GET", "a") * 400 + request("INCR", "n"))
        async with connected(address) as other:
            for _ in range(200):  # So many turns would be enough for all.
                assert await other.ask("EXISTS", "n") == b":0\r\n"
        await client.read_until(b"\r\n:1\r\n")


async def test_messages_and_replies_to_their_publisher_wake_no_writing_task() -> None:
    async with serving() as address, connected(address) as ear, connected(address) as mouth:
        await ear.ask("SUBSCRIBE", "news")
        await mouth.ask("PING")
        tasks = [trio.lowlevel.current_task()]
        for task in tasks:
            tasks += [child for nursery in task.child_nurseries for child in nursery.child_tasks]
        waits = {task: task.coro.cr_await for task in tasks if task.name.endswith("._run_writer")}
        assert await mouth.ask("PUBLISH", "news", "hello") == b":1\r\n"
        await ear.read_until(b"hello")
        assert [task.coro.cr_await is wait for task, wait in waits.items()] == [True, True]


@pytest.mark.plants_bug
async def test_an_unusual_error_of_accept_costs_neither_the_port_nor_a_client(monkeypatch) -> None:
    async def fail_once(listener: object) -> None:
        monkeypatch.undo()
        raise OSError(errno.ENOSPC, "too many watched descriptors")

    async with serving(alone()) as address, connected(address) as first:
        await first.ask("PING")
        monkeypatch.setattr(trio.SocketListener, "accept", fail_once)
        for _ in range(2):
            async with connected(address) as later:
                assert await later.ask("PING") == await first.ask("PING") == b"+PONG\r\n"


async def test_a_client_that_has_just_left_has_no_address_and_is_not_waited_for() -> None:
    reactor = patient_reactor()
    with bind_tcp(FREE) as sock, closing(reactor):
        server_ = server.RedisServer(alone(), reactor=reactor, password=None)
        async with running_tasks(reactor.run) as nursery:
            await nursery.start(server_.run, sock)
            async with connected(address_of(sock)) as client:
                await client.ask("PING")
                (gone,) = server_._connections
            await until(lambda: not server_.counters.clients)
            assert (gone.local_ip, gone.is_finished) == ("", True)
            gone.drain.start(server.DrainMode.HAND_OVER)
            gone.drain.try_to_finish()
            assert gone.parked is None


@pytest.mark.plants_bug
@pytest.mark.parametrize(
    ("owner", "step"),
    [(server.RedisServer, "review_addresses"), (connection.Connection, "use_passwords")],
)
async def test_a_bug_does_not_keep_a_former_password_valid(monkeypatch, owner, step) -> None:
    def use(password: str) -> None:
        redis.apply_settings(
            Mock(), Mock(redis_password=password, old_password_digest=None, redis_tls=None)
        )

    with bind_tcp(FREE) as sock, closing(patient_reactor()) as reactor:
        redis = RedisService(Mock(), Mock(), sock, None, reactor, gate=Mock())
        use("old")
        redis.open()
        async with running_tasks(reactor.run, redis.run):
            await until(lambda: redis.is_serving)
            async with connected(address_of(sock)) as first:
                assert await first.ask("AUTH", "old") == b"+OK\r\n"
                monkeypatch.setattr(owner, step, Mock(side_effect=KeyError))
                with pytest.raises(KeyError):
                    use("new")
                await until(lambda: not redis.staying)
                monkeypatch.undo()
                async with connected(address_of(sock)) as later:
                    await later.stream.send_all(request("AUTH", "old"))
                    assert (await later.read_until(b"\r\n")).startswith(b"-WRONGPASS")
                    assert await later.ask("AUTH", "new") == b"+OK\r\n"
                await until(lambda: not redis.staying)
