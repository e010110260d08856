"""Converts the rules of HAProxy into the routes of one listener, in the same order.

Denials and redirects come first, then each `use_backend`, then `default_backend`. A rule that no
route can express is *lost*, and becomes a note for the user. If it may have kept clients out, its
place is *closed*: all requests that it might have matched are refused.

`ListenerRoutes.read` turns each rule into a `Condition` (an OR of *cases*; see `routing.criteria`)
and a `Target`, and `rows` returns a route for each case. Routes are a flat list, so a backend's
rules are combined with `first`, the condition that leads to it. If `use_backend api if A` leads to
`http-request deny if B`, the routes are "A and B: refuse", and then "A: pool api".

An *answer* is a response of the proxy itself, a *choice* is a `use_backend` or `default_backend`,
and an *edit* is a rule that changes the request. HAProxy's later rules see an edit, but routes
match only what the client sent. For `bias` and `is_exact`, see `ClientContext`.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import field, replace
from itertools import groupby, takewhile
from typing import Final

from meshlb.foreign_config.defaults import DOT_SEGMENT, NO_DOT_SEGMENTS
from meshlb.foreign_config.draft import (
    MISSES_CAPITALS,
    REFUSED,
    TAKES_CAPITALS,
    Draft,
    ListenerDraft,
    LostRule,
    Options,
    Requests,
    Row,
    fits,
)
from meshlb.foreign_config.haproxy import access
from meshlb.foreign_config.haproxy.answers import (
    answer_options,
    error_pages_of,
    is_for_tls,
    own_status,
    page_of,
    redirection_by,
)
from meshlb.foreign_config.haproxy.binds import Globals
from meshlb.foreign_config.haproxy.conditions import (
    Acls,
    ClientContext,
    condition_of,
    statuses_in,
    tests_in,
)
from meshlb.foreign_config.haproxy.fields import edit_of, rewrite_of
from meshlb.foreign_config.haproxy.rules import RuleLimit, Target, TargetEdit, adding, narrowed
from meshlb.foreign_config.haproxy.syntax import (
    DOUBTFUL,
    Line,
    after,
    last_line,
    map_lookup,
    take,
    unset_in_action,
    values_in,
)
from meshlb.foreign_config.notes import NO_COUNTERPART, ROUTE_LOST
from meshlb.foreign_config.routing import header_fields
from meshlb.foreign_config.routing.criteria import (
    ALWAYS,
    NEVER,
    Case,
    Condition,
    Criterion,
    all_of,
    any_of,
    in_order,
    negated,
    one_of,
    options_of,
)
from meshlb.foreign_config.routing.expressions import path_expression, paths_of
from meshlb.foreign_config.routing.limits import add_limit
from meshlb.foreign_config.routing.ordered_rules import OrderedRules
from meshlb.foreign_config.routing.path_prefixes import prefixes, stripping
from meshlb.foreign_config.source import SourceLine, UnreadableError
from meshlb.records import dataclass

_NO_REDIRECT: Final = (
    "a route keeps the path of the request, or redirects to one fixed address; left out"
)
_NO_BACKEND: Final = "refers to a backend that does not exist; left out"
_NORMALISED: Final = (
    "routes read `//%62` as `/b`, and normalise hosts and queries too: so must the application"
)
_APPROXIMATED: Final = (
    "routes only approximate this test, such as the name in TLS by Host, and a later backend denies"
)
_AFTER_EDIT: Final = "tests the request after a change, but routes match what clients send"

TOLD_CASES_MAX: Final = 10
"""The most cases in the condition of a header edit, as each can multiply the later routes."""

NO_ROUTES: Final = "a TCP listener has no routes: restrict the port with a packet filter"

PRIVATE: Final = (
    *("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "127.0.0.0/8"),
    *("fc00::/7", "fe80::/10", "::1"),
)
"""The only networks that see a stats page without a password; few are meant to be public."""

_KEPT_PATH: Final = (
    "meshlb cannot convert this pattern, so the path stays as it is: see `rewrite` of a route"
)

_CHOICES: Final = ("use_backend", "default_backend")

_NOT_IN_ROUTES: Final = ("unknown", "login", "over", "status")
"""Criteria that routes do not have."""


@dataclass(slots=True)
class ProxySection:
    """A section, and how it handles the requests that reach it.

    Attributes:
        name: the name of the section.
        lines: the lines of its `defaults`, followed by its own.
        acls: the ACLs among them.
        pool: the pool of its servers; empty if it has none.
        has_answers: whether it answers with more than an error.
        rules: its rules, in the order of evaluation.
        edits: the rules that change what later rules see.
    """

    name: str
    lines: Sequence[Line]
    acls: Acls
    pool: str = ""
    has_answers: bool = False
    rules: list[Line] = field(init=False)
    edits: list[Line] = field(init=False)

    def __post_init__(self) -> None:
        self.rules = access.in_turn(self.lines)
        self.edits = [each for each in self.rules if access.changed_by(each) or _sets_address(each)]

    @property
    def is_http(self) -> bool:
        """Whether it is in `mode http`."""
        return (mode := last_line(self.lines, "mode")) is not None and mode.value == "http"

    @property
    def is_guarded(self) -> bool:
        """Whether it may refuse requests."""
        rules = (each for each in self.rules if each.words[0] not in _CHOICES)
        return not self.has_answers or any(map(access.may_refuse, rules))


@dataclass(slots=True)
class ListenerRoutes:
    """The routes of a listener while they are being made.

    Attributes:
        draft: receives the notes.
        listener: receives the settings for all of its requests.
        client: what all of its clients have in common.
        own: the section `frontend` or `listen`.
        served: all sections with servers, by name.
        known: the settings in `global`.
    """

    draft: Draft
    listener: ListenerDraft
    client: ClientContext
    own: ProxySection
    served: Mapping[str, ProxySection]
    known: Globals
    rules: OrderedRules[Target] = field(default_factory=OrderedRules[Target])
    rewrites: Sequence[Line] = ()
    """The frontend's path rewrites, which are converted as if each backend had them."""
    _own_places: set[SourceLine] = field(init=False)
    _buffers_all: bool = field(init=False)
    _has_guards: bool = field(init=False)
    """Whether a backend may refuse requests, so that access depends on which one is chosen."""
    _denied: dict[str, Condition] = field(init=False)
    """Where each backend may refuse requests."""

    def __post_init__(self) -> None:
        self._own_places = {line.place for line in self.own.lines}
        self._buffers_all = self._buffers_requests(self.own)
        self._has_guards = any(self.served[name].is_guarded for name in self._backends())
        has_default = self.own.has_answers or last_line(self.own.lines, "default_backend")
        self.client = replace(self.client, is_exact=self._has_guards or not has_default)

    def _backends(self) -> list[str]:
        names = {line.value for line in self.own.rules if line.words[0] in _CHOICES}
        return sorted(self.served if "%" in "".join(names) else names & self.served.keys())

    @property
    def is_http(self) -> bool:
        """Whether there are HTTP requests, rather than only TCP connections."""
        return self.listener.protocol == "http"

    def read(self) -> None:
        """Convert all rules.

        Raises:
            TooManyCasesError: they need too many routes.
        """
        self.rewrites = self._early_rewrites()
        led = self._backends() if self.is_http else ()
        self._denied = {name: self._denied_by(self.served[name]) for name in led}
        for line in self.own.lines:
            if line.words[0] in _CHOICES or line in self.rewrites:
                self.known.used.mark(line)
                continue
            if not self.own.pool and rewrite_of(line) is not None:
                instead = "routes match the path that the client sent: see `strip_prefix`"
                self._lose_rewrite(line, self.own, ALWAYS, instead)
            else:
                self._edit_headers(line, self.listener.options, self.own)
        self._add_answers(self.own, ALWAYS)
        for line in self.own.lines:
            match line.words:
                case ("use_backend", name, *_) if "%[" in name:
                    self._use_map(line)
                case ("use_backend", name, *_):
                    self._use_backend(line, name, ALWAYS)
        last = last_line(self.own.lines, "default_backend")
        if last is not None:
            by_host = (each.option == "host" for case, _ in self.rules.routes for each in case)
            if self._denied.get(last.value) and any(by_host):
                self.draft.defaults["a host is tested with its port"] = "routes ignore the port"
            self._use_backend(last, last.value, ALWAYS)
        elif self.own.has_answers:
            line = Line(self.listener.place, ("listen", self.own.name))
            self._use_backend(line, self.own.name, ALWAYS)
        elif any(_has_path(case) for case, target in self.rules.routes if target.section):
            self._refuse_dot_segments(self.listener.place)

    def _refuse_dot_segments(self, place: SourceLine) -> None:
        """Keep `/admin/../x` from passing a rule for `/admin` that has no `refuse` or login."""
        self.draft.defaults.update(NO_DOT_SEGMENTS)
        self._add(Target("", {"refuse": 403}, place=place), paths_of(DOT_SEGMENT) or ALWAYS)

    def rows(self) -> list[Row]:
        """Return the routes, with the comments above their rules."""
        places = {target.place for _, target in self.rules.routes}
        comments = {
            line.place: _comment_of(line, section.acls)
            for section in (self.own, *self.served.values())
            for line in section.lines
            if line.place in places
        }
        for position, (case, target) in enumerate(self.rules.routes):
            if target.login.barred and target.login.users is None:
                logins = all_of([(case,), one_of([Criterion("header", "*", "Authorization")])])
                self.close(
                    target, "only a route with a login can refuse certain users", logins, position
                )
        return [self._row(case, target, comments) for case, target in self.rules.routes]

    def close(
        self, target: Target, instead: str, where: Condition = ALWAYS, position: int | None = None
    ) -> None:
        """Close the place of a lost rule: all requests that get this far, and may match `where`."""
        cases = any_of((frozenset(filter(_is_in_routes, case)),) for case in where)
        if position is None:
            position = len(self.rules.routes)
            cases = self.rules.untaken(cases) if self.is_http else cases
        places = [Requests(self.listener, options_of(case), position) for case in cases]
        self.draft.lost.append(LostRule(target.place, target.title, instead, lambda: places))

    def _row(self, case: Case, target: Target, comments: Mapping[SourceLine, str]) -> Row:
        for criterion in in_order(case):
            if criterion.counterexample:
                self._note_capitals(criterion, target)
        lead = target.options or self._pool_options(target)
        if target.login.users is not None:
            lead = self.known.users.guarded(
                lead, target.login.users, target.login.realm, target.place, self.draft
            )
        elif "status_page" in lead and "from" not in options_of(case):
            lead = {**lead, "from": [*PRIVATE]}
            instead = "has no password, so the page is now visible only from private networks"
            self.draft.notes.add(target.place, target.title, instead)
        return Row(target.place, options_of(case, lead), comments.get(target.place, ""))

    # Conditions ------------------------------------------------------------------------------

    def _condition(
        self, line: Line, section: ProxySection, client: ClientContext | None = None
    ) -> Condition:
        start = next((n for n, word in enumerate(line.words) if word in ("if", "unless")), None)
        words = () if start is None else line.words[start:]
        client = client or self.client
        has_header = "proxy_protocol" in self.listener.options
        if (has_header and line.value == "connection") or any(
            map(_sets_address, self._edits_before(line, section))
        ):
            client = replace(client, knows_address=False)
        if has_header and client.bias:  # The PROXY header has the port too.
            client = replace(client, changed=f"^dst_port|{client.changed}".rstrip("|"))
        return condition_of(words, section.acls, client)

    def _edits_before(self, line: Line, section: ProxySection) -> dict[Line, ProxySection]:
        """Return the edits that a request has passed when it reaches `line`, and their sections."""
        found = {} if section is self.own else dict.fromkeys(self.own.edits, self.own)
        turn = access.rule_set_of(line)
        for each in section.edits:
            is_later = each.place.file == line.place.file and each.place >= line.place
            # The edit is in an earlier rule set, or in the same one and not below `line`.
            if (access.rule_set_of(each), is_later) < (turn, True):
                found[each] = section
        return found

    def _changes(self, line: Line, section: ProxySection) -> tuple[str, Condition]:
        """Return a regex for the tests of `line` that edits affect, and the edited requests."""
        tests = "\n".join(map(" ".join, tests_in([line], section.acls)))
        earlier = list[str]()
        changed = list[str]()
        where = NEVER
        for edit, owner in self._edits_before(line, section).items():
            if not (pattern := access.changed_by(edit)):
                continue
            if re.search(f"(?im){pattern}", tests):
                client = replace(self.client, is_exact=True, bias=1, changed="|".join(earlier))
                edited = [self._condition(edit, owner, client), access.paths_changed_by(edit)]
                where = any_of([where, all_of(edited)])
                changed.append(pattern)
            else:
                earlier.append(pattern)
        return "|".join(changed), where

    def _may_hold(self, line: Line, section: ProxySection, client: ClientContext) -> Condition:
        """Return the requests that may match `line`, allowing for earlier edits.

        For an `allow` (a negative bias), return the requests that may fail to match instead.
        """
        changed, edited = self._changes(line, section)
        plain = self._condition(line, section, client)
        if not changed:
            return negated(plain) if client.bias < 0 else plain
        doubt = self._condition(line, section, replace(client, changed=changed))
        if client.bias < 0:
            plain = negated(plain)
            doubt = negated(doubt)
        return any_of([plain, all_of([edited, doubt])])

    def _looks_at_path(self, line: Line, section: ProxySection) -> bool:
        return any(map(_has_path, self._condition(line, section)))

    def _add(
        self, target: Target, condition: Condition, changes: Sequence[tuple[Case, TargetEdit]] = ()
    ) -> None:
        """Add a rule, and a note for each case that routes cannot express."""
        self.rules.add(self._expressible(condition, target), target, changes)

    def _expressible(self, condition: Condition, target: Target) -> Condition:
        """Return the cases that routes can express; the others become notes."""
        return tuple(case for case in condition if not self._note_if_inexpressible(case, target))

    def _note_if_inexpressible(self, case: Case, target: Target) -> bool:
        """Return whether routes cannot express a case; if so, add a note."""
        unknown = [each for each in in_order(case) if each.option in _NOT_IN_ROUTES]
        if not unknown:
            return False
        advice = [each.value for each in unknown if each.option == "unknown"]
        self._lose(target, [*advice, REFUSED][0], case)
        return True

    def _lose(self, target: Target, instead: str, case: Case) -> None:
        """Note a case of a rule that is left out, and close its place if it kept clients out."""
        unknown = [each for each in case if each.option in _NOT_IN_ROUTES]
        if any(
            each.holds and (each.option == "over" or each.name[:4] == "load") for each in unknown
        ):
            closes = False  # A rate limit or an overload rule is not access control.
        elif target.section:
            # Choosing a backend by an address, or for a lack of credentials, is access control.
            closes = any(
                each.name.startswith("address")
                or (not each.holds and (each.option == "from" or each.name[:3] == "who"))
                for each in case
            )
        else:
            closes = target.is_closed or access.turns_away(target.title, case)
        if closes or (target.is_for_tls and not any(map(access.is_claim_of_tls, unknown))):
            self.close(target, instead, (case,))
        elif _is_route(target):
            self.draft.notes.add(target.place, target.title, ROUTE_LOST + instead)
        else:
            self.draft.notes.add(target.place, target.title, instead, exposes=target.is_for_tls)

    def _note_capitals(self, criterion: Criterion, target: Target) -> None:
        """Add a note if the route and HAProxy's rule differ in a path's case sensitivity."""
        is_narrower = "*" not in criterion.value[:-1]  # Patterns ignore case.
        has_small_ones = (
            not is_narrower and criterion.counterexample == criterion.counterexample.lower()
        )
        is_other_way = is_narrower and criterion.holds
        if is_other_way or has_small_ones:
            instead = MISSES_CAPITALS if is_narrower else TAKES_CAPITALS % criterion.counterexample
            self.draft.notes.add(target.place, target.title, instead)

    # Answers ---------------------------------------------------------------------------------

    def _add_answers(self, section: ProxySection, first: Condition) -> None:
        """Add a section's denials, redirects and fixed responses, for requests matching `first`.

        `http-request allow` exempts requests from the later rules of its kind; for `tcp-request`,
        `accept` does.
        """
        allowed: dict[int, list[Line]] = {}
        used = self.known.used
        switches = any(access.action_of(each) == "switch-mode" for each in section.rules)
        has_requests = self.is_http or section.is_http or switches
        page = page_of(section.lines, self.draft.notes, used)
        at_page = all_of([first, one_of([Criterion("path", page[0])])]) if page else NEVER
        for line in sorted(section.lines, key=access.rule_set_of):
            turn = access.rule_set_of(line)
            is_ignored = turn and not has_requests and not line.words[0].startswith("tcp-")
            # HAProxy evaluates the rules of a `defaults` once, even if both sections inherit them.
            is_repeated = turn and section is not self.own and line.place in self._own_places
            before = allowed.setdefault(turn, [])
            if is_ignored or is_repeated or line.words[0] in _CHOICES:
                pass
            elif access.action_of(line) in ("allow", "accept"):
                before.append(line)
            elif (turn or not used.has(line, section.lines)) and (
                line.words[0] == DOUBTFUL or access.may_refuse(line)
            ):
                is_of_page = page and line.text.startswith(("stats", f"{DOUBTFUL} stats"))
                self._add_answer(line, section, before, at_page if is_of_page else first)
            else:
                if before and access.changed_by(line):
                    self.draft.notes.about(line, "an earlier `allow` no longer skips this line")
                continue
            used.mark(line, at=section.lines)
        if page and self.is_http:
            self._add(page[1], at_page)
            # A made-up rule finds the requests that a rewrite may lead to the stats page.
            behind_edits = Line(page[1].place, ("redirect", "if", "{", "path", page[0], "}"))
            if page[1].is_closed and (edited := self._changes(behind_edits, section)[1]):
                self.close(page[1], _AFTER_EDIT, all_of([first, edited]))
            uri = last_line(section.lines, "stats", "uri")
            serves = section.has_answers or any(each.words[0] in _CHOICES for each in section.rules)
            if serves and uri and uri.words[-1] == page[0] != "/":  # The page hid this prefix.
                rest = Target("", {"refuse": 404}, title=uri.text, place=uri.place)
                self._add(rest, all_of([first, paths_of(f"^{re.escape(page[0])}") or NEVER]))
        elif page and has_requests:
            self._lose(page[1], NO_ROUTES, frozenset())

    def _add_answer(
        self, line: Line, section: ProxySection, allowed: Sequence[Line], first: Condition
    ) -> None:
        """Add a line that may answer requests, or else close its place."""
        title = line.text if section is self.own else f"{line.text} of backend {section.name}"
        target = Target("", {"refuse": 403}, title=title, place=line.place)
        client = replace(self.client, is_exact=True, bias=1)
        if line.words[0] == DOUBTFUL:
            self.close(replace(target, title=line.value), line.words[2], first)
            return
        options: Options = {}
        instead = f"{NO_COUNTERPART}, and may refuse requests: see `refuse` of a route"
        if line.text.startswith(("redirect", "http-request redirect")):
            options = redirection_by(line, self.draft.notes)
            instead = _NO_REDIRECT
            target = replace(target, options=options, is_for_tls=is_for_tls(line, client))
            if not any(
                access.turns_away(title, each)
                for each in self._where(line, section, allowed, self.client)
            ):
                client = replace(client, bias=0)
        elif own_status(line) is not None:
            options = answer_options(line, self.draft.notes)
            instead = "set the `answer` of a route to its text"
            target = replace(target, options=options or target.options)
            if "refuse" in options:
                self._refuse(target, line, section, allowed, first)
                return
        elif "response" in line.words[0]:  # The request is gone by then.
            client = replace(client, changed="^(?!src |status )")
        for case in all_of([first, self._where(line, section, allowed, client)]):
            is_lost = not options or any(each.option in _NOT_IN_ROUTES for each in case)
            if is_lost and access.hides_path(line, tests_in([line], section.acls), case):
                advice = (each.value for each in in_order(case) if each.option == "unknown")
                self.close(target, next(advice, instead), (case,))
            elif options and self.is_http:
                if (
                    _has_path(case)
                    and access.turns_away(title, case)
                    and "status_page" not in options
                ):
                    self._refuse_dot_segments(line.place)
                self._add(target, (case,))
            elif access.is_page(line, case):
                self._lose(
                    replace(target, options={}), "see `answer` and `error_pages` of a route", case
                )
            else:
                self._lose(target, instead if self.is_http else NO_ROUTES, case)

    def _refuse(
        self,
        target: Target,
        line: Line,
        section: ProxySection,
        allowed: Sequence[Line],
        first: Condition,
    ) -> None:
        """Add a rule that refuses clients: all, those without a login, or those above a rate."""
        sections = [(each.lines, each.acls) for each in (section, self.own)]
        rates = self.known.counters.rates_in([line, *allowed], section.acls, sections)
        users = self.known.users if self.is_http else None
        client = replace(self.client, users=users, rates=frozenset(rates), is_exact=True, bias=1)
        for case in all_of([first, self._where(line, section, allowed, client)]):
            logins = [each for each in case if each.option == "login"]
            over = [each for each in case if each.option == "over"]
            rest: Condition = (case.difference(logins, over),)
            rate = rates[over[0].value] if len(over) == 1 and over[0].holds else None
            if _has_path(case):
                self.draft.defaults["access rules test the raw path"] = _NORMALISED
            if logins and not over:
                change = narrowed(target, logins, after(line.words, "realm") or self.own.name)
            elif rate is None or logins or not (self.is_http or rate.is_of_connections):
                self._add(target, (case,))
                continue
            elif not rate.is_of_connections:
                tracking = ProxySection("", (), rate.acls)
                rest = all_of([rest, self._condition(rate.tracking, tracking)])
                change = adding("limits", RuleLimit(line.place, target.title, rate.options))
            elif rest == ALWAYS and section is self.own and "limit" not in self.listener.options:
                self.listener.options["limit"] = rate.options
                continue
            else:
                self._lose(target, "a listener can have only one limit of connections", case)
                continue
            for each in rest:
                if all(criterion.option not in _NOT_IN_ROUTES for criterion in each):
                    self.rules.modify((each,), change)
                else:
                    self._note_if_inexpressible(each.union(over), target)

    def _where(
        self,
        line: Line,
        section: ProxySection,
        allowed: Sequence[Line],
        client: ClientContext,
    ) -> Condition:
        """Return the condition of a rule, without requests that earlier rules have allowed."""
        admitting = replace(client, is_exact=True, bias=-1)
        others = (self._may_hold(each, section, admitting) for each in allowed)
        return all_of([self._may_hold(line, section, client), *others])

    # Backends --------------------------------------------------------------------------------

    def _use_backend(self, line: Line, name: str, first: Condition) -> None:
        """Add the rule for a backend, after the rules by which the backend itself answers."""
        served = self.served.get(name)
        options: Options = {} if served and served.has_answers else {"refuse": 503}
        target = Target("" if options else name, options, title=line.text, place=line.place)
        client = replace(self.client, bias=int(target.refuses))
        condition = all_of([first, self._condition(line, self.own, client)])
        if served is None:
            self.close(target, _NO_BACKEND, condition)
            return
        possible = condition
        changed, edited = self._changes(line, self.own)
        if changed:
            possible = all_of([first, self._may_hold(line, self.own, client)])
            # Clients could choose the backend by a header that HAProxy has set or removed.
            if self._has_guards or any(access.turns_away("", case) for case in condition):
                self.close(target, _AFTER_EDIT, all_of([condition, edited]))
            elif "path" not in changed:
                self.draft.notes.about(line, _AFTER_EDIT)
        tests = [" ".join(each) for each in tests_in([line], self.own.acls)]
        if self.is_http and not options and any(map(access.APPROXIMATED.match, tests)):
            if "_sni" not in "".join(tests) and self._denied.get(name):
                possible = all_of([first, self._may_hold(line, self.own, replace(client, bias=1))])
            condition = self._admitted(line, target, first, condition)
        if served is not self.own:
            self._add_answers(served, possible)
        paths = [*self._other_paths(served, condition)] if self.is_http else []
        self._add(target, possible if options else condition, paths)

    def _denied_by(self, section: ProxySection) -> Condition:
        """Return the requests that a backend may refuse, other than for their rate."""
        rules = (each for each in section.rules if each.place not in self._own_places)
        return tuple(
            case
            for line in rules
            if line.words[0] not in _CHOICES and access.may_refuse(line)
            for case in self._condition(line, section)
            if not any(each.holds and each.name[:4] == "load" for each in case)
            and not access.is_page(line, case)
            and ("redirect" not in line.words or access.turns_away(line.text, case))
        )

    def _admitted(self, line: Line, target: Target, first: Condition, near: Condition) -> Condition:
        """Narrow `near`, the approximate condition of a choice, if a later backend may deny."""
        choices = [each for each in self.own.rules if each.words[0] in _CHOICES]
        choices.sort(key=lambda each: each.words[0] == "default_backend")
        routed = tuple(case for case in near if all(map(_is_in_routes, case)))
        denied = any_of(
            all_of([routed, self._condition(later, self.own), where])
            for later in takewhile(lambda each: each.place != line.place, reversed(choices))
            for name in (self.served if "%" in later.value else [later.value])
            if name != target.section and (where := self._denied.get(name))
        )
        if not denied:
            return near
        exact = all_of([first, self._condition(line, self.own, replace(self.client, bias=-1))])
        if all(_is_in_routes(each) for case in exact for each in case):
            return exact
        self.close(target, _APPROXIMATED, denied)
        return near

    def _use_map(self, line: Line) -> None:
        """Add a rule for each backend in a map, with all patterns that lead to it.

        If the map has no value for a request, or the value is no backend, the request goes to the
        `default_backend`, and never to later rules.
        """
        look_up = map_lookup(line.words[1])
        instead = (
            "meshlb cannot compute the name of a pool: write a route for each host and path; "
            "left out"
        )
        try:
            entries = values_in(look_up, self.client.directory) if look_up else []
        except UnreadableError as error:
            look_up = None
            instead = f"{error}; put the file there, and import again"
        first = self._condition(line, self.own)
        target = Target("", {"refuse": 503}, title=line.text, place=line.place)
        fallback = last_line(self.own.lines, "default_backend")
        if look_up is None:
            if self._has_guards or "%[src" in line.value:
                self.close(target, instead, first)
            else:
                self.draft.notes.loses_route(line, instead)
            return
        method = look_up["method"] or "str"
        if method == "str":
            entries.sort(key=lambda entry: entry[1])
        default = fallback.value if fallback else self.own.name * self.own.has_answers
        sample = re.sub(r"(?i)(hdr\((?!host\))[\w-]+)\)", r"\1,-1)", look_up["sample"])
        for name, group in groupby(entries, lambda entry: entry[1]):
            keys = [key for key, _ in group]
            test = ("{", sample, "-m", method, "--", *keys, "}")
            rule = Line(line.place, ("use_backend", name, "if", *test))
            if name not in self.served:
                self.draft.notes.loses_route(rule, _NO_BACKEND)
            if name in self.served or self._has_guards:
                self._use_backend(rule, name if name in self.served else default, first)
        if name := look_up["default"] if look_up["default"] in self.served else default:
            self._use_backend(line, name, ALWAYS)
        elif line is not last_line(self.own.lines, "use_backend"):
            self._add(target, first)

    def _pool_options(self, target: Target) -> Options:
        """Return the options of a route to servers, including the changes to its requests."""
        served = self.served[target.section]
        options: Options = {"pool": served.pool}
        for path in target.path:
            options |= path
        for limit in target.limits:
            if instead := add_limit(options, limit.options):
                self.draft.notes.add(limit.place, limit.title, instead)
        # Both sections may have these from the same `defaults`.
        lines = [line for line in served.lines if line.place not in self._own_places]
        own: Options = {}
        for line in lines:
            self._edit_headers(line, own, served)
        header_fields.merge(options, own.get("headers", {}))
        for edit in target.fields:
            header_fields.edit(options, *edit)
        if take(self.known.used, lines, "compression", "algo"):
            options["compress"] = True
        if self._buffers_requests(served) or self._buffers_all:
            options["buffer_requests"] = True
        if pages := error_pages_of(lines):
            options["error_pages"] = pages
        return options

    def _buffers_requests(self, section: ProxySection) -> bool:
        """Return whether `option http-buffer-request` is in force; `no option` undoes a default."""
        option = ("option", "http-buffer-request")
        matching = [line for line in section.lines if line.words in (option, ("no", *option))]
        self.known.used.mark(*matching)
        return bool(matching) and matching[-1].words == option

    # Paths -----------------------------------------------------------------------------------

    def _early_rewrites(self) -> Sequence[Line]:
        """Return the lines of a frontend that change paths, if no other line tests a path."""
        changing = [line for line in self.own.lines if rewrite_of(line) is not None]
        others = [line for line in self.own.lines if line not in changing]
        looks = any(
            self._looks_at_path(line, self.own)
            or ("redirect" in line.words[:2] and self._condition(line, self.own))
            for line in others
        )
        return () if looks or self.own.pool else changing

    def _lose_rewrite(
        self, line: Line, section: ProxySection, first: Condition, instead: str
    ) -> None:
        """Note a rewrite that is left out; it may have led some clients to an error page."""
        self.known.used.mark(line, at=section.lines)
        for case in self._condition(line, section):
            if access.turns_away("", case):
                self.close(
                    Target(title=line.text, place=line.place), instead, all_of([first, (case,)])
                )
            else:
                self.draft.notes.about(line, instead)

    def _other_paths(
        self, served: ProxySection, first: Condition
    ) -> Iterator[tuple[Case, TargetEdit]]:
        """Yield (case, edit) for each path rewrite on the way to the servers of `served`."""
        changing = [(line, served) for line in served.lines if rewrite_of(line) is not None]
        is_later = False
        for line, section in (*((line, self.own) for line in self.rewrites), *changing):
            own = Target(served.name, title=line.text, place=line.place)
            self.known.used.mark(line, at=section.lines)
            ways = _path_changes(line)
            if ways and is_later:
                self.draft.notes.about(line, "does not apply to paths that an earlier line changed")
            is_later = True
            for there, options in ways:
                if options.get("strip_prefix") != "":
                    where = self._expressible(all_of([there, self._condition(line, section)]), own)
                    yield from ((case, adding("path", options)) for case in where)
            if not ways:
                self._lose_rewrite(line, section, first, _KEPT_PATH)

    # Header fields ---------------------------------------------------------------------------

    def _edit_headers(self, line: Line, options: Options, section: ProxySection) -> None:
        """Set or remove a header field in the `headers` of the listener or of a route.

        If a line of the listener has a condition, the routes that match it get the field.
        """
        edit = edit_of(line, self.client)
        if edit is None:
            return
        self.known.used.mark(line, at=section.lines if access.rule_set_of(line) else None)
        if not edit or not (condition := self._condition(line, section)):
            return
        action, name, value = edit
        is_text = re.search(r"%[\[{\w]", value) is None
        statuses = statuses_in(condition) if is_text else ""
        if statuses and header_fields.edit_on_status(options, statuses, action, name, value):
            return
        unknown = [
            each for case in condition for each in in_order(case) if each.option in _NOT_IN_ROUTES
        ]
        if condition == ALWAYS:
            if is_text and header_fields.edit(options, action, name, value):
                return
            instead = header_fields.LEFT_OUT
            if action in ("add_request", "set_request"):
                instead = header_fields.withhold(options, name, value)
            elif not value:
                instead = header_fields.why_not(action, name)
        elif (
            is_text
            and section is self.own
            and line.words[0] == "http-request"
            and not unknown
            and len(condition) <= TOLD_CASES_MAX
            and header_fields.edit({}, action, name, value)
        ):
            self.rules.modify(condition, adding("fields", edit))
            return
        else:
            advice = [each.value for each in unknown if each.option == "unknown"]
            instead = [*advice, "set the header in `headers` of the routes that need it"][0]
        self.draft.notes.about(line, instead, exposes=instead == header_fields.FORGED)


