"""Pools with the same backends, whose cookie has a name that others may use too."""

import os
import re
from dataclasses import replace

from meshlb.core.affinity.backend_chooser import BackendChooser
from meshlb.core.affinity.cookies.cookie import CookieSealer
from meshlb.core.affinity.keys.session_key import CookieOptions, KeyRule
from meshlb.core.affinity.sessions import COOKIES_TRIED_MAX
from meshlb.core.protocols.http.request import RequestParser
from meshlb.core.upstream.balancing import policy_named
from meshlb.model import PoolName
from tests.unit.core.affinity.chooser import COOKIE, HEADER, NOW, SECRET, Backend, FakePool

RELATED = ((PoolName("a"), "LB"), (PoolName("b"), "LB"))
SHARED = replace(COOKIE, name="LB", cookie=CookieOptions(shares_name=True), related_pools=RELATED)
DUE = NOW + SHARED.reseal_s + 1


def chooser_of(fakes: FakePool, pool: str, rule: KeyRule) -> BackendChooser[Backend]:
    return BackendChooser(
        PoolName(pool),
        rules=[rule],
        backends=fakes.backends,
        policy=policy_named("rendezvous"),
        table=fakes.table,
        sealer=CookieSealer(
            [SECRET], pool=PoolName(pool), name=rule.name, related=rule.related_pools
        ),
        key_secret=SECRET,
        random_bytes=os.urandom,
    )


class Browser:
    def __init__(self) -> None:
        self.fakes, self.jar, self.keys = FakePool(), dict[bytes, bytes](), set[object]()

    def visit(self, pool: str, now: float = NOW, rule: KeyRule = SHARED) -> list[bytes]:
        """Return the names of the cookies that are set."""
        cookies = b"; ".join(map(b"=".join, self.jar.items()))
        head = b"GET / HTTP/1.1\r\nHost: a\r\nCookie: %b\r\n\r\n" % cookies
        request = RequestParser(drop_cookies=[b"LB=", b"X="]).parse(head)
        chooser = chooser_of(self.fakes, pool, rule)
        decision = chooser.route(request, b"", now)
        given = dict(
            re.findall(rb": (\S+?)=(\S+);", chooser.cookies.lines(decision, request, secure=True))
        )
        self.jar |= given
        self.keys.add(decision.key)
        return list(given)


def test_each_pool_renews_a_shared_session_once_under_its_own_name() -> None:
    user = Browser()
    assert [user.visit(pool) for pool in "ab"] == [[b"LB", b"LB+a"], []]
    assert [user.visit(pool, DUE) for pool in "baba"] == [[b"LB+b"], [b"LB+a"], [], []]
    assert len(user.keys) == 1


def test_an_unrelated_pool_begins_its_own_session() -> None:
    user, unrelated = Browser(), replace(SHARED, related_pools=())
    user.visit("a")
    assert user.visit("c", rule=unrelated) == [b"LB+c"]
    assert user.visit("d", rule=replace(unrelated, name="X")) == [b"X", b"X+d"]
    assert len(user.keys) == 3


def test_a_key_that_begins_in_two_pools_at_once_gets_one_backend() -> None:
    fakes = FakePool()
    pools = [chooser_of(fakes, pool, replace(HEADER, related_pools=RELATED)) for pool in "ab"]
    for user in range(20):
        request = fakes.parser.parse(b"GET / HTTP/1.1\r\nHost: a\r\nX-Key: %d\r\n\r\n" % user)
        first, second = (each.route(request, b"", NOW).proposal for each in pools)
        assert first is not None
        assert second is not None
        assert first.backend == second.backend


def test_a_limited_number_of_cookies_is_tried_for_all_related_pools() -> None:
    for others, sessions in ((COOKIES_TRIED_MAX - 1, 1), (COOKIES_TRIED_MAX, 2)):
        user = Browser()
        user.visit("a")
        user.jar = {b"LB+%d" % n: b"x" for n in range(others)} | {b"LB+a": user.jar[b"LB+a"]}
        user.visit("a")
        assert len(user.keys) == sessions
