"""Which pool of a split gets a request, at nodes that share a stick table; no I/O at all."""

from base64 import urlsafe_b64encode
from collections import Counter
from dataclasses import dataclass, replace
from random import Random

import pytest

from meshlb.core.affinity.backend_chooser import BackendChooser
from meshlb.core.affinity.cookies.cookie import CookieSealer, cookie_key_of, replaced_secret
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.keys.session_key import CookieOptions, KeyRule
from meshlb.core.affinity.pins.version_pins import NEW_SESSION_TTL_S
from meshlb.core.affinity.split import Split, SplitOverride, SplitRegistry
from meshlb.core.pins.pin import Pin, Proposal, new_pin, tombstone
from meshlb.core.protocols.http.request import RequestHead, RequestParser
from meshlb.core.upstream.balancing import policy_named
from meshlb.model import BACKUP_WEIGHT, BackendName, NodeName, PoolName, StickyBy
from meshlb.wire.messages import Rank
from tests.unit.core.affinity.chooser import ADDRESS, COOKIE, HEADER, NOW, SECRET, Backend, Table

NAME = "canary+stable"
JSESSIONID = KeyRule(by=StickyBy.APP_COOKIE, name="JSESSIONID", ttl_s=1_200)
QUERY = KeyRule(by=StickyBy.QUERY, name="key", ttl_s=1_200)
PATH = KeyRule(by=StickyBy.PATH, name="key", ttl_s=1_200)
SESSION_ID = KeyRule(by=StickyBy.QUERY, name="sessionId", ttl_s=1_200)
RULES = {
    **{rule.by.value: (rule,) for rule in (COOKIE, HEADER, ADDRESS, JSESSIONID, QUERY, PATH)},
    "cookie, then header": (COOKIE, HEADER),
}
each_rule = pytest.mark.parametrize("rules", RULES.values(), ids=RULES)

_parse = RequestParser(drop_cookies=[b"MESHLB"]).parse
_random = Random(0)


class Cluster(Table):
    """The stick table as the primaries have it."""

    def __init__(self) -> None:
        super().__init__()
        self.now = NOW

    def agree(self, proposal: Proposal, epoch: int = 0) -> Pin:
        known = self.pins.get(proposal.key)
        if known is None or not known.is_live(self.now) or proposal.rejects(known):
            self.pins[proposal.key] = new_pin(
                proposal,
                epoch=proposal.moved_from_epoch + 1 if proposal.moved_from else epoch,
                rank=Rank.QUORATE,
                stamp_ms=int(self.now * 1_000),
                claimer=NodeName("n1"),
                now=self.now,
            )
        return self.pins[proposal.key]

    def create_unclaimed(self, proposal: Proposal, *, epoch: int | None = None) -> Pin:
        known = self.pins.get(proposal.key)
        if known is not None and known.is_tombstone:
            return known
        return self.agree(proposal, epoch or 0)


@dataclass(eq=False)
class Pool:
    name: PoolName
    chooser: BackendChooser[Backend]
    backend: Backend
    sealer: CookieSealer


class Client:
    """Has a key for every rule, and keeps the cookies that it gets."""

    def __init__(self, name: str, target: str = "") -> None:
        self.name = name.encode()
        self.target = target.encode() or b"/;key=%b?key=%b" % (self.name, self.name)
        self.cookies = {b"JSESSIONID": self.name}

    @property
    def request(self) -> RequestHead:
        cookies = b"; ".join(b"%b=%b" % each for each in self.cookies.items())
        fields = b"Host: shop\r\nX-Key: %b\r\nCookie: %b\r\n" % (self.name, cookies)
        return _parse(b"GET %b HTTP/1.1\r\n%b\r\n" % (self.target, fields))


