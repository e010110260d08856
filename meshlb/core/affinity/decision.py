"""The result of routing one request or connection within a pool.

To get or move a pin, a node claims a proposal, which means that it asks the cluster to agree on it.

`BackendChooser` makes a `Decision`, and updates it after a claim or a failure. The fields that are
set show which kind of decision it is:

| kind        | `backend` | `key` | `pin`    | `proposal` | meaning                               |
|-------------|-----------|-------|----------|------------|---------------------------------------|
| balanced    | set       |       |          |            | no session, or no sticky backend      |
| pinned      | set       | set   | set      |            | the request follows its pin           |
| minted      | set       | set   | any      |            | a new key for `cookie`; no claim      |
| claim       |           | set   |          | set        | the key has no pin that can be used   |
| fetch       |           | set   |          | set        | no new session may begin; see below   |
| repin       |           | set   | set      | set        | the pin has to move, or be confirmed  |
| stand-in    | set       | any   | any      |            | a temporary backend; no pin changes   |
| no backend  |           | any   | any      |            | none is left, or `refusal` says why   |

A fetch proposes `FETCH_BACKEND`, and so only asks whether the session has just begun elsewhere.

Once the pin of a minted key is stored, only the flag `minted` distinguishes its decision from a
pinned one. If a stand-in decision has a pin, that pin normally names another backend. There is also
no backend if this pool may not move the key; see `BackendChooser.redispatch`,
`BackendChooser.choose_stand_in` and the module `lockout`.
"""

from meshlb.core.affinity.cookies.cookie import LbCookie
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.affinity.pins.version_pins import pool_named_by
from meshlb.core.pins.pin import MS_PER_S, NO_BACKEND, Choice, Pin, Proposal
from meshlb.core.upstream.balancing import Routable
from meshlb.model import BackendName, PoolName, SessionKey
from meshlb.records import dataclass


@dataclass(slots=True, eq=False)
class Decision[B: Routable]:
    """Where one request or connection goes, and what has to be done for its session."""

    backend: B | None
    """The chosen backend; None while a claim is due, or if no backend can take the request."""
    rule: KeyRule | None = None
    """The rule that gave the session key; None with plain balancing."""
    key: SessionKey | None = None
    """The session key; None with plain balancing."""
    pin: Pin | None = None
    """The pin to follow, move or confirm; None if the key has no usable one yet."""
    proposal: Proposal | None = None
    """The pin on which the cluster has to agree before the request goes on; None if no claim is
    due.
    """
    minted: bool = False
    """Whether the key was generated just now for a new load-balancer cookie, without a claim."""
    cookie: bytes | None = None
    """The value of the load-balancer cookie to set with the response; None to set none."""
    minted_at: float = 0.0
    """The time, on the stick table's clock, at which the key was generated, if it is `minted`."""
    client_cookie: LbCookie | None = None
    """The load-balancer cookie that came with the request; None if there was no usable one."""
    refusal: str = ""
    """The reason why the cluster refused the claim, so that no session starts here; else empty."""
    change_count: int = 0
    """The key's change counter (`change_count_of`), read before `pin` was looked up. While it has
    this value, the table still has that pin. 0 if the pin did not come from the table, or its
    expiry has been postponed since.
    """
    other_keys: tuple[tuple[KeyRule, SessionKey], ...] = ()
    """Further keys that the exchange uses, with their rules: a session id next to a cookie, one
    that the response has issued, or the cookie at whose backend a token's claim begins. Their pins
    are kept alive with that of `key`."""
    has_unknown_id: bool = False
    """Whether a rule with the option `learn` has ignored a key in the request, because no backend
    is known to have issued it. That may yet change, so the decision is not cached.
    """
    has_pin_under_other_name: bool = False
    """Whether the proposed backend has this room already, under another form of its name."""
    has_new_pin: bool = False
    """Whether this client's own claim has just made `pin`, so that the backend has no session for
    it yet. It is set only for a rule with `failover = false`, and the decision is not cached.
    """
    target_hash: bytes = b""
    """In a pool with `hash_by`, the hash by which every attempt is balanced; else empty."""

    @property
    def forbids_failover(self) -> bool:
        """Whether the session has begun, and has a rule with `failover = false`."""
        if self.rule is None or self.rule.fails_over:
            return False
        return not (self.minted or self.has_new_pin)

    @property
    def cookie_rule_behind_claim(self) -> KeyRule | None:
        """The rule of the cookie at whose backend a token's claim begins; None if it does not."""
        if self.other_keys and self.rule is not None and self.rule.jwt_claim:
            return self.other_keys[0][0]
        return None

    @property
    def is_shared(self) -> bool:
        """Whether many clients have the key, so that only the backend of its pin may serve it."""
        return self.rule is not None and self.rule.is_shared

    @property
    def has_left_pool(self) -> bool:
        """Whether the key is shared, and has moved to another pool, which its pin now names."""
        return self.is_shared and self.pin is not None and bool(pool_named_by(self.pin.backend))

    @property
    def previous_backend(self) -> str:
        """The name of the backend that the session has had so far; empty if it has had none.

        Read it before a claim, whose result replaces `pin`.
        """
        if self.minted:
            return ""
        if self.pin is not None:
            return self.pin.backend
        if self.proposal is not None and self.proposal.moved_from:
            return self.proposal.moved_from
        return "" if self.client_cookie is None else self.client_cookie.backend


def propose_pin(
    pool: PoolName,
    rule: KeyRule,
    key: SessionKey,
    backend: BackendName,
    *,
    moved_from: BackendName = NO_BACKEND,
    epoch: int = 0,
    is_unproven: bool = False,
    may_use_any_backend: bool = False,
    is_issued: bool = False,
    other_keys: tuple[SessionKey, ...] = (),
) -> Proposal:
    """Return a proposal to pin `key` to `backend`, with the lifetimes of `rule`.

    Args:
        moved_from, epoch: the backend and the version number of the pin to be replaced, if any.
        is_unproven: whether the client may have made the key up; the pins of such keys are limited.
        may_use_any_backend: whether another backend would do as well. A node that may have to
            decide alone then chooses by the key's hash, so that isolated nodes choose alike.
        is_issued, other_keys: see `Proposal`.
    """
    return Proposal(
        key,
        pool,
        backend,
        rule.kind.recorded_as,
        rule.ttl_s,
        rule.max_age_s,
        moved_from,
        epoch,
        is_unproven,
        is_shared=rule.is_shared,
        choice=Choice.ANY if may_use_any_backend else Choice.FIXED,
        is_issued=is_issued,
        other_keys=other_keys,
    )


def pinned_at(pin: Pin, sent_cookie: LbCookie | None) -> float:
    """Return the time since which a session has been at the backend of `pin`.

    The client's cookie may show an earlier time than the pin, which may have been restored from it.
    """
    made_at = pin.stamp_ms / MS_PER_S
    if sent_cookie is None or sent_cookie.backend != pin.backend or sent_cookie.epoch != pin.epoch:
        return made_at
    # Cookies have whole seconds, and a pin that a worker process has just restored has no date yet:
    # its `stamp_ms` is 0.
    return min(made_at, sent_cookie.refreshed_at + 1) if made_at else sent_cookie.refreshed_at
