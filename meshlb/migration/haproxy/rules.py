"""Describes where an HAProxy rule sends a request (`Target`), and how earlier rules modify that.

Some rules let a request continue: after `http-request auth unless { http_auth(staff) }`, members of
`staff` reach the next rule. A request takes only one route in meshlb, so such a login, rate limit
or path rewrite is added to the targets of later rules, by a `TargetEdit`.
"""

from collections.abc import Callable, Sequence
from dataclasses import field, replace
from typing import Any, Final

from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.draft import Options
from meshlb.migration.haproxy.users import User, Users
from meshlb.migration.routing.criteria import Criterion
from meshlb.records import dataclass

NO_USERS: Final = Users()


@dataclass(frozen=True, slots=True)
class RuleLogin:
    """The HTTP Basic login that a route requires.

    Attributes:
        users: the users who are admitted; None if no login is required.
        denied_users: the users whom a rule refuses by name, even while no login is required.
        realm: the realm in the request for a password.
    """

    users: Users | None = None
    denied_users: Users = NO_USERS
    realm: str = ""

    def after_deny_rule(self, criteria: Sequence[Criterion], realm: str) -> RuleLogin:
        """Return the login after a rule that refuses clients for whom all `criteria` hold.

        Each criterion says that a client is (`is_positive`), or is not, logged in as one of the
        users in its `value`.
        """
        named_users = NO_USERS.union(*(criterion.value for criterion in criteria))

        def is_refused(user: User) -> bool:
            return all((user in criterion.value) == criterion.is_positive for criterion in criteria)

        refused = frozenset(filter(is_refused, named_users))
        # A rule such as `deny if { http_auth(guests) }` refuses only clients that have logged in,
        # so it does not make a login necessary.
        if any(criterion.is_positive for criterion in criteria):
            remaining = None if self.users is None else self.users - refused
            return replace(self, users=remaining, denied_users=self.denied_users | refused)

        # The rule refuses everybody who is not logged in as one of the users that it names.
        admitted = named_users - refused - self.denied_users
        if self.users is not None:
            return replace(self, users=self.users & admitted)
        return replace(self, users=admitted, realm=realm)


NO_LOGIN_REQUIRED: Final = RuleLogin()


@dataclass(frozen=True, slots=True)
class RuleLimit:
    """A rate limit (`options`), with the position and the text of the line that enforces it."""

    place: SourceLine
    title: str
    options: Options


@dataclass(frozen=True, slots=True)
class Target:
    """Where a rule sends a request: to a backend section, or to a response by meshlb itself.

    Attributes:
        backend_name: the name of the `backend` or `listen`; empty if meshlb itself responds.
        options: in that case, the options of a route that redirects, refuses or answers.
        path: the options that rewrite the path on the way to the servers; the first rewrite wins.
        fields: the edits of request headers, each an action of `headers`, a name and a value.
        limits: the rate limits.
        login: the users who are admitted.
        redirects_to_https: whether the rule redirects clients without TLS to HTTPS.
        title: the text of the rule, or of the rule that requires the `login`; notes quote it.
        place: the position of that rule in HAProxy's file.
    """

    backend_name: str = ""
    options: Options = field(default_factory=dict)
    path: tuple[Options, ...] = ()
    fields: tuple[tuple[str, str, str], ...] = ()
    limits: tuple[RuleLimit, ...] = ()
    login: RuleLogin = NO_LOGIN_REQUIRED
    redirects_to_https: bool = field(default=False, compare=False)
    title: str = field(default="", compare=False)
    place: SourceLine = field(default=SourceLine("", 0), compare=False)

    @property
    def refuses(self) -> bool:
        """Whether it refuses all clients."""
        return "refuse" in self.options

    @property
    def restricts_access(self) -> bool:
        """Whether it refuses all clients, or requires a login."""
        return self.refuses or self.login.users is not None


TargetEdit = Callable[[Target], Target]


def append_edit(attribute: str, value: Any) -> TargetEdit:
    """Return an edit that appends `value` to the `path`, `fields` or `limits` of a target.

    `attribute` names that attribute. The edit leaves targets without a backend as they are.
    """

    def edit(target: Target) -> Target:
        existing = getattr(target, attribute)
        # A route can rewrite the path only once.
        is_done = value in existing or (attribute == "path" and existing)
        if attribute == "fields":  # An edit in between may have overridden the same edit.
            is_done = existing[-1:] == (value,)
        if is_done or not target.backend_name:
            return target
        changes: dict[str, Any] = {attribute: (*existing, value)}
        return replace(target, **changes)

    return edit


def login_edit(refusal: Target, criteria: Sequence[Criterion], realm: str) -> TargetEdit:
    """Return an edit that restricts a target to the users whom a login rule does not refuse.

    If no user is left, the edit returns `refusal`, the refusal of that rule.
    """

    def edit(target: Target) -> Target:
        login = target.login.after_deny_rule(criteria, realm)
        if target.refuses or login == target.login:
            return target
        if login.users is None:  # Some users are denied, but no login is required yet.
            return replace(target, login=login)
        if not login.users:
            return refusal
        # Notes about the login should point to the rule that requires it.
        return replace(target, login=login, title=refusal.title, place=refusal.place)

    return edit
