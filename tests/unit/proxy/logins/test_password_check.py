import base64
from pathlib import Path
from types import SimpleNamespace

import bcrypt
import pytest
import trio

from meshlb.core.load.adaptive_queue import LONG_WAIT_S
from meshlb.core.protocols.http.request import RequestParser
from meshlb.errors import UpstreamError
from meshlb.net.reactor import Reactor
from meshlb.net.scheduler import Scheduler
from meshlb.proxy.logins import password_check
from meshlb.proxy.logins.password_check import ANONYMOUS, CHECKS_MAX, Users
from meshlb.proxy.logins.route_login import PasswordLogin
from tests.fakes.passwords import HASH_BY_TOOL
from tests.runtime.net.reactors import reactor
from tests.runtime.proxy.messages import get

__all__ = ["reactor"]

HASHES = {
    "ali": bcrypt.hashpw(b"open sesame", bcrypt.gensalt(4)),
    "müller": bcrypt.hashpw("käse:".encode(), bcrypt.gensalt(4)).replace(b"$2b$", b"$2y$"),
    "long": bcrypt.hashpw(b"x" * 72, bcrypt.gensalt(4)),
}


def basic(credentials: str, scheme: str = "Basic") -> bytes:
    return f"{scheme} {base64.b64encode(credentials.encode()).decode()}".encode()


@pytest.mark.parametrize(
    ("credentials", "user"),
    [
        (basic("ali:open sesame"), "ali"),
        (basic("ali:open sesame", "bASIC"), "ali"),
        (basic("müller:käse:"), "müller"),
        (basic("long:" + "x" * 100), "long"),
        (basic("ali:open sesame", "Bearer"), ANONYMOUS),
        (basic("ali:open"), ANONYMOUS),
        (basic("ali"), ANONYMOUS),
        (basic("baba:open sesame"), ANONYMOUS),
        (basic(":"), ANONYMOUS),
        (basic("ali:\0"), ANONYMOUS),
        (b"Basic", ANONYMOUS),
        (b"Basic ?", ANONYMOUS),
        (basic("ali:open sesame") + b"?", ANONYMOUS),
        (b"Basic /w==", ANONYMOUS),
    ],
)
async def test_credentials_resolve_to_their_user_or_to_anonymous_and_are_cached(
    credentials: bytes, user: str, reactor: Reactor
) -> None:
    known = Users(HASHES)
    assert known.cached_user(credentials) is None
    assert await known.check(credentials, reactor.scheduler) == user
    assert known.cached_user(credentials) == user


async def test_an_empty_user_list_admits_no_client(reactor: Reactor) -> None:
    assert await Users({}).check(basic("ali:"), reactor.scheduler) == ANONYMOUS


async def test_missing_credentials_are_anonymous_without_a_check(reactor: Reactor) -> None:
    assert Users(HASHES).cached_user(None) == Users(HASHES).cached_user(b"") == ANONYMOUS


async def test_equal_credentials_share_one_check_and_a_full_queue_gives_503(
    monkeypatch: pytest.MonkeyPatch, reactor: Reactor
) -> None:
    may_go_on, checked = trio.Event(), []

    class Slow(Users):
        async def _user_of(self, credentials: bytes, scheduler: Scheduler) -> str:
            checked.append(credentials)
            await may_go_on.wait()
            return await super()._user_of(credentials, scheduler)

    monkeypatch.setattr(password_check, "WAITING_MAX", 1)
    known, found = Slow(HASHES), []

    async def check() -> None:
        found.append(await known.check(basic("ali:open sesame"), reactor.scheduler))

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(check)
        await trio.testing.wait_all_tasks_blocked()
        with pytest.raises(UpstreamError) as refused:
            await known.check(basic("ali:other"), reactor.scheduler)
        may_go_on.set()
    assert refused.value.status == 503
    assert (found, len(checked)) == (["ali"] * 3, 1)


async def test_a_cancelled_check_does_not_block_the_next_one(reactor: Reactor) -> None:
    known = Users(HASHES)
    with trio.CancelScope() as scope:
        scope.cancel()
        await known.check(basic("ali:open sesame"), reactor.scheduler)
    assert await known.check(basic("ali:open sesame"), reactor.scheduler) == "ali"


