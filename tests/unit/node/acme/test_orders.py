"""Members that get one certificate together, from an authority that is played."""

import itertools
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import trio
from cryptography import x509
from trio.testing import MockClock

from meshlb.cluster.transport.broadcasts import Receipt
from meshlb.config import Settings, parse
from meshlb.config.certificates.loading import served_names
from meshlb.core.configuration.acme_schedule import (
    EXPEDITED_BACKOFF_S,
    ChallengeResponse,
    Issuance,
    IssuedCertificates,
    pack,
)
from meshlb.core.consensus.value import Value
from meshlb.errors import AuthorityError, ValuesError
from meshlb.model import NodeName
from meshlb.net.acme_client import DomainChallenge, Order, RenewalWindow
from meshlb.net.tls.made_certificates import self_signed
from meshlb.node.acme.orders import (
    DEFER_S,
    FAILURE_DETAILS_S_MAX,
    ORDER_S_MAX,
    RETRY_AFTER_S_MAX,
    VALIDATION_S_MAX,
    CertificateIssuer,
    ExpectedChallenge,
    wanted_certificates,
)
from meshlb.store.values.encrypted_values import KeptValues
from meshlb.wire.seal import Keyring
from tests.fakes.values import ValuesInMemory
from tests.tasks import running_tasks

DAY_S = 86_400

TABLES = """
[node]
name = "{name}"
data_dir = "/nowhere"

[[listener]]
name = "plain"
bind = "127.0.0.1:80"
routes = [{{ redirect = "https://{{host}}" }}]

[[listener]]
name = "web"
bind = "127.0.0.1:443"
routes = [{{ refuse = 403 }}]
tls = {{ acme = {{ names = {names} {more} }} }}
"""


def settings(name: str = "lb-1", more: str = "", names: Sequence[str] = ("Shop.test",)) -> Settings:
    return parse(TABLES.format(name=name, more=more, names=[*names]), directory=Path("/"))


class Played:
    """An authority and each client of it; `refusals` come first.

    Names that are `dead` lead elsewhere, and those in `refused` are not even taken.
    """

    thumbprint, retry_after_s = "thumbprint", 0.0

    def __init__(self) -> None:
        self.orders: dict[str, str] = {}
        self.names: dict[str, Sequence[str]] = {}
        self.replaced: list[bytes] = []
        self.refusals: list[AuthorityError] = []
        self.dead: set[str] = set()
        self.refused: set[str] = set()
        self.blames, self.signed_in = True, 0
        self.on_answer: Callable[[], None] = lambda: None

    def open(self, acme: object, key: bytes) -> Any:
        return self

    def order(self, names: Sequence[str], *, predecessor: bytes) -> Order:
        if self.refusals:
            raise self.refusals.pop(0)
        if found := self.refused.intersection(names):
            raise AuthorityError("refused", ends_order=True, blamed=found if self.blames else [])
        url = f"https://ca/{len(self.orders)}"
        self.orders[url], self.names[url] = "pending", names
        self.replaced.append(predecessor)
        return self.look(url)

    def look(self, url: str) -> Order:
        return Order(url, self.orders[url], self.names[url], (), "finalize", "certificate", {})

    def questions(self, order: Order, kind: str) -> list[DomainChallenge]:
        return [DomainChallenge(name, order.url, digest_of(name)) for name in order.names]

    def answer(self, question: DomainChallenge) -> None:
        self.on_answer()
        if self.orders[question.url] != "invalid":
            self.orders[question.url] = "invalid" if question.name in self.dead else "ready"

    def refusal(self, order: Order) -> tuple[AuthorityError, Sequence[str]]:
        found = self.dead.intersection(order.names)
        return AuthorityError(f"not ours: {found}", ends_order=True, blamed=found), []

    def finalize(self, order: Order, key: bytes) -> None:
        self.orders[order.url] = "valid"

    def download(self, order: Order) -> bytes:
        return self_signed(order.names).chain

    def renewal(self, chain: bytes) -> RenewalWindow:
        return RenewalWindow()

    def sign_in(self) -> None:
        self.signed_in += 1

    def close(self) -> None:
        pass


