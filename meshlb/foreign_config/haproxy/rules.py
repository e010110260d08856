"""The `Target` of an HAProxy rule (a backend or a direct response), and the edits made to it.

Some rules let a request continue: after `http-request auth unless { http_auth(staff) }`, members of
`staff` reach the next rule. A request takes only one route in meshlb, so such a login,
limit or path change is added to the targets of later rules.
"""

from collections.abc import Callable, Sequence
from dataclasses import field, replace
from typing import Any, Final

from meshlb.foreign_config.draft import Options
from meshlb.foreign_config.haproxy.users import User, Users
from meshlb.foreign_config.routing.criteria import Criterion
from meshlb.foreign_config.source import SourceLine
from meshlb.records import dataclass

NO_USERS: Final = Users()


@dataclass(frozen=True, slots=True)
class RuleLogin:
    """The users who may use a route; None if everybody may, except those who are `barred`."""

    users: Users | None = None
    barred: Users = NO_USERS
    realm: str = ""

    def without(self, criteria: Sequence[Criterion], realm: str) -> "RuleLogin":
        """Return the login after a rule that refuses clients for whom all `criteria` hold.

        Each criterion says that a client is, or is not, logged in as one of a set of users.
        """
        named = NO_USERS.union(*(each.value for each in criteria))

        def is_refused(user: User) -> bool:
            return all((user in each.value) == each.holds for each in criteria)

        refused = frozenset(filter(is_refused, named))
        # Such a rule lets clients through that have not logged in.
        if any(each.holds for each in criteria):
            left = None if self.users is None else self.users - refused
            return replace(self, users=left, barred=self.barred | refused)
        known = named - refused - self.barred
        if self.users is not None:
            return replace(self, users=self.users & known)
        return replace(self, users=known, realm=realm)


EVERYBODY: Final = RuleLogin()


@dataclass(frozen=True, slots=True)
class RuleLimit:
    """A rate limit, and the line that enforces it."""

    place: SourceLine
    title: str
    options: Options


@dataclass(frozen=True, slots=True)
class Target:
    """Where a rule leads: to a section with servers, or to an answer of the node itself.

    Attributes:
        section: the name of that section; empty if `options` say what the node answers.
        options: the options of a route that redirects, refuses or answers.
        path: options that change the path on the way to the servers; the first ones are in force.
        fields: header fields for the servers: an action of `headers`, a name and a value.
        limits: the rate limits.
        login: the users who are admitted.
        is_for_tls: whether clients without TLS are redirected to TLS.
        title: the line that leads there, or that asks for the `login`.
        place: the position of that line.
    """

    section: str = ""
    options: Options = field(default_factory=dict)
    path: tuple[Options, ...] = ()
    fields: tuple[tuple[str, str, str], ...] = ()
    limits: tuple[RuleLimit, ...] = ()
    login: RuleLogin = EVERYBODY
    is_for_tls: bool = field(default=False, compare=False)
    title: str = field(default="", compare=False)
    place: SourceLine = field(default=SourceLine("", 0), compare=False)

    @property
    def refuses(self) -> bool:
        """Whether it refuses all clients."""
        return "refuse" in self.options

    @property
    def is_closed(self) -> bool:
        """Whether it refuses all clients, or requires a login."""
        return self.refuses or self.login.users is not None


TargetEdit = Callable[[Target], Target]


def adding(part: str, value: Any) -> TargetEdit:
    """Return a change that adds to the `path`, `fields` or `limits` of targets with servers."""

    def change(target: Target) -> Target:
        known = getattr(target, part)
        is_done = value in known or (part == "path" and known)
        if is_done or not target.section:
            return target
        more: dict[str, Any] = {part: (*known, value)}
        return replace(target, **more)

    return change


def narrowed(closed_by: Target, criteria: Sequence[Criterion], realm: str) -> TargetEdit:
    """Return an edit that restricts a target to the users whom a login rule does not refuse.

    If no user is left, the edit returns `closed_by`, the refusal of that rule.
    """

    def change(target: Target) -> Target:
        login = target.login.without(criteria, realm)
        if target.refuses or login == target.login:
            return target
        if login.users is None:
            return replace(target, login=login)
        if not login.users:
            return closed_by
        return replace(target, login=login, title=closed_by.title, place=closed_by.place)

    return change