class Node:
    """A node with the pools stable and canary; with a `replica` of its own, it gets no pins."""

    def __init__(
        self, cluster: Cluster, rules: tuple[KeyRule, ...], replica: Table | None = None
    ) -> None:
        self.cluster, table = cluster, replica or cluster
        self.pools = {name: _pool(name, rules, table) for name in map(PoolName, NAME.split("+"))}
        self.shared = SplitRegistry(table)
        self.split = Split(NAME, dict.fromkeys(self.pools, 1), self.pools, self.shared)

    def weigh(self, *, moves_sessions: bool = False, **weights: int) -> Node:
        self.shared.overrides = {NAME: SplitOverride(weights, moves_sessions)}
        return self

    def set_up(self, pool: str, is_up: bool) -> None:
        backend = self.pools[pool].backend
        backend.accepts_new = backend.accepts_pinned = is_up

    def visit(self, client: Client, *, forced: str = "") -> str:
        """Return the pool that serves `client`; `forced` is that of a route without a split."""
        request, now = client.request, self.cluster.now
        pool = self.pools[forced] if forced else self._choose(request, client.name)
        decision = pool.chooser.route(request, client.name, now)
        if decision.proposal is not None:
            pool.chooser.apply_pin(decision, self.cluster.agree(decision.proposal), now)
        _keep_cookie(client, pool, decision)
        return pool.name if decision.backend else "nobody"

    def _choose(self, request: RequestHead, address: bytes) -> Pool:
        now = self.cluster.now
        if (inquiry := self.split.inquiry(request, now)) is not None:
            self.shared.table.pins[inquiry.key] = self.cluster.agree(inquiry)
        followed = self.split.pool_if_pinned(request, address, now)
        pool, proposal = self.split.choose(request, address, now)
        assert followed is None or (followed, None) == (pool, proposal)
        return (
            pool
            if proposal is None
            else self.split.pool_after_claim(self.cluster.agree(proposal), pool)
        )

    def issue(self, pool: str, lines: bytes, **said: bytes) -> None:
        """Let the backend of `pool` begin a session in a response."""
        there = self.pools[pool]
        for proposal in there.chooser.issued_keys.propose_pins(
            lines, there.backend, self.cluster.now, said
        ):
            self.cluster.agree(proposal)


def _pool(name: PoolName, rules: tuple[KeyRule, ...], table: Table) -> Pool:
    backend = Backend(BackendName("s1"))
    sealer = CookieSealer([SECRET], pool=name, name="MESHLB")
    chooser = BackendChooser(
        name,
        rules=rules,
        backends={backend.name: backend},
        policy=policy_named("round-robin"),
        table=table,
        sealer=sealer,
        key_secret=SECRET,
        random_bytes=_random.randbytes,
    )
    chooser.issued_keys.splits = (NAME,)
    chooser.is_in_split = True
    return Pool(name, chooser, backend, sealer)


def _keep_cookie(client: Client, pool: Pool, decision: Decision[Backend]) -> None:
    for line in pool.chooser.cookies.lines(decision, client.request, secure=False).splitlines():
        name, _, value = line.removeprefix(b"Set-Cookie: ").partition(b";")[0].partition(b"=")
        client.cookies[name] = value


def on_canary(rules: tuple[KeyRule, ...]) -> tuple[Node, Client]:
    """Return a client whose session has begun at the canary, and has only its own pin left."""
    node, client = Node(Cluster(), rules).weigh(stable=0, canary=1), Client("ann")
    assert node.visit(client) == "canary"
    node.cluster.now += NEW_SESSION_TTL_S + 1
    return node, client


@each_rule
def test_new_sessions_follow_the_weights_and_old_ones_stay(rules: tuple[KeyRule, ...]) -> None:
    node, begun = Node(Cluster(), rules), {}
    for share in (5, 50, 100, 0):
        node.weigh(stable=100 - share, canary=share)
        new = {
            client: node.visit(client) for client in (Client(f"{share}-{n}") for n in range(100))
        }
        assert abs(Counter(new.values())["canary"] - share) <= (2 if 0 < share < 100 else 0)
        node.cluster.now += NEW_SESSION_TTL_S + 1
        assert {client: node.visit(client) for client in begun} == begun
        begun |= new


@pytest.mark.parametrize("rule", [HEADER, ADDRESS, JSESSIONID, QUERY, PATH])
def test_nodes_with_opposite_weights_agree_on_a_new_key(rule: KeyRule) -> None:
    cluster, client = Cluster(), Client("ann")
    one = Node(cluster, (rule,), Table()).weigh(stable=0, canary=1)
    other = Node(cluster, (rule,), Table()).weigh(stable=1, canary=0)
    assert [one.visit(client), other.visit(client)] == ["canary", "canary"]