def digest_of(name: str) -> bytes:
    return sha256(name.encode()).digest()


class Clocked(ValuesInMemory):
    """Its clock goes as that of trio does."""

    def __init__(self) -> None:
        super().__init__()
        self._ahead_ms = super().clock_ms() - round(1_000 * trio.current_time())

    def clock_ms(self) -> int:
        return self._ahead_ms + round(1_000 * trio.current_time())


class Member:
    """One node; `shown` is what its listeners go by."""

    def __init__(
        self,
        name: str,
        folder: Path,
        values: ValuesInMemory,
        authority: Played,
        others: Members,
        names: Sequence[str] = ("Shop.test",),
    ) -> None:
        self.shown = IssuedCertificates()
        self._others = others
        kept = KeptValues(folder / name, Keyring((b"s" * 32,)), clock_ms=values.clock_ms)
        self.issuing = CertificateIssuer(
            settings(name, names=names),
            values=values,
            kept=kept,
            show=partial(setattr, self, "shown"),
            tell=self._tell,
            open_client=authority.open,
        )

    async def _tell(self, asked: ExpectedChallenge) -> Receipt:
        for other in self._others:
            if other is not self:
                other.issuing.receive(NodeName("other"), asked)
        return Receipt((), (), ())

    @property
    def has_certificate(self) -> bool:
        return bool(self.shown.pairs)

    @property
    def served(self) -> set[str]:
        """The names that have a certificate."""
        pairs = itertools.chain(*self.shown.pairs.values())
        chains = (x509.load_pem_x509_certificate(pair.chain) for pair in pairs)
        return {name for chain in chains for name in served_names(chain)}


Members = list[Member]


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> MockClock:
    """A clock that jumps while all tasks wait, but stands still while one waits for a thread."""
    clock, run_sync, running = MockClock(autojump_threshold=0), trio.to_thread.run_sync, []

    async def run_in_no_time(*call: Any, **options: Any) -> Any:
        running.append(call)
        clock.autojump_threshold = float("inf")
        try:
            return await run_sync(*call, **options)
        finally:
            running.pop()
            if not running:
                clock.autojump_threshold = 0

    monkeypatch.setattr(trio.to_thread, "run_sync", run_in_no_time)
    return clock


def meet(
    folder: Path, authority: Played, size: int = 3, names: Sequence[str] = ("Shop.test",)
) -> Members:
    values, members = Clocked(), Members()
    members += [
        Member(f"lb-{n}", folder, values, authority, members, names) for n in range(1, size + 1)
    ]
    return members


async def until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(DAY_S):
        while not condition():  # noqa: ASYNC110 - it depends on many things
            await trio.sleep(1)


async def test_one_member_orders_and_all_show_the_certificate(
    clock: MockClock, tmp_path: Path
) -> None:
    authority = Played()
    members = meet(tmp_path, authority)
    async with running_tasks(*(member.issuing.run for member in members)):
        await until(lambda: all(member.has_certificate for member in members))
    assert len(authority.orders) == 1
    assert members[0].served == {"shop.test"}
    assert all(member.shown == members[0].shown for member in members)


async def test_every_member_has_the_challenge_response_before_validation_starts(
    clock: MockClock, tmp_path: Path
) -> None:
    authority = Played()
    members = meet(tmp_path, authority)
    answered: list[object] = []
    authority.on_answer = lambda: answered.extend(m.shown.answers for m in members)
    async with running_tasks(members[0].issuing.run):
        await until(lambda: members[0].has_certificate)
        await until(lambda: not any(member.shown.answers for member in members))
    assert (
        answered == [{"shop.test": (ChallengeResponse("thumbprint", digest_of("shop.test")),)}] * 3
    )


async def test_another_member_goes_on_with_the_order_of_a_dead_one(
    clock: MockClock, tmp_path: Path
) -> None:
    authority = Played()
    first, second = members = meet(tmp_path, authority, size=2)
    async with trio.open_nursery() as nursery:
        authority.on_answer = partial(trio.from_thread.run_sync, nursery.cancel_scope.cancel)
        nursery.start_soon(first.issuing.run)
    assert not any(member.has_certificate for member in members)
    authority.on_answer = lambda: None
    async with running_tasks(second.issuing.run):
        await until(lambda: second.has_certificate)
    assert len(authority.orders) == 1


