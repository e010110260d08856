"""Converts the rules of HAProxy into the routes of one listener, in the same order.

Denials and redirects come first, then each `use_backend`, then `default_backend`. A rule that no
route can express becomes a note, which says `OPEN NOW` if the rule kept clients out.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import field, replace
from itertools import groupby
from typing import Final

from meshlb.foreign_config.draft import (
    MISSES_CAPITALS,
    REFUSED,
    TAKES_CAPITALS,
    Draft,
    ListenerDraft,
    Options,
    Row,
)
from meshlb.foreign_config.haproxy.answers import (
    answer_options,
    error_pages_of,
    is_for_tls,
    own_status,
    page_of,
    redirection_by,
)
from meshlb.foreign_config.haproxy.binds import Globals
from meshlb.foreign_config.haproxy.conditions import Acls, ClientContext, condition_of, statuses_in
from meshlb.foreign_config.haproxy.fields import edit_of, rewrite_of
from meshlb.foreign_config.haproxy.rules import RuleLimit, Target, TargetEdit, adding, narrowed
from meshlb.foreign_config.haproxy.syntax import Line, after, last_line, map_lookup, values_in
from meshlb.foreign_config.routing import header_fields
from meshlb.foreign_config.routing.criteria import (
    ALWAYS,
    Case,
    Condition,
    Criterion,
    all_of,
    in_order,
    negated,
    one_of,
    options_of,
)
from meshlb.foreign_config.routing.expressions import path_expression
from meshlb.foreign_config.routing.limits import add_limit
from meshlb.foreign_config.routing.ordered_rules import OrderedRules
from meshlb.foreign_config.routing.path_prefixes import prefixes, stripping
from meshlb.foreign_config.source import SourceLine, UnreadableError
from meshlb.records import dataclass

SENT_ELSEWHERE: Final = (
    "clients that this line sent elsewhere are now treated like all others: refuse them in the "
    "application or in front of the nodes"
)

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
_RULE_ORDER: Final = {"tcp-request": 0, "block": 1, "http-request": 2, "redirect": 3}
"""The order in which HAProxy evaluates the rules that can answer a request."""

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
    """

    name: str
    lines: Sequence[Line]
    acls: Acls
    pool: str = ""
    has_answers: bool = False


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
        is_open: returns whether `own` lets anybody in, once the draft is finished.
    """

    draft: Draft
    listener: ListenerDraft
    client: ClientContext
    own: ProxySection
    served: Mapping[str, ProxySection]
    known: Globals
    is_open: Callable[[], bool]
    rules: OrderedRules[Target] = field(default_factory=OrderedRules[Target])
    rewrites: Sequence[Line] = ()
    """The frontend's path rewrites, which are converted as if each backend had them."""
    _own_places: set[SourceLine] = field(init=False)
    _buffers_all: bool = field(init=False)

    def __post_init__(self) -> None:
        self._own_places = {line.place for line in self.own.lines}
        self._buffers_all = _buffers_requests(self.own)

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
        for line in self.own.lines:
            if line.words[0] in _CHOICES or line in self.rewrites:
                continue
            if not self.own.pool and rewrite_of(line) is not None:
                self._note_rewrite(line)
            else:
                self._edit_headers(line, self.listener.options, self.own)
        self._add_answers(self.own, ALWAYS)
        for line in self.own.lines:
            match line.words:
                case ("use_backend", name, *_) if "%[" in name:
                    self._use_map(line)
                case ("use_backend", name, *_):
                    self._use_backend(line, name, self._condition(line, self.own))
        last = last_line(self.own.lines, "default_backend")
        if last is not None:
            self._use_backend(last, last.value, ALWAYS)
        elif self.own.has_answers:
            line = Line(self.listener.place, ("listen", self.own.name))
            self._use_backend(line, self.own.name, ALWAYS)

    def rows(self) -> list[Row]:
        """Return the routes, with the comments above their rules."""
        places = {target.place for _, target in self.rules.routes}
        comments = {
            line.place: _comment_of(line, section.acls)
            for section in (self.own, *self.served.values())
            for line in section.lines
            if line.place in places
        }
        return [self._row(case, target, comments) for case, target in self.rules.routes]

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
        return condition_of(words, section.acls, client or self.client)

    def _looks_at_path(self, line: Line, section: ProxySection) -> bool:
        condition = self._condition(line, section)
        return any(each.option in ("path", "path_regex") for case in condition for each in case)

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
        missing = next((each.value for each in unknown if each.name == "missing"), "")
        is_open = target.is_for_tls
        if missing:
            instead, is_open = missing, is_open or target.refuses
        elif target.refuses:
            instead, is_open = REFUSED if self.is_http else NO_ROUTES, True
        elif any(each.name == "who" and not each.holds for each in unknown):
            instead, is_open = SENT_ELSEWHERE, True
        else:
            instead = str(unknown[0].value)
        self._note(target, instead, kept_clients_out=is_open)
        return True

    def _note(self, target: Target, instead: str, *, kept_clients_out: bool) -> None:
        self.draft.notes.add(
            target.place, target.title, instead, exposes=kept_clients_out and self.is_open
        )

    def _note_capitals(self, criterion: Criterion, target: Target) -> None:
        """Add a note if the route and HAProxy's rule differ in a path's case sensitivity."""
        is_narrower = "*" not in criterion.value[:-1]  # Patterns ignore case.
        has_small_ones = (
            not is_narrower and criterion.counterexample == criterion.counterexample.lower()
        )
        is_other_way = is_narrower == criterion.holds and (is_narrower or target.is_closed)
        if is_other_way or has_small_ones:
            instead = MISSES_CAPITALS if is_narrower else TAKES_CAPITALS % criterion.counterexample
            self._note(target, instead, kept_clients_out=target.is_closed)

    # Answers ---------------------------------------------------------------------------------

    def _add_answers(self, section: ProxySection, first: Condition) -> None:
        """Add a section's denials, redirects and fixed responses, for requests matching `first`.

        `http-request allow` exempts requests from the later rules of its kind; for `tcp-request`,
        `accept` does.
        """
        allowed: dict[tuple[str, ...], list[Line]] = {}
        turns = _RULE_ORDER if self.is_http else ("tcp-request",)
        in_turn = (line for line in section.lines if line.words[0] in turns)
        for line in sorted(in_turn, key=lambda line: _RULE_ORDER[line.words[0]]):
            kind = line.words[: 2 if line.words[0] == "tcp-request" else 1]
            before = allowed.setdefault(kind, [])
            if line.words[len(kind) :][:1] in (("allow",), ("accept",)):
                before.append(line)
                continue
            options: Options
            if is_redirect := "redirect" in line.words[:2]:
                exposes = is_for_tls(line, self.client) and self.is_open
                options = redirection_by(line, self.draft.notes, exposes=exposes)
            elif own_status(line) is not None:
                options = answer_options(line)
            else:
                continue
            title = line.text if section is self.own else f"{line.text} of backend {section.name}"
            target = Target("", options, title=title, place=line.place)
            if target.refuses:
                self._refuse(target, line, section, before, first)
                continue
            condition = all_of([first, self._where(line, section, before)])
            if options:
                by_tls = is_redirect and is_for_tls(line, self.client)
                self._add(replace(target, is_for_tls=by_tls), condition)
            elif not is_redirect:
                self._note_own_answer(target, condition)
        if self.is_http and (page := page_of(section.lines, self.draft.notes)) is not None:
            path, target = page
            self._add(target, all_of([first, one_of([Criterion("path", path)])]))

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
        client = replace(self.client, users=self.known.users, rates=frozenset(rates))
        for case in all_of([first, self._where(line, section, allowed, client)]):
            logins = [each for each in case if each.option == "login"]
            over = [each for each in case if each.option == "over"]
            rest: Condition = (case.difference(logins, over),)
            rate = rates[over[0].value] if len(over) == 1 and over[0].holds else None
            if logins and not over:
                change = narrowed(target, logins, after(line.words, "realm") or self.own.name)
            elif rate is None or logins:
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
                self._note(
                    target,
                    "a listener can have only one limit of connections",
                    kept_clients_out=True,
                )
                continue
            self.rules.modify(self._expressible(rest, target), change)

    def _where(
        self,
        line: Line,
        section: ProxySection,
        allowed: Sequence[Line],
        client: ClientContext | None = None,
    ) -> Condition:
        """Return the condition of a rule, without requests that earlier rules have allowed."""
        others = (negated(self._condition(each, section, client)) for each in allowed)
        return all_of([self._condition(line, section, client), *others])

    def _note_own_answer(self, target: Target, condition: Condition) -> None:
        """Note an unconverted `http-request return`, which may have hidden the application."""
        is_page = all(any(each.is_exact for each in case) for case in condition)
        instead = "set the `answer` of a route to its text"
        if not is_page:
            instead = (
                "the application answers these requests now: if they were to be blocked, add a "
                "route with `refuse`"
            )
        self._note(target, instead, kept_clients_out=not is_page)

    # Backends --------------------------------------------------------------------------------

    def _use_backend(self, line: Line, name: str, condition: Condition) -> None:
        """Add the rule for a backend, after the rules by which the backend itself answers."""
        served = self.served.get(name)
        if served is None:
            self.draft.notes.about(line, "refers to a backend that does not exist; left out")
            return
        if served is not self.own:
            self._add_answers(served, condition)
        options: Options = {} if served.has_answers else {"refuse": 503}
        target = Target("" if options else name, options, title=line.text, place=line.place)
        self._add(target, condition, [*self._other_paths(served)])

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
            look_up, instead = None, f"{error}; put the file there, and import again"
        if look_up is None:
            self.draft.notes.about(line, instead)
            return
        method = look_up["method"] or "str"
        if method == "str":
            entries.sort(key=lambda entry: entry[1])
        first = self._condition(line, self.own)
        for name, group in groupby(entries, lambda entry: entry[1]):
            keys = [key for key, _ in group]
            test = ("{", look_up["sample"], "-m", method, "--", *keys, "}")
            rule = Line(line.place, ("use_backend", name, "if", *test))
            self._use_backend(rule, name, all_of([first, self._condition(rule, self.own)]))
        fallback = last_line(self.own.lines, "default_backend")
        for name in (look_up["default"], fallback.value if fallback else ""):
            if name in self.served:
                self._use_backend(line, name, first)
                break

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
        if last_line(lines, "compression", "algo"):
            options["compress"] = True
        if self._buffers_all or _buffers_requests(served):
            options["buffer_requests"] = True
        if pages := error_pages_of(lines):
            options["error_pages"] = pages
        return options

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

    def _note_rewrite(self, line: Line) -> None:
        """Note a frontend's rewrite that is left out, as other rules may depend on its result."""
        closes = any(
            self._looks_at_path(each, section) and self._refuses(each)
            for section in (self.own, *self.served.values())
            for each in section.lines
        )
        instead = "routes match the path that the client sent: see `strip_prefix`"
        if closes:
            instead = (
                "later rules refuse some of the paths that this line produces, but routes match "
                "the path that the client sent: write a route with `refuse` for each path that "
                "was changed into one of these"
            )
        self.draft.notes.about(line, instead, exposes=closes and self.is_open)

    def _refuses(self, line: Line) -> bool:
        """Return whether a line, or the backend that it names, refuses or redirects requests."""
        if line.words[0] != "use_backend":
            return own_status(line) is not None or "redirect" in line.words[:2]
        served = self.served.get(line.value)
        return served is not None and (
            not served.has_answers or any(own_status(each) is not None for each in served.lines)
        )

    def _other_paths(self, served: ProxySection) -> Iterator[tuple[Case, TargetEdit]]:
        """Yield (case, edit) for each path rewrite on the way to the servers of `served`."""
        changing = [(line, served) for line in served.lines if rewrite_of(line) is not None]
        for line, section in (*((line, self.own) for line in self.rewrites), *changing):
            own = Target(served.name, title=line.text, place=line.place)
            ways = _path_changes(line)
            for there, options in ways:
                if options.get("strip_prefix") != "":
                    where = self._expressible(all_of([there, self._condition(line, section)]), own)
                    yield from ((case, adding("path", options)) for case in where)
            if not ways:
                self.draft.notes.about(line, _KEPT_PATH)

    # Header fields ---------------------------------------------------------------------------

    def _edit_headers(self, line: Line, options: Options, section: ProxySection) -> None:
        """Set or remove a header field in the `headers` of the listener or of a route.

        If a line of the listener has a condition, the routes that match it get the field.
        """
        edit = edit_of(line, self.client)
        condition = self._condition(line, section)
        if edit is None or not condition:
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
        is_open = instead == header_fields.FORGED and self.is_open
        self.draft.notes.about(line, instead, exposes=is_open)


def _path_changes(line: Line) -> list[tuple[Condition, Options]]:
    """Return the options by which routes change paths as `line` does; empty if they cannot."""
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


def _buffers_requests(section: ProxySection) -> bool:
    """Return whether `option http-buffer-request` is in force; `no option` undoes a default."""
    option = ("option", "http-buffer-request")
    said = [line.words for line in section.lines if line.words in (option, ("no", *option))]
    return said[-1:] == [option]