def test_a_node_that_lacks_the_pin_of_a_learned_key_asks_for_its_pool() -> None:
    cluster = Cluster()
    Node(cluster, (JSESSIONID,)).issue("canary", b"Set-Cookie: JSESSIONID=ann\r\n")
    behind = Node(cluster, (JSESSIONID,), Table()).weigh(stable=1, canary=0)
    assert behind.visit(Client("ann")) == "canary"


@pytest.mark.parametrize("replica", [None, Table()], ids=["with its pin", "without"])
def test_an_issued_id_leads_to_its_pool_whatever_the_cookie(replica: Table | None) -> None:
    cluster, client = Cluster(), Client("ann")
    node = Node(cluster, (COOKIE,), replica).weigh(stable=1, canary=0)
    assert node.visit(client) == "stable"
    Node(cluster, (COOKIE,)).issue("canary", b"", sid=b"abc")
    client.target = b"/socket.io/?EIO=4&sid=abc"
    assert node.visit(client) == "canary"


def test_an_id_that_nobody_has_issued_leaves_each_client_with_its_cookie() -> None:
    node, ann, bob = Node(Cluster(), (COOKIE,)), Client("ann"), Client("bob")
    node.weigh(stable=1, canary=0).visit(ann)
    node.weigh(stable=0, canary=1).visit(bob)
    ann.target = bob.target = b"/product?id=" + b"a" * 22
    assert [node.visit(each) for each in (ann, bob, ann)] == ["stable", "canary", "stable"]


@each_rule
def test_a_session_stays_when_its_route_begins_and_ends_to_split(
    rules: tuple[KeyRule, ...],
) -> None:
    node, old = Node(Cluster(), rules), Client("bob")
    node.visit(old, forced="stable")
    assert node.weigh(stable=0, canary=1).visit(old) == "stable"
    node, client = on_canary(rules)
    assert node.pools["canary"].chooser.route_if_pinned(
        client.request, client.name, node.cluster.now
    )


@each_rule
@pytest.mark.parametrize("with_other_routes", [["stable"], ["stable", "canary"]])
def test_a_visit_to_another_pool_by_another_route_changes_nothing(
    rules: tuple[KeyRule, ...], with_other_routes: list[str]
) -> None:
    node, client = on_canary(rules)
    for name in with_other_routes:
        node.pools[name].chooser.has_other_routes = True
    node.visit(client, forced="stable")
    assert node.weigh(stable=1, canary=0).visit(client) == "canary"


@each_rule
def test_a_canary_that_was_removed_and_is_back_takes_no_session_back(
    rules: tuple[KeyRule, ...],
) -> None:
    node, client = on_canary(rules)
    node.visit(client, forced="stable")
    assert node.visit(client) == "stable"


@pytest.mark.parametrize(("older", "newer"), [("stable", "canary"), ("canary", "stable")])
def test_of_two_cookies_from_the_same_second_the_newer_one_decides(older: str, newer: str) -> None:
    node, client = Node(Cluster(), (COOKIE,)), Client("ann")
    node.visit(client, forced=older)
    node.visit(client, forced=newer)
    assert node.visit(client) == newer


@each_rule
def test_a_session_that_a_rollback_has_moved_does_not_return(rules: tuple[KeyRule, ...]) -> None:
    node, client = on_canary(rules)
    assert node.weigh(stable=1, canary=0, moves_sessions=True).visit(client) == "stable"
    node.weigh(stable=0, canary=1)
    for _ in range(3):
        assert node.visit(client) == "stable"
        node.cluster.now += 100


@each_rule
def test_a_session_leaves_a_pool_without_backends_each_time(rules: tuple[KeyRule, ...]) -> None:
    node, client = on_canary(rules)
    node.weigh(stable=1, canary=1)
    for down, other in [("canary", "stable"), ("stable", "canary")] * 2:
        node.cluster.now += 1
        node.set_up(down, False)
        assert [node.visit(client), node.visit(Client(f"{node.cluster.now}"))] == [other, other]
        node.set_up(down, True)
        assert node.visit(client) == other


@each_rule
def test_weight_0_takes_no_sessions_even_from_a_pool_that_is_down(
    rules: tuple[KeyRule, ...],
) -> None:
    node, client = on_canary(rules)
    node.set_up("canary", False)
    assert [node.visit(client), node.visit(Client("bob"))] == ["nobody", "nobody"]
    node.set_up("canary", True)
    assert node.weigh(stable=1, canary=0).visit(client) == "canary"