async def test_after_a_ca_refusal_all_members_wait_for_retry_after(
    clock: MockClock, tmp_path: Path
) -> None:
    authority = Played()
    authority.refusals = [AuthorityError("rateLimited: too many", retry_after_s=600.0)]
    members = meet(tmp_path, authority)
    async with running_tasks(*(member.issuing.run for member in members)):
        await trio.sleep(500)
        assert not authority.orders
        ((_, known),) = members[2].issuing.known()
        assert known.fault == "rateLimited: too many"
        await until(lambda: all(member.has_certificate for member in members))
    assert len(authority.orders) == 1


async def test_a_restarted_node_serves_its_stored_certificate_at_once(
    clock: MockClock, tmp_path: Path
) -> None:
    authority = Played()
    (member,) = meet(tmp_path, authority, size=1)
    async with running_tasks(member.issuing.run):
        await until(lambda: member.has_certificate)
    assert meet(tmp_path, authority, size=1)[0].shown == member.shown


async def test_a_stored_certificate_stays_in_use_if_the_cluster_has_lost_its_values(
    clock: MockClock, tmp_path: Path
) -> None:
    authority = Played()
    (member,) = meet(tmp_path, authority, size=1)
    async with running_tasks(member.issuing.run):
        await until(lambda: member.has_certificate)
        await trio.sleep(10)
    restarted, new = meet(tmp_path, authority, size=2)
    async with running_tasks(restarted.issuing.run, new.issuing.run):
        await trio.sleep(60)
    assert restarted.shown.pairs == new.shown.pairs == member.shown.pairs
    assert len(authority.orders) == 1


async def test_challenges_for_unknown_certificates_or_names_are_ignored(tmp_path: Path) -> None:
    (member,) = meet(tmp_path, Played(), size=1)
    (ident,) = wanted_certificates(settings())
    member.issuing.receive(NodeName("lb-2"), ExpectedChallenge(b"stranger", "a", {}))
    member.issuing.receive(NodeName("lb-2"), ExpectedChallenge(ident, "a", {"other.test": b"x"}))
    assert member.shown == IssuedCertificates()
    member.issuing.receive(NodeName("lb-2"), ExpectedChallenge(ident, "a", {"shop.test": b"x"}))
    assert member.shown.answers == {"shop.test": (ChallengeResponse("a", b"x"),)}


def test_the_authority_asks_by_http_where_port_80_is_served() -> None:
    (wanted,) = wanted_certificates(settings()).values()
    assert wanted.challenge == "http-01"
    (wanted,) = wanted_certificates(settings(more=', challenge = "tls-alpn-01"')).values()
    assert wanted.challenge == "tls-alpn-01"


# When some names fail ----------------------------------------------------------------------


async def served(member: Member, names: set[str]) -> None:
    await until(lambda: member.served == names)


async def test_one_failing_name_of_a_hundred_delays_the_others_only_briefly(
    clock: MockClock, tmp_path: Path
) -> None:
    authority, names = Played(), [f"{n}.test" for n in range(100)]
    authority.dead = {"7.test"}
    members = meet(tmp_path, authority, names=names)
    async with running_tasks(*(member.issuing.run for member in members)):
        for member in members:
            await served(member, {*names} - {"7.test"})
        assert trio.current_time() < 60
        (_, first), (lacking, known) = members[1].issuing.known()
        assert (first.failures, lacking, known.failures) == (0, ("7.test",), 1)
        assert "not ours" in known.fault
        authority.dead = set()
        for member in members:
            await served(member, {*names})
    assert len(authority.orders) <= 4


@pytest.mark.parametrize("blames", [True, False])
async def test_a_name_that_the_ca_refuses_does_not_block_the_others(
    clock: MockClock, tmp_path: Path, blames: bool
) -> None:
    authority, names = Played(), {"a.test", "b.test", "c.test"}
    authority.refused, authority.blames = {"b.test"}, blames
    (member,) = meet(tmp_path, authority, size=1, names=[*names])
    async with running_tasks(member.issuing.run):
        await served(member, names - {"b.test"})


