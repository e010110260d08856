"""Which names are one room, and which responses create a room."""

from array import array
from dataclasses import replace
from itertools import permutations
from types import SimpleNamespace

import pytest

from meshlb.core.affinity.backend_chooser import BackendChooser
from meshlb.core.affinity.keys.room_names import RoomNames
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.affinity.split import Split, SplitRegistry
from meshlb.core.pins.pin import new_pin
from meshlb.core.protocols.http.request import RequestParser
from meshlb.core.upstream.balancing import policy_named
from meshlb.model import StickyBy
from meshlb.wire.messages import Rank

QUERY = KeyRule(StickyBy.QUERY, "pad", 60, is_shared=True)
PATH = KeyRule(StickyBy.URL_PATH, "", 60, is_shared=True, regex="^/p/([^/]+)")
CASELESS = KeyRule(StickyBy.QUERY, "id", 60, is_shared=True, ignores_case=True)


class Table(dict):
    change_counters = memoryview(array("Q", [0]))

    def look_up(self, key, now):
        return self.get(key)


class Pool:
    """A chooser with three backends, whose claims all succeed."""

    def __init__(self, table, *rules, merges=True, balance="round-robin", name="app", before=None):
        self.name, self.table, self.names = name, table, RoomNames(rules, before)
        usable = {"accepts_new": True, "accepts_pinned": True, "is_sticky": True}
        self.backends = {
            each: SimpleNamespace(name=each, precedence=(0, False), weight=1, warmth=1, **usable)
            for each in ("s1", "s2", "s3")
        }
        self.chooser = BackendChooser(
            name,
            rules=[self.names.applied_to(rule) if merges else rule for rule in rules],
            backends=self.backends,
            policy=policy_named(balance),
            table=table,
            sealer=None,
            key_secret=b"secret",
            random_bytes=bytes,
        )
        self.chooser.hasher.room_names = self.names

    def route(self, target):
        return self.chooser.route(request(target), b"", 0)

    def pin(self, target):
        proposal = replace(self.route(target).proposal, backend="s3")
        pin = new_pin(proposal, epoch=0, rank=Rank.QUORATE, stamp_ms=0, claimer="a", now=0)
        self.table[proposal.key] = pin

    def learned(self, status, location):
        lines = f"Location: {location}\r\n".encode()
        said = self.chooser.issued_keys.location_in(status, lines, b"/p/?pad=lobby")
        return [
            each.key
            for each in self.chooser.issued_keys.propose_pins(lines, self.backends["s2"], 0, said)
        ]


def request(target):
    return RequestParser().parse(f"GET {target} HTTP/1.1\r\nHost: a\r\n\r\n".encode())


@pytest.mark.parametrize("name", ["a", "My%20Pad", "c%2B%2B", "a%2Fb", "%C3%84"])
def test_equal_names_have_one_key_and_inherit_any_earlier_pin(name):
    targets = f"/p/{name}/txt", f"/?pad={name}", f"/?id={name}"
    for rules in permutations((QUERY, PATH, CASELESS)):
        assert len({Pool(Table(), *rules).route(each).key for each in targets}) == 1
        assert len({Pool(Table(), *rules, merges=False).route(each).key for each in targets}) == 3
        for earlier in targets:
            Pool(table := Table(), *rules, merges=False).pin(earlier)
            for decision in map(Pool(table, *rules).route, (earlier, *targets[:2])):
                assert (decision.pin or decision.proposal).backend == "s3"


def test_the_first_rule_and_those_without_names_of_rooms_stay_as_they_are():
    kept = replace(CASELESS, is_shared=False), KeyRule(StickyBy.SOURCE_IP, "", 60, is_shared=True)
    names = RoomNames([*kept, QUERY, PATH])
    assert all(names.applied_to(rule) is rule for rule in (*kept, QUERY))
    assert names.applied_to(PATH).label != PATH.label


def test_a_room_keeps_its_backend_when_a_reload_adds_removes_or_reorders_rules():
    orders = (it for n in (1, 2, 3) for it in permutations((QUERY, PATH, CASELESS), n))
    for old, new in permutations([each for each in orders if PATH in each], 2):
        pool = Pool(Table(), *old)
        pool.pin("/p/A+b")
        was = pool.route("/p/A+b")
        for _ in range(2):
            pool = Pool(pool.table, *new, before=pool.names)
            found = pool.route("/p/A+b")
            assert (found.pin or found.proposal).backend == "s3"
            # Another label closes the connections that have the old key.
            assert found.key == was.key or found.rule.label != was.rule.label


def test_an_earlier_pin_keeps_a_room_in_its_pool_of_a_split_even_against_a_redirect():
    Pool(table := Table(), QUERY, PATH, merges=False, name="old").pin("/p/a")
    pools = {name: Pool(table, QUERY, PATH, name=name) for name in ("new", "old")}
    split = Split("new+old", {"new": 1, "old": 0}, pools, SplitRegistry(table))
    assert split.choose(request("/?pad=a"), b"", 0) == (pools["old"], None)
    pools["new"].chooser.issued_keys.split_pools = [
        each.chooser.issued_keys for each in pools.values()
    ]
    assert not pools["new"].learned(302, "/p/a")


@pytest.mark.parametrize(
    "location",
    ["/p/a", "a", "../p/%61#b", "https://x:8/p/a/b?c", "//x/p/a", "/p/b?pad=a", "?pad=a"],
)
def test_a_location_names_the_room_that_its_request_will_ask_for(location):
    pool = Pool(Table(), QUERY, PATH)
    assert pool.learned(201, location) == [pool.route("/p/a").key]
    pool.pin("/p/a")
    assert not pool.learned(201, location)


@pytest.mark.parametrize("location", ["", "/", "http://[/p/a", "/x#?pad=a", "/ä"])
def test_other_locations_create_no_room(location):
    assert not Pool(Table(), QUERY, PATH).learned(201, location)


def test_a_redirect_takes_no_document_away_from_its_hash():
    def learning(rule, balance):
        pool = Pool(Table(), rule, balance=balance)
        return [each for each in (200, 201, 303, 404) if pool.learned(each, "/p/a")]

    assert learning(PATH, "round-robin") == [201, 303]
    assert learning(PATH, "rendezvous") == [201]
    assert learning(replace(PATH, is_shared=False), "round-robin") == [201]
    assert learning(replace(PATH, is_shared=False), "rendezvous") == []