def test_a_draining_pool_keeps_its_sessions_and_gets_no_new_ones() -> None:
    node, client = on_canary((HEADER,))
    node.weigh(stable=1, canary=1_000).pools["canary"].backend.accepts_new = False
    assert [node.visit(client), node.visit(Client("bob"))] == ["canary", "stable"]
    assert node.split.shares == {"stable": 1.0, "canary": 0.0}


def test_a_sorry_page_serves_only_if_no_pool_can_begin_a_session() -> None:
    node = Node(Cluster(), (HEADER,)).weigh(stable=1, canary=1_000)
    node.pools["canary"].backend.is_sticky = False
    assert node.visit(Client("ann")) == "stable"
    node.set_up("stable", False)
    assert node.visit(Client("bob")) == "canary"


def test_a_pin_in_its_grace_period_still_decides_and_an_older_one_does_not() -> None:
    node, client = on_canary((HEADER,))
    node.weigh(stable=1, canary=0)
    assert node.split.pool_if_pinned(client.request, b"", NOW + HEADER.ttl_s + 1).name == "canary"
    assert node.split.pool_if_pinned(client.request, b"", NOW + 2 * HEADER.ttl_s) is None


@each_rule
def test_a_session_stays_in_a_drained_pool_until_it_is_unpinned(rules: tuple[KeyRule, ...]) -> None:
    node, client = on_canary(rules)
    node.weigh(stable=1, canary=0).pools["canary"].backend.accepts_new = False
    assert node.visit(client) == "canary"

    pins, now = node.cluster.pins, node.cluster.now
    for key, pin in pins.items():
        if pin.backend == "s1":
            pins[key] = tombstone(pin, stamp_ms=1, by=NodeName("n1"), now=now)
    assert [node.visit(client), node.visit(client)] == ["stable", "stable"]


def test_an_expired_cookie_begins_a_new_session() -> None:
    node, client = on_canary((COOKIE,))
    node.cluster.now += 2 * COOKIE.ttl_s
    assert node.weigh(stable=1, canary=0).visit(client) == "stable"
    assert node.weigh(stable=0, canary=1).visit(client) == "stable"


def test_draws_that_are_put_back_are_made_again() -> None:
    split = Node(Cluster(), ()).split
    drawn = split.draw(20)
    split.put_back(15)
    assert split.draw(15) == drawn[5:]


def test_a_backup_gets_new_sessions_only_while_no_other_pool_can() -> None:
    node = Node(Cluster(), (COOKIE,))
    node.split = Split(NAME, {"stable": BACKUP_WEIGHT, "canary": 1}, node.pools, node.shared)
    assert {node.visit(Client(f"a{number}")) for number in range(20)} == {"canary"}
    node.set_up("canary", False)
    assert node.visit(client := Client("b")) == "stable"
    node.set_up("canary", True)
    assert (node.visit(client), node.visit(Client("c"))) == ("stable", "canary")


def test_a_rule_before_the_cookie_outranks_an_issued_id_in_a_split_as_in_a_pool() -> None:
    cluster = Cluster()
    node = Node(cluster, (HEADER, COOKIE)).weigh(stable=1, canary=0)
    assert node.visit(Client("a")) == "stable"
    canary = node.pools["canary"]
    for proposal in canary.chooser.issued_keys.propose_pins(
        b"", canary.backend, NOW, {"sid": b"7"}
    ):
        cluster.agree(proposal)
    assert node.visit(Client("a", "/?EIO=4&sid=7")) == "stable"


def test_a_cookie_that_outlives_its_pin_keeps_the_version_that_was_used_last() -> None:
    cluster, client = Cluster(), Client("anna")
    node = Node(cluster, (replace(COOKIE, cookie=CookieOptions(outlives_pin=True)),))
    for pool in node.pools.values():
        pool.chooser.has_other_routes = True
    assert node.weigh(stable=1, canary=0).visit(client) == "stable"
    cluster.now += 10 * COOKIE.ttl_s
    assert node.weigh(stable=0, canary=1).visit(client) == "stable"
    cluster.now += 5
    node.set_up("stable", False)
    assert node.visit(client) == "canary"
    node.set_up("stable", True)
    cluster.now += 10 * COOKIE.ttl_s
    assert node.weigh(stable=1, canary=0).visit(client) == "canary"