async def test_a_name_that_has_died_before_a_renewal_keeps_the_old_certificate_and_the_others_go_on(
    clock: MockClock, tmp_path: Path
) -> None:
    authority = Played()
    (member,) = meet(tmp_path, authority, size=1, names=["a.test", "b.test"])
    async with running_tasks(member.issuing.run):
        await served(member, {"a.test", "b.test"})
        authority.dead = {"b.test"}
        old = member.shown
        (wanted,) = member.issuing.tables.values()
        await member.issuing._update_state(wanted, lambda now, at: replace(now, renew_ms=at))
        await until(lambda: len(member.issuing.known()) == 2)
        ((old,),) = old.pairs.values()
        await until(lambda: member.issuing.known()[0][1].chain != old.chain)
    assert member.issuing.known()[1][1].chain == old.chain
    assert member.served == {"a.test", "b.test"}
    assert authority.replaced[0] == b""
    assert all(authority.replaced[1:])


async def test_a_name_that_a_reload_adds_costs_the_others_nothing(
    clock: MockClock, tmp_path: Path
) -> None:
    authority = Played()
    (member,) = meet(tmp_path, authority, size=1, names=["a.test", "b.test"])
    authority.dead = {"b.test", "c.test"}
    async with running_tasks(member.issuing.run):
        await served(member, {"a.test"})
        authority.dead = {"c.test"}
        await served(member, {"a.test", "b.test"})
        authority.refusals = [AuthorityError("rateLimited: too many", retry_after_s=20.0)]
        member.issuing.use(settings(names=["a.test", "b.test", "c.test"]))
        assert member.served == {"a.test", "b.test"}
        await until(lambda: len(member.issuing.known()) == 2)
        assert member.served == {"a.test", "b.test"}


@pytest.mark.parametrize("added", [["c.test"], ["c.test", "d.test"]])
async def test_a_name_that_returns_does_not_replace_a_valid_certificate_with_an_expired_one(
    tmp_path: Path, added: list[str]
) -> None:
    values, names = Clocked(), ["a.test", "b.test"]
    kept = KeptValues(tmp_path / "lb-1", Keyring((b"s" * 32,)), clock_ms=values.clock_ms)
    for hosts, days_left in (([*names, "c.test"], -10), (names, 50)):
        (wanted,) = wanted_certificates(settings(names=hosts)).values()
        pair = self_signed(hosts)
        ends_ms = values.clock_ms() + days_left * DAY_S * 1_000
        state = Issuance(pair.chain, pair.key, " ".join(hosts), ends_ms=ends_ms)
        value = Value(pack(state), state.kept_until_ms)
        await kept.change(wanted.key, lambda _, value=value: (value, None))
    member = Member("lb-1", tmp_path, values, Played(), [], names)
    ((valid,),) = member.shown.pairs.values()
    member.issuing.use(settings(names=[*names, *added]))
    (pairs,) = member.shown.pairs.values()
    assert valid in pairs


@pytest.mark.parametrize(("added", "staged_for"), [("b.test", [("b.test",)]), ("c.test", [])])
async def test_a_certificate_of_another_authority_stands_in_only_for_names_without_any(
    tmp_path: Path, added: str, staged_for: list[tuple[str, ...]]
) -> None:
    values = Clocked()
    kept = KeptValues(tmp_path / "lb-1", Keyring((b"s" * 32,)), clock_ms=values.clock_ms)
    staging = ', directory = "https://staging.test/dir"'
    for hosts, more, days_left in ((["a.test", "b.test"], staging, 80), (["a.test"], "", 50)):
        (wanted,) = wanted_certificates(settings(more=more, names=hosts)).values()
        pair = self_signed(hosts)
        ends_ms = values.clock_ms() + days_left * DAY_S * 1_000
        state = Issuance(pair.chain, pair.key, " ".join(hosts), ends_ms=ends_ms)
        value = Value(pack(state), state.kept_until_ms)
        await kept.change(wanted.key, lambda _, value=value: (value, None))
    member = Member("lb-1", tmp_path, values, Played(), [], ["a.test", added])
    ((first, *others),) = member.shown.pairs.values()
    assert first == pair
    assert [other.names for other in others] == staged_for