def _path_changes(line: Line) -> list[tuple[Condition, Options]]:
    """Return the options by which routes change paths as `line` does; empty if they cannot."""
    if unset_in_action(line):
        return []
    pattern, new = rewrite_of(line) or ("", "")
    if stripped := stripping(pattern, new):
        return [(where, {"strip_prefix": each, "map_locations": False}) for where, each in stripped]
    # The other actions also read the query, which makes no difference behind a prefix.
    is_of_path = line.words[1:2] == ("replace-path",) or prefixes(pattern)
    expression = path_expression(pattern, ignores_case=line.words[0] == "reqirep")
    if expression is None or not is_of_path or re.search(r"[$?]|%[\[{a-z]|\\(?![1-9])", new):
        return []
    options = expression.rewrite_to(re.sub(r"\\([1-9])", r"$\1", new))
    return [] if options is None else [(expression.where, options)]


def _comment_of(line: Line, acls: Acls) -> str:
    """Return the comment above a line, or above the first ACL that it names."""
    named = (acl for word in line.words for acl in acls.get(word.lstrip("!"), ()))
    return next((each.comment for each in (line, *named) if each.comment), "")


def _sets_address(line: Line) -> bool:
    """Return whether later rules may see another client address than routes do."""
    action = access.action_of(line)
    return action in ("set-src", "expect-netscaler-cip") or (
        action == "expect-proxy" and len(line.words) > 4
    )


def _is_route(target: Target) -> bool:
    """Return whether a rule chooses a backend or answers, rather than restricts or edits."""
    if target.title.startswith(_CHOICES):
        return True
    is_answer = not target.section and target.title.startswith(("http-request", "redirect"))
    return is_answer and not (target.is_closed or target.is_for_tls)


def _has_path(case: Case) -> bool:
    return any(each.option in ("path", "path_regex") for each in case)


def _is_in_routes(criterion: Criterion) -> bool:
    if criterion.option == "path":
        return fits("listener.*.routes.*.path", criterion.value)
    return criterion.option not in _NOT_IN_ROUTES