def test_a_first_version_pin_names_the_keys_in_the_pools_that_may_keep_the_session() -> None:
    node = Node(Cluster(), (HEADER,))
    keys = tuple(pool.chooser.hasher.hash(HEADER, b"ann") for pool in node.pools.values())
    assert node.split.choose(Client("ann").request, b"", NOW)[1].session_keys == keys
    node.weigh(canary=0, stable=1, moves_sessions=True)
    assert node.split.choose(Client("ann").request, b"", NOW)[1].session_keys == keys[1:]


def test_a_long_exchange_reports_its_use_of_a_pin_that_it_cannot_see() -> None:
    cluster, replica, reported = Cluster(), Table(), []
    replica.touch_unseen = lambda key, ttl_s: reported.append(key)
    chooser = Node(cluster, (HEADER,), replica).pools["stable"].chooser
    decision = chooser.route(Client("ann").request, b"", NOW)
    chooser.apply_pin(decision, cluster.agree(decision.proposal), NOW)
    chooser.pins.renew(decision, NOW)
    assert reported == [decision.key]


def test_nodes_at_different_turns_have_the_same_choice_by_hash() -> None:
    nodes = [Node(Cluster(), (HEADER,)).weigh(stable=3, canary=1) for _ in range(2)]
    nodes[0].split.draw(1)
    chosen = Counter[str]()
    for number in range(400):
        request = Client(str(number)).request
        (name,) = {node.split.choose(request, b"", NOW)[1].by_hash for node in nodes}
        chosen[name] += 1
    assert 70 < chosen["@pool:canary"] == 400 - chosen["@pool:stable"] < 130


@pytest.mark.parametrize("has_pins", [True, False])
def test_a_learned_id_leads_to_its_pool_even_before_its_pin_arrives(has_pins: bool) -> None:
    cluster, rules = Cluster(), (replace(QUERY, learn="id"), COOKIE)
    node = Node(cluster, rules, None if has_pins else Table()).weigh(stable=1, canary=0)
    Node(cluster, rules).issue("canary", b"", **{rules[0].label: b"job"})
    client = Client("ann", "/?key=unknown")
    assert node.visit(client) == "stable"
    client.target = b"/?key=job"
    assert node.visit(client) == "canary"


def test_a_learned_id_that_leaves_its_pool_gets_a_pin_in_the_next_one() -> None:
    cluster, rule = Cluster(), replace(QUERY, learn="id")
    node = Node(cluster, (rule,)).weigh(stable=1, canary=0, moves_sessions=True)
    stable = node.pools["stable"].chooser
    stable.issued_keys.split_pools = [pool.chooser.issued_keys for pool in node.pools.values()]
    node.issue("canary", b"", **{rule.label: b"job"})
    assert node.visit(Client("ann", "/?key=job")) == "stable"
    assert stable.sessions.pin_of(rule, b"job", cluster.now) is not None


@pytest.mark.parametrize("has_pin", [True, False])
def test_an_expired_cookie_of_a_retired_secret_is_a_session_only_with_its_pin(
    has_pin: bool,
) -> None:
    node, client = on_canary((COOKIE,))
    node.weigh(stable=1, canary=0).visit(client)
    cluster = node.cluster
    for pool in node.pools.values():
        pool.sealer.use_secrets([b"n" * 32, replaced_secret(cookie_key_of(SECRET), int(NOW))])
    cluster.now += 2 * COOKIE.ttl_s
    if has_pin:  # An open WebSocket has kept it alive.
        [(key, pin)] = cluster.pins.items()
        cluster.pins[key] = replace(pin, expires_at=cluster.now + COOKIE.ttl_s)
    pool, version_pin = node.split.choose(client.request, client.name, cluster.now)
    assert (pool.name, version_pin) == ("canary" if has_pin else "stable", None)