async def test_listeners_that_share_a_name_do_not_order_at_the_same_time(
    clock: MockClock, tmp_path: Path
) -> None:
    authority = Played()
    (member,) = meet(tmp_path, authority, size=1)
    second = (
        TABLES.partition('name = "web"')[2]
        .replace("443", "444")
        .format(names=["shop.test", "b.test"], more="")
    )
    text = TABLES.format(name="lb-1", more="", names=["shop.test", "a.test"])
    member.issuing.use(parse(f'{text}\n[[listener]]\nname = "two"{second}', directory=Path("/")))
    under_way: list[int] = []
    authority.on_answer = lambda: under_way.append(
        sum(status in ("pending", "ready") for status in authority.orders.values())
    )
    async with running_tasks(member.issuing.run):
        await served(member, {"shop.test", "a.test", "b.test"})
    assert {*under_way} == {1}


async def test_corrected_settings_cut_the_retry_delay_short(
    clock: MockClock, tmp_path: Path
) -> None:
    authority = Played()
    authority.refusals = [AuthorityError("set `accept_terms = true`", retry_after_s=86_000)]
    (member,) = meet(tmp_path, authority, size=1)
    async with running_tasks(member.issuing.run):
        await until(lambda: member.issuing.known()[0][1].failures == 1)
        member.issuing.use(settings(more=", accept_terms = true"))
        await until(lambda: member.has_certificate)
    assert trio.current_time() < 600


@pytest.mark.parametrize("reloads", [1, 2])
async def test_settings_corrected_without_a_majority_cut_the_retry_delay_short_later(
    clock: MockClock, tmp_path: Path, reloads: int
) -> None:
    authority = Played()
    authority.refusals = [AuthorityError("set `accept_terms = true`", retry_after_s=86_000)]
    values = Clocked()
    member = Member("lb-1", tmp_path, values, authority, [])
    async with running_tasks(member.issuing.run):
        await until(lambda: member.issuing.known()[0][1].failures == 1)
        values.change = refusal = Mock(side_effect=ValuesError("CLUSTERDOWN", "no majority"))
        for _ in range(reloads):
            member.issuing.use(settings(more=", accept_terms = true"))
        await until(lambda: refusal.called)
        del values.change
        await trio.sleep(EXPEDITED_BACKOFF_S[0] - 2)
        assert member.has_certificate


async def test_a_contact_that_changes_while_the_state_is_read_reaches_the_ca(
    clock: MockClock, tmp_path: Path
) -> None:
    values = Clocked()
    member = Member("lb-1", tmp_path, values, Played(), [])

    async def reload_and_change(*arguments: Any) -> Any:
        del values.change
        member.issuing.use(settings(more=', contact = "ops@shop.test"'))
        return await values.change(*arguments)

    async with running_tasks(member.issuing.run):
        await until(lambda: member.has_certificate)
        await trio.sleep(600)
        values.change = reload_and_change
        await trio.sleep(60)
        assert "ops@shop.test" in member.issuing.known()[0][1].contact


async def test_a_changed_contact_is_sent_to_the_ca_once(clock: MockClock, tmp_path: Path) -> None:
    authority = Played()
    (member,) = meet(tmp_path, authority, size=1)
    async with running_tasks(member.issuing.run):
        await until(lambda: member.has_certificate)
        await trio.sleep(30)
        assert authority.signed_in == 0
        member.issuing.use(settings(more=', contact = "ops@shop.test"'))
        await until(lambda: authority.signed_in == 1)
        await trio.sleep(300)
    assert authority.signed_in == 1