async def test_the_oldest_results_are_forgotten(
    monkeypatch: pytest.MonkeyPatch, reactor: Reactor
) -> None:
    monkeypatch.setattr(password_check, "CACHED_MAX", 2)
    known = Users(HASHES)
    wrong = [basic(f"ali:{number}") for number in range(3)]
    for credentials in (basic("ali:open sesame"), *wrong):
        await known.check(credentials, reactor.scheduler)
    assert known.cached_user(basic("ali:open sesame")) == "ali"
    assert [known.cached_user(credentials) for credentials in wrong] == [None, ANONYMOUS, ANONYMOUS]


async def test_a_hash_that_needs_the_interpreter_is_spread_over_batches(reactor: Reactor) -> None:
    known, first = Users({"ali": HASH_BY_TOOL["mkpasswd -m sha-512"].encode()}), reactor.batch
    assert await known.check(basic("ali:open sesame"), reactor.scheduler) == "ali"
    assert reactor.batch > first
    assert await known.check(basic("ali:other"), reactor.scheduler) == ANONYMOUS


async def test_the_newest_passwords_are_checked_first_once_clients_give_up(
    reactor: Reactor,
) -> None:
    may_go_on, checked = trio.Event(), []

    class Slow(Users):
        async def _user_of(self, credentials: bytes, scheduler: Scheduler) -> str:
            checked.append(int(credentials))
            await may_go_on.wait()
            return ANONYMOUS

    known, count = Slow(HASHES), CHECKS_MAX + 2 * CHECKS_MAX
    async with trio.open_nursery() as nursery:
        for number in range(count):
            nursery.start_soon(known.check, b"%d" % number, reactor.scheduler)
            await trio.testing.wait_all_tasks_blocked()
        with trio.move_on_after(LONG_WAIT_S):
            await known.check(b"99", reactor.scheduler)
        may_go_on.set()
    assert set(checked[CHECKS_MAX : 2 * CHECKS_MAX]) == set(range(count - CHECKS_MAX, count))
    assert sorted(checked) == [*range(count)]


def test_the_proof_of_a_user_who_was_removed_admits_nobody() -> None:
    known = Users(HASHES)
    assert known.recheck(("ali", HASHES["ali"]), None) is True
    assert known.recheck(("baba", HASHES["ali"]), None) is False


async def test_the_password_decides_once_the_hash_in_a_proof_has_changed(reactor: Reactor) -> None:
    known, proof = Users(HASHES), ("ali", b"an earlier hash")
    assert (known.proof_of("ali"), known.proof_of("baba")) == (("ali", HASHES["ali"]), ())
    for credentials, stays in ((basic("ali:open sesame"), True), (basic("ali:other"), False)):
        assert known.recheck(("baba", b"a hash"), credentials) is False
        assert known.recheck(proof, credentials) == (known, credentials)
        await known.check(credentials, reactor.scheduler)
        assert known.recheck(proof, credentials) is stays


async def test_a_client_gets_503_if_no_thread_can_check_its_password(monkeypatch, reactor) -> None:
    async def without_threads(*arguments, **options):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(trio.to_thread, "run_sync", without_threads)
    login = PasswordLogin(Users(HASHES), file=Path("users"), realm="shop")
    request = RequestParser().parse(get(b"/", b"Authorization: " + basic("ali:open sesame")))
    decision = await login.decide(SimpleNamespace(request=request, scheduler=reactor.scheduler))
    assert decision.status == 503
    assert login.cached_decision(request) is None


async def test_a_wrong_password_is_an_error_for_the_log_and_a_missing_one_is_not(reactor) -> None:
    login = PasswordLogin(Users(HASHES), file=Path("users"), realm="shop")
    request = RequestParser().parse(get(b"/", b"Authorization: " + basic("ali:other")))
    wrong = await login.decide(SimpleNamespace(request=request, scheduler=reactor.scheduler))
    missing = login.cached_decision(RequestParser().parse(get()))
    assert (wrong.status, missing.status, missing.error) == (401, 401, None)
    assert wrong.error is not None