@pytest.mark.parametrize("pool", NAME.split("+"))
def test_an_issued_id_keeps_its_pool_while_its_pin_is_in_its_grace_period(pool: str) -> None:
    cluster = Cluster()
    node = Node(cluster, (COOKIE,))
    node.issue(pool, b"", sid=b"A" * 20)
    cluster.now += COOKIE.ttl_s + COOKIE.grace_s - 1
    request = Client("ann", "/socket.io/?EIO=4&transport=polling&sid=" + "A" * 20).request
    assert node.split.pool_if_pinned(request, b"ann", cluster.now) is node.pools[pool]


@pytest.mark.parametrize("age_s", [1, NEW_SESSION_TTL_S + 1])
@pytest.mark.parametrize("keeps_cookies", [False, True])
@pytest.mark.parametrize(("old", "new"), [("stable", "canary"), ("canary", "stable")])
def test_a_moved_session_whose_key_is_the_id_of_a_protocol_does_not_return(
    old: str, new: str, keeps_cookies: bool, age_s: float
) -> None:
    node, client = Node(Cluster(), (COOKIE, SESSION_ID)), Client("ann", "/?sessionId=a")

    def visit() -> str:
        pool = node.visit(client)
        if not keeps_cookies:
            client.cookies.clear()
        return pool

    node.weigh(**{old: 1, new: 0})
    assert visit() == old
    node.cluster.now += age_s
    node.weigh(**{old: 0, new: 1}, moves_sessions=True)
    # The node that moves the session ends before it can claim a pin in the new pool.
    _, move = node.split.choose(client.request, client.name, node.cluster.now)
    node.cluster.agree(move)
    node.weigh(**{old: 1, new: 0})
    assert [visit(), visit()] == [new, new]


@pytest.mark.parametrize(
    ("claim_fails_over", "cookie_fails_over", "keeps_pins", "expected"),
    [
        (False, False, True, ["nobody", "canary"]),
        (False, False, False, ["stable", "stable"]),
        (False, True, True, ["stable", "stable"]),
        (True, False, True, ["stable", "stable"]),
    ],
)
def test_a_new_token_waits_for_the_pool_of_its_cookie_only_if_neither_may_fail_over(
    claim_fails_over: bool, cookie_fails_over: bool, keeps_pins: bool, expected: list[str]
) -> None:
    by_claim = replace(QUERY, name="token", jwt_claim="sub", fails_over=claim_fails_over)
    node, client = on_canary((by_claim, replace(COOKIE, fails_over=cookie_fails_over)))
    node.weigh(stable=1, canary=1).set_up("canary", False)
    node.pools["canary"].backend.keeps_pins = keeps_pins
    client.target = b"/?token=e30.%b.c2ln" % urlsafe_b64encode(b'{"sub":"an"}')
    during_outage = node.visit(client)
    node.set_up("canary", True)
    assert [during_outage, node.visit(client)] == expected


def _clients_with_unknown_ids(count: int) -> list[Client]:
    return [Client("ann", f"/?EIO=4&transport=polling&sid={number:020}") for number in range(count)]


@pytest.mark.parametrize(("share", "least", "most"), [(0, 0, 0), (25, 30, 70), (100, 200, 200)])
def test_new_keys_that_look_like_issued_ids_follow_the_weights(
    share: int, least: int, most: int
) -> None:
    node = Node(Cluster(), (COOKIE, replace(QUERY, name="sid")))
    node.weigh(stable=100 - share, canary=share)
    pools = Counter(map(node.visit, _clients_with_unknown_ids(200)))
    assert least <= pools["canary"] == 200 - pools["stable"] <= most


def test_weight_0_takes_no_key_that_looks_like_an_issued_id_from_a_pool_that_is_down() -> None:
    node = Node(Cluster(), (COOKIE, replace(QUERY, name="sid"))).weigh(stable=1, canary=0)
    node.set_up("stable", False)
    assert set(map(node.visit, _clients_with_unknown_ids(5))) == {"nobody"}


def test_a_room_whose_pins_have_expired_finds_its_pool_again() -> None:
    node = Node(Cluster(), (replace(HEADER, is_shared=True),)).weigh(stable=3, canary=1)
    for pool in node.pools.values():
        pool.chooser.balancer.hashes_keys = True
    rooms = [Client(f"room-{number}") for number in range(400)]
    first = {room: node.visit(room) for room in rooms}
    node.cluster.pins.clear()
    assert {room: node.visit(room) for room in reversed(rooms)} == first
    assert Counter(first.values())["canary"] == pytest.approx(100, abs=25)