@pytest.mark.parametrize(
    ("status", "retry_after_s", "within_s"),
    [
        ("processing", DAY_S, ORDER_S_MAX),
        ("pending", 0.0, VALIDATION_S_MAX),
        ("invalid", 0.0, FAILURE_DETAILS_S_MAX),
    ],
)
async def test_an_order_that_the_authority_never_finishes_is_given_up(
    clock, tmp_path, status, retry_after_s, within_s
) -> None:
    class Stuck(Played):
        def answer(self, question):
            self.orders[question.url] = status

        def refusal(self, order):
            return AuthorityError("not ours", ends_order=True), order.names[1:]

    authority = Stuck()
    authority.retry_after_s = retry_after_s
    (member,) = meet(tmp_path, authority, size=1, names=["a.test", "b.test"])
    async with running_tasks(member.issuing.run):
        await until(lambda: status in authority.orders.values())
        clock.jump(within_s)
        with trio.fail_after(5 * RETRY_AFTER_S_MAX):
            await until(lambda: any(known.fault for _, known in member.issuing.known()))


async def test_every_name_server_has_the_records_of_a_domain_and_its_wildcard_in_time(
    clock: MockClock, tmp_path: Path
) -> None:
    authority, counts = Played(), set()
    members = meet(tmp_path, authority)
    dns = '[dns]\nbind = []\nnames = ["shop.test"]\nnameservers = ["n.s"]\naddresses = ["10.0.0.1"]'
    text = TABLES.format(name="lb", names=["shop.test", "*.shop.test"], more=', dns.by = "nodes"')
    for member in members:
        member.issuing.use(parse(text + dns, directory=tmp_path))
    authority.on_answer = lambda: counts.update(
        (len(each.issuing.text_records["_acme-challenge.shop.test"]), len(each.shown.answers))
        for each in members
    )
    async with running_tasks(members[0].issuing.run):
        await until(lambda: members[0].has_certificate)
    assert counts == {(2, 0)}


async def test_a_node_without_a_dns_command_waits_for_others_and_then_reports_it(
    clock: MockClock, tmp_path: Path
) -> None:
    authority = Played()
    (member,) = meet(tmp_path, authority, size=1)
    member.issuing.use(settings(more=', dns.by = "command"'))
    async with running_tasks(member.issuing.run):
        await trio.sleep(DEFER_S)
        assert not authority.orders
        await until(lambda: "set `node.dns_command`" in member.issuing.known()[0][1].fault)


async def test_certificates_for_former_names_are_forgotten(tmp_path: Path) -> None:
    (member,) = meet(tmp_path, Played(), size=1)
    for number in range(5):
        member.issuing.use(settings(names=[f"shop-{number}.test"]))
    assert member.issuing._issuances.keys() == member.issuing.wanted.keys()


@pytest.mark.plants_bug
@pytest.mark.parametrize("step", ["order", "renewal"])
async def test_a_lasting_bug_does_not_flood_the_authority(
    clock: MockClock, tmp_path: Path, step: str
) -> None:
    authority = Played()
    (member,) = meet(tmp_path, authority, size=1)
    setattr(authority, step, broken := Mock(side_effect=KeyError))
    if step == "order":
        member.issuing._record_failure = Mock(side_effect=KeyError)
    async with running_tasks(member.issuing.run):
        await until(lambda: broken.called)
        await trio.sleep(600)
    assert 2 <= broken.call_count <= 4


@pytest.mark.plants_bug
async def test_an_order_stops_while_its_lease_cannot_be_renewed(
    clock: MockClock, tmp_path: Path
) -> None:
    async def fail(*arguments: object) -> None:
        raise KeyError

    (member,) = meet(tmp_path, Played(), size=1)
    member.issuing._renew_lease = fail
    async with running_tasks(member.issuing.run):
        await trio.sleep(60)
        assert not member.has_certificate
        del member.issuing._renew_lease
        await until(lambda: member.has_certificate)


async def test_a_certificate_may_be_removed_before_its_task_has_started(
    clock: MockClock, tmp_path: Path
) -> None:
    (member,) = meet(tmp_path, Played(), size=1)
    async with running_tasks(member.issuing.run):
        for number in range(50):  # trio runs the tasks of one batch in a random order.
            member.issuing.use(settings(names=[f"shop-{number}.test"]))
            await trio.lowlevel.checkpoint()
        await served(member, {"shop-49.test"})
