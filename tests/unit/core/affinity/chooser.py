"""A backend chooser with fake backends and a fake stick table, and its sticky rules."""

from array import array
from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random

from meshlb.core.affinity.backend_chooser import BackendChooser
from meshlb.core.affinity.cookies.cookie import CookieSealer
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.affinity.migration.old_proxy import OldHash
from meshlb.core.pins.pin import FETCH_BACKEND, Pin, Proposal
from meshlb.core.protocols.http.request import RequestHead, RequestParser
from meshlb.core.upstream.balancing import policy_named
from meshlb.errors import NoQuorumError
from meshlb.model import BackendName, KeySource, PoolName, SessionKey, StickyBy
from tests.fakes.pins import a_pin

POOL = PoolName("app")
SECRET = b"s" * 32
NOW = 1_000_000.0
COOKIE = KeyRule(by=StickyBy.COOKIE, name="MESHLB", ttl_s=1_200)
HEADER = KeyRule(by=StickyBy.HEADER, name="X-Key", ttl_s=1_200)
ADDRESS = KeyRule(by=StickyBy.SOURCE_IP, name="", ttl_s=1_200)
APP_COOKIE = KeyRule(by=StickyBy.APP_COOKIE, name="sid", ttl_s=600)
SET_SID = b"Date: now\r\nSet-Cookie: sid=7; Path=/\r\n"


@dataclass
class Backend:
    name: BackendName
    accepts_new: bool = True
    accepts_pinned: bool = True
    keeps_pins: bool = True
    is_full: bool = False
    precedence: tuple[int, bool] = (0, False)
    is_sticky: bool = True
    has_many_endpoints: bool = False
    weight: int = 1
    load: int = 0
    warmth: float = 1.0
    is_retired: bool = False


class Table:
    """A stick table; what it is told is kept, and claims are for the test to settle."""

    def __init__(self) -> None:
        self.pins: dict[SessionKey, Pin] = {}
        self.touched: list[SessionKey] = []
        self.look_ups = 0
        self.is_strict = False
        self.change_counters = memoryview(array("Q", [1, 0]))

    def look_up(self, key: SessionKey, now: float) -> Pin | None:
        self.look_ups += 1
        pin = self.pins.get(key)
        return pin if pin is not None and pin.is_live(now) else None

    def claim_soon(
        self, proposal: Proposal, on_done: Callable[[Pin | NoQuorumError], None]
    ) -> None:
        raise AssertionError("routing never claims")

    async def claim(self, proposal: Proposal) -> Pin:
        raise AssertionError("routing never waits")

    def create_unclaimed(self, proposal: Proposal, *, epoch: int | None = None) -> Pin:
        return self.pins.setdefault(proposal.key, pin_of(proposal.backend, epoch=epoch or 0))

    def touch_unseen(self, key: SessionKey, ttl_s: float) -> None:
        pass

    def touch(self, key: SessionKey, pin: Pin, ttl_s: float) -> None:
        self.touched.append(key)


def pin_of(backend: str, *, epoch: int = 0, expires_at: float = NOW + 1_200) -> Pin:
    return a_pin(backend, by=KeySource.COOKIE, epoch=epoch, stamp_ms=1, expires_at=expires_at)


class FakePool:
    """A real chooser, with three fake backends and a fake stick table."""

    def __init__(
        self,
        *rules: KeyRule,
        balance: str | None = "round-robin",
        takes_connections: bool = False,
        old_hash: OldHash | None = None,
        hash_by: str | None = None,
    ) -> None:
        self.table = Table()
        self.backends = {name: Backend(BackendName(name)) for name in ("s1", "s2", "s3")}
        self.sealer = CookieSealer([SECRET], pool=POOL, name="MESHLB")
        self.chooser: BackendChooser[Backend] = BackendChooser(
            POOL,
            rules=rules,
            backends=self.backends,
            policy=policy_named(balance or "round-robin"),
            hashes_keys=balance is None,
            table=self.table,
            sealer=self.sealer,
            key_secret=SECRET,
            random_bytes=Random(0).randbytes,
            has_non_http_clients=takes_connections,
            old_hash=old_hash,
            hash_by=hash_by,
        )
        self.parser = RequestParser(drop_cookies=[b"MESHLB"])

    def ask(
        self,
        *fields: bytes,
        client: bytes = b"192.0.2.1",
        now: float = NOW,
        target: bytes = b"/",
    ) -> Decision[Backend]:
        line = b"GET %b HTTP/1.1" % target
        head = b"\r\n".join((line, b"Host: shop", *fields)) + b"\r\n\r\n"
        return self.route(self.parser.parse(head), client, now)

    def route(self, request: RequestHead, client: bytes, now: float) -> Decision[Backend]:
        decision = self.chooser.route(request, client, now)
        if decision.proposal is not None and decision.proposal.backend == FETCH_BACKEND:
            self.chooser.go_on_without_pin(decision)  # There is no peer that could have a pin.
        return decision

    def keys_of(self, text: bytes) -> list[SessionKey]:
        return [each.key for each in self.chooser.sessions.find_by_text(text, NOW)]

    def settled(self, decision: Decision[Backend], pin: Pin, now: float = NOW) -> Decision[Backend]:
        assert decision.proposal is not None
        self.table.pins[decision.proposal.key] = pin
        self.chooser.apply_pin(decision, pin, now)
        return decision


def cookie_field(decision: Decision[Backend]) -> bytes:
    assert decision.cookie is not None
    return b"Cookie: MESHLB=" + decision.cookie


def backend_name(decision: Decision[Backend]) -> str | None:
    return decision.backend and decision.backend.name


def issue(pool: FakePool, backend: str, lines: bytes = b"", **said: bytes) -> SessionKey:
    """Let `backend` issue a session id, and pin it."""
    [learnt] = pool.chooser.issued_keys.propose_pins(lines, pool.backends[backend], NOW, said)
    pool.table.pins[learnt.key] = replace(pin_of(backend), by=learnt.by)
    return learnt.key


def request(target: str = "/", *lines: str) -> RequestHead:
    every = (f"GET {target} HTTP/1.1", "Host: a", *lines, "", "")
    return RequestParser(drop_cookies=[b"LB"]).parse("\r\n".join(every).encode())
