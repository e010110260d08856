"""Converts the rules of an HAProxy frontend into the routes of one listener, in the same order.

Denials and redirects come first, then each `use_backend`, then `default_backend`. A rule that no
route can express becomes a note for the user. If it may have kept clients out, the import also
fails closed: the new file refuses all requests that the rule might have matched.

`ListenerRoutes.read` turns each rule into a `Target` and a `Condition`. A condition is an OR of
cases, and a case is an AND of criteria (see `routing.criteria`). `rows` returns a route for each
case. Routes are a flat list, so a backend's rules are combined with a precondition, which is the
condition that leads to the backend. If `use_backend api if A` leads to `http-request deny if B`,
the routes are "A and B: refuse", and then "A: pool api".

`rule_conditions` converts the conditions, and `edits` the rules that change headers and paths.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import field, replace
from itertools import groupby, takewhile
from typing import Final

from meshlb.core.protocols.http.placeholders import HOST
from meshlb.foreign_syntax.source import SourceLine, UnreadableError
from meshlb.migration.defaults import DOT_SEGMENT, DOT_SEGMENT_DEFAULT
from meshlb.migration.draft import (
    CASE_SENSITIVE_ADVICE,
    HOW_TO_REFUSE_ADVICE,
    IGNORES_CASE_ADVICE,
    Draft,
    ListenerDraft,
    LostRule,
    Options,
    Requests,
    Row,
)
from meshlb.migration.haproxy import access
from meshlb.migration.haproxy.answers import (
    direct_response_options,
    direct_response_status,
    error_pages_of,
    is_https_redirect,
    is_redirect,
    redirect_options,
    response_shape_of,
    stats_page_of,
)
from meshlb.migration.haproxy.binds import GlobalState
from meshlb.migration.haproxy.conditions import (
    ALLOWS,
    DENIES,
    NEUTRAL,
    Acls,
    ConditionContext,
    ports_by_host_in,
    tests_in,
)
from meshlb.migration.haproxy.edits import ListenerEdits
from meshlb.migration.haproxy.fields import path_rewrite_of
from meshlb.migration.haproxy.rule_conditions import (
    AFTER_EDIT_ADVICE,
    SWITCHING_RULES,
    UNROUTABLE,
    ProxySection,
    RuleConditions,
    has_path,
    is_routable,
)
from meshlb.migration.haproxy.rules import (
    RuleLimit,
    Target,
    TargetEdit,
    append_edit,
    login_edit,
)
from meshlb.migration.haproxy.syntax import (
    COMPRESSION_SHAPE,
    CONDITION,
    UNREADABLE_RULE,
    Line,
    last_line,
    match_map_lookup,
    read_map,
    use_last_line,
    word_after,
)
from meshlb.migration.notes import NO_COUNTERPART, ROUTE_LOST
from meshlb.migration.routing import header_fields
from meshlb.migration.routing.criteria import (
    ALWAYS,
    NEVER,
    Case,
    Condition,
    Criterion,
    all_of,
    any_of,
    one_of,
    sorted_criteria,
    to_route_options,
)
from meshlb.migration.routing.expressions import path_regex_condition
from meshlb.migration.routing.limits import add_limit
from meshlb.migration.routing.ordered_rules import OrderedRules
from meshlb.records import dataclass

_REDIRECT_ADVICE: Final = (
    "a route keeps the path of the request, or redirects to one fixed address; left out"
)
_NO_BACKEND_ADVICE: Final = "refers to a backend that does not exist; left out"
_NORMALISED_ADVICE: Final = (
    "routes read `//%62` as `/b`, and normalise hosts and queries too: so must the application"
)
_APPROXIMATED_ADVICE: Final = (
    "routes only approximate this test, such as the name in TLS by Host, and a later backend denies"
)
_HOST_PORT_ADVICE: Final = (
    "routes ignore the port in Host, so an earlier rule for this host may get these requests: "
    "give each port a frontend of its own, and import again"
)


NO_ROUTES_ADVICE: Final = "a TCP listener has no routes: restrict the port with a packet filter"

PRIVATE_NETWORKS: Final = (
    *("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "127.0.0.0/8"),
    *("fc00::/7", "fe80::/10", "::1"),
)
"""The only networks that see a stats page without a password; few are meant to be public."""


@dataclass(slots=True)
class ListenerRoutes:
    """Builds the routes of one listener from the rules of its frontend and of its backends.

    Attributes:
        draft: the new configuration, which receives the notes for the user.
        listener: receives the settings that apply to all of its requests.
        context: what all clients of the listener have in common, for converting conditions.
        frontend: the `frontend` or `listen` section.
        backends: all `backend` and `listen` sections, by name.
        global_state: the settings in `global`, and the record of which lines have been converted.
        rules: the rules that have been converted so far, and their routes.
    """

    draft: Draft
    listener: ListenerDraft
    context: ConditionContext
    frontend: ProxySection
    backends: Mapping[str, ProxySection]
    global_state: GlobalState
    rules: OrderedRules[Target] = field(default_factory=OrderedRules[Target])
    _frontend_positions: set[SourceLine] = field(init=False)
    """The positions of the frontend's lines. A backend has the same position for a line that both
    inherit from one `defaults`.
    """
    _frontend_buffers: bool = field(init=False)
    """Whether the frontend has `option http-buffer-request`, which applies to all its routes."""
    _backend_may_refuse: bool = field(init=False)
    """Whether a backend may refuse requests, so that access depends on which one is chosen."""
    _denied_by_backend: dict[str, Condition] = field(init=False)
    """For each backend that the frontend can choose, the requests that it may refuse."""
    _conditions: RuleConditions = field(init=False)
    _edits: ListenerEdits = field(init=False)

    def __post_init__(self) -> None:
        self._frontend_positions = {line.place for line in self.frontend.lines}
        self._frontend_buffers = self._buffers_requests(self.frontend)
        self._backend_may_refuse = any(
            self.backends[name].may_refuse for name in self._reachable_backends()
        )
        has_default = self.frontend.can_serve or last_line(self.frontend.lines, "default_backend")
        # Without a default backend, a request that matches no rule is refused. So then, too, the
        # choice of a backend is access control.
        self.context = replace(
            self.context, must_be_exact=self._backend_may_refuse or not has_default
        )
        self._conditions = RuleConditions(self.draft, self.listener, self.context, self.frontend)
        self._edits = ListenerEdits(
            self.draft,
            self.context,
            self.frontend,
            self.global_state,
            self.rules,
            self._conditions,
            self._frontend_positions,
            self.fail_closed,
            self._expressible,
        )

    def _reachable_backends(self) -> list[str]:
        """Return the backends that the frontend can choose; all, if it computes a name."""
        names = {
            line.first_argument for line in self.frontend.rules if line.words[0] in SWITCHING_RULES
        }
        return sorted(self.backends if "%" in "".join(names) else names & self.backends.keys())

    @property
    def is_http(self) -> bool:
        """Whether there are HTTP requests, rather than only TCP connections."""
        return self.listener.protocol == "http"

    def read(self) -> None:
        """Convert all rules of the frontend, and of the backends that it can choose.

        Raises:
            TooManyCasesError: they need too many routes.
        """
        self._edits.frontend_rewrites = self._edits.postponable_rewrites()
        backend_names = self._reachable_backends() if self.is_http else ()
        self._denied_by_backend = {
            name: self._requests_denied_by(self.backends[name]) for name in backend_names
        }

        # First come the frontend's edits of headers, which the routes below inherit.
        postponed = set(self._edits.frontend_rewrites)
        for line in self.frontend.lines:
            if line.words[0] in SWITCHING_RULES or line in postponed:
                continue  # These are converted below, with their backends.
            # Only a `listen` has a pool; its rewrites are converted as those of a backend.
            if not self.frontend.pool and path_rewrite_of(line) is not None:
                advice = "routes match the path that the client sent: see `strip_prefix`"
                self._edits.leave_out_rewrite(line, self.frontend, ALWAYS, advice)
            else:
                self._edits.edit_headers(line, self.listener.options, self.frontend)

        self._add_direct_responses(self.frontend, ALWAYS)
        for line in self.frontend.lines:
            match line.words:
                case ("use_backend", name, *_) if "%[" in name:
                    self._use_map(line)
                case ("use_backend", name, *_):
                    self._use_backend(line, name, ALWAYS)

        default = last_line(self.frontend.lines, "default_backend")
        if default is not None:
            # Routes ignore the port in Host. So a request that HAProxy left to the default backend,
            # and denied there, may now match a route for its host.
            tests_host = (
                criterion.option == "host" for case, _ in self.rules.routes for criterion in case
            )
            if self._denied_by_backend.get(default.first_argument) and any(tests_host):
                # `defaults` tells the user where meshlb behaves differently from HAProxy.
                self.draft.defaults["a host is tested with its port"] = "routes ignore the port"
            self._use_backend(default, default.first_argument, ALWAYS)
        elif self.frontend.can_serve:  # A `listen` section is its own default backend.
            line = Line(self.listener.place, ("listen", self.frontend.name))
            self._use_backend(line, self.frontend.name, ALWAYS)
        elif any(has_path(case) for case, target in self.rules.routes if target.backend_name):
            # Only certain paths have a backend, and `..` must not lead into them.
            self._refuse_dot_segments(self.listener.place)

        if self.is_http:
            self._note_choices_by_port()
            edits = [
                (rule, self.frontend)
                for rule in self.frontend.rules
                if self._edits.header_edit(rule, self.frontend)
            ]
            for section in (self.frontend, *(self.backends[name] for name in backend_names)):
                self._edits.note_reordered_header_edits(edits, section)

    def _note_choices_by_port(self) -> None:
        """Add a note on each `use_backend` whose requests an earlier rule for another port gets."""
        # For each host: the backend of each rule so far, and the ports that the rule names.
        rules_by_host: dict[str, list[tuple[str, set[str]]]] = {}
        for line in self.frontend.rules:
            if line.words[0] != "use_backend" or not self._conditions.of(line, self.frontend):
                continue
            for host, ports in ports_by_host_in(line, self.frontend.acls).items():
                earlier = rules_by_host.setdefault(host, [])
                if any(
                    backend != line.first_argument and ports.isdisjoint(other_ports)
                    for backend, other_ports in earlier
                ):
                    self.draft.notes.add_route_lost(line, _HOST_PORT_ADVICE)
                earlier.append((line.first_argument, ports))

    def _refuse_dot_segments(self, source_line: SourceLine) -> None:
        """Refuse the paths with a `..` segment, unless an earlier route matches them as written.

        Routes match the normalised path, so `/admin/../x` would otherwise bypass a rule for
        `/admin`. meshlb prevents that by itself only for a route with `refuse` or a login.
        """
        self.draft.defaults.update(DOT_SEGMENT_DEFAULT)
        self._add_routes(
            Target("", {"refuse": 403}, place=source_line),
            path_regex_condition(DOT_SEGMENT) or ALWAYS,
        )

    def rows(self) -> list[Row]:
        """Return the routes, with the comments above their rules."""
        rule_positions = {target.place for _, target in self.rules.routes}
        comments = {
            line.place: _comment_of(line, section.acls)
            for section in (
                self.frontend,
                *(self.backends[name] for name in self._reachable_backends()),
            )
            for line in section.lines
            if line.place in rule_positions
        }
        # A route without a login cannot tell users apart. If some users were denied by name, it
        # fails closed for all requests that have credentials.
        for route_index, (case, target) in enumerate(self.rules.routes):
            if target.login.denied_users and target.login.users is None:
                with_credentials = all_of(
                    [(case,), one_of([Criterion("header", "*", "Authorization")])]
                )
                self.fail_closed(
                    target,
                    "only a route with a login can refuse certain users",
                    with_credentials,
                    route_index,
                )
        return [self._row(case, target, comments) for case, target in self.rules.routes]

    def fail_closed(
        self,
        target: Target,
        advice: str,
        condition: Condition = ALWAYS,
        route_index: int | None = None,
    ) -> None:
        """Fail closed for a rule that cannot be converted: refuse all that it may have denied.

        Args:
            target: the rule's target, whose position and text the note quotes.
            advice: the advice for that note.
            condition: the requests that the rule may have matched.
            route_index: the index of the route before which to refuse them; None means after all
                routes so far.
        """
        # Dropping the criteria that routes cannot test only widens the refusal.
        cases = any_of((frozenset(filter(is_routable, case)),) for case in condition)
        if route_index is None:
            route_index = len(self.rules.routes)
            # Leave out the cases whose requests an earlier route already gets.
            cases = self.rules.reachable_cases(cases) if self.is_http else cases
        affected = [Requests(self.listener, to_route_options(case), route_index) for case in cases]
        self.draft.lost.append(LostRule(target.place, target.title, advice, lambda: affected))

    def _row(self, case: Case, target: Target, comments: Mapping[SourceLine, str]) -> Row:
        """Return the route that sends the requests of `case` to `target`."""
        for criterion in sorted_criteria(case):
            # This is a spelling of the path, such as `/ADMIN`, on which the route and HAProxy
            # disagree.
            if criterion.counterexample:
                self._note_case_sensitivity(criterion, target)
        action = target.options or self._pool_options(target)
        if target.login.users is not None:
            action = self.global_state.user_lists.with_login(
                action, target.login.users, target.login.realm, target.place, self.draft
            )
        elif "status_page" in action and "from" not in to_route_options(case):
            action = {**action, "from": [*PRIVATE_NETWORKS]}
            advice = "has no password, so the page is now visible only from private networks"
            self.draft.notes.add(target.place, target.title, advice)
        return Row(target.place, to_route_options(case, action), comments.get(target.place, ""))

    # Cases that routes cannot express ---------------------------------------------------------

    def _add_routes(
        self,
        target: Target,
        condition: Condition,
        target_edits: Sequence[tuple[Case, TargetEdit]] = (),
    ) -> None:
        """Add the routes to `target`, and a note for each case that routes cannot express.

        `target_edits` are edits of the target, each with the case in which it applies.
        """
        self.rules.add(self._expressible(condition, target), target, target_edits)

    def _expressible(self, condition: Condition, target: Target) -> Condition:
        """Return the cases that routes can express; the others become notes."""
        return tuple(case for case in condition if not self._note_if_inexpressible(case, target))

    def _note_if_inexpressible(self, case: Case, target: Target) -> bool:
        """Return whether routes cannot express a case; if so, add a note."""
        unknown = [
            criterion for criterion in sorted_criteria(case) if criterion.option in UNROUTABLE
        ]
        if not unknown:
            return False
        # The value of an `unknown` criterion is its advice; the others get a general one.
        advice = [criterion.value for criterion in unknown if criterion.option == "unknown"]
        self._leave_out(target, [*advice, HOW_TO_REFUSE_ADVICE][0], case)
        return True

    def _leave_out(self, target: Target, advice: str, case: Case) -> None:
        """Add a note on a case of a rule that is left out; fail closed if it kept clients out."""
        unknown = [criterion for criterion in case if criterion.option in UNROUTABLE]
        # The name of an `unknown` criterion begins with its kind: `load`, `address`, or `who` for a
        # test of the client's identity.
        if any(
            criterion.is_positive and (criterion.option == "over" or criterion.name[:4] == "load")
            for criterion in unknown
        ):
            controls_access = False  # A rate limit or an overload rule is not access control.
        elif target.backend_name:
            # Choosing a backend by an address, or for a lack of credentials, is access control.
            controls_access = any(
                criterion.name.startswith("address")
                or (
                    not criterion.is_positive
                    and (criterion.option == "from" or criterion.name[:3] == "who")
                )
                for criterion in case
            )
        else:
            controls_access = target.restricts_access or access.looks_like_access_control(
                target.title, case
            )

        if controls_access or target.redirects_to_https:  # That protects something too.
            self.fail_closed(target, advice, (case,))
        elif _is_routing_rule(target):
            self.draft.notes.add(target.place, target.title, ROUTE_LOST + advice)
        else:
            self.draft.notes.add(target.place, target.title, advice)

    def _note_case_sensitivity(self, criterion: Criterion, target: Target) -> None:
        """Add a note if the route and HAProxy's rule differ in a path's case sensitivity."""
        # A `*` before the end makes the path a glob, which ignores case.
        is_case_sensitive = "*" not in criterion.value[:-1]
        also_matches_lower_case = (
            not is_case_sensitive and criterion.counterexample == criterion.counterexample.lower()
        )
        misses_other_spellings = is_case_sensitive and criterion.is_positive
        if misses_other_spellings or also_matches_lower_case:
            advice = (
                CASE_SENSITIVE_ADVICE
                if is_case_sensitive
                else IGNORES_CASE_ADVICE % criterion.counterexample
            )
            self.draft.notes.add(target.place, target.title, advice)

    # Denials, redirects and fixed responses ----------------------------------------------------

    def _add_direct_responses(self, section: ProxySection, precondition: Condition) -> None:
        """Add the routes for a section's denials, redirects, fixed responses and statistics page.

        They apply only to the requests that match `precondition`. `http-request allow` exempts
        requests from the later rules of its phase; for `tcp-request`, `accept` does.
        """
        allow_rules_by_phase: dict[int, list[Line]] = {}
        used = self.global_state.used
        switches_mode = any(access.action_of(rule) == "switch-mode" for rule in section.rules)
        parses_http = self.is_http or section.is_http or switches_mode
        serves = section.can_serve or any(
            rule.words[0] in SWITCHING_RULES for rule in section.rules
        )
        # This is the (path, target) of the statistics page, or None.
        stats = stats_page_of(section.lines, self.draft.notes, used, serves=serves)
        at_stats = all_of([precondition, one_of([Criterion("path", stats[0])])]) if stats else NEVER

        for line in sorted(section.lines, key=access.rule_phase_of):
            phase = access.rule_phase_of(line)  # It is 0 for a line that is not a rule.
            # In TCP mode, HAProxy ignores the rules for HTTP.
            is_ignored = phase and not parses_http and not line.words[0].startswith("tcp-")
            # HAProxy evaluates the rules of a `defaults` once, even if both sections inherit them.
            is_repeated = (
                phase and section is not self.frontend and line.place in self._frontend_positions
            )
            allow_rules = allow_rules_by_phase.setdefault(phase, [])
            if line.words[0] in SWITCHING_RULES:
                used.take(line, rf"^use_backend \S+{CONDITION}|^default_backend \S+")
            elif is_ignored or is_repeated:
                used.take_all(line, at=section.lines)
            elif access.action_of(line) in ("allow", "accept"):
                used.take(line, rf"^\S+ (?:\S+ )??(?:allow|accept){CONDITION}", at=section.lines)
                allow_rules.append(line)
            elif (phase or not used.is_read(line, section.lines)) and (
                line.words[0] == UNREADABLE_RULE or access.may_refuse(line)
            ):
                # A rule, or another line that nothing has converted, may refuse requests.
                is_for_stats = stats and line.text.startswith(("stats", f"{UNREADABLE_RULE} stats"))
                self._add_direct_response(
                    line, section, allow_rules, at_stats if is_for_stats else precondition
                )
            elif allow_rules and (
                access.tests_affected_by(line) or self._edits.header_edit(line, section)
            ):
                self.draft.notes.add_for_line(line, "an earlier `allow` no longer skips this line")

        if stats and self.is_http:
            stats_path, stats_target = stats
            self._add_routes(stats_target, at_stats)
            # A made-up rule finds the requests that a rewrite may lead to the stats page.
            probe = Line(stats_target.place, ("redirect", "if", "{", "path", stats_path, "}"))
            if stats_target.restricts_access and (
                edited := self._conditions.effect_of_edits(probe, section)[1]
            ):
                self.fail_closed(stats_target, AFTER_EDIT_ADVICE, all_of([precondition, edited]))

            # HAProxy's page took every path that begins with `stats uri`, so none of them reached a
            # backend. The route for the page matches fewer, so refuse the others.
            uri = last_line(section.lines, "stats", "uri")
            if serves and uri and uri.words[-1] == stats_path != "/":
                refusal = Target("", {"refuse": 404}, title=uri.text, place=uri.place)
                self._add_routes(
                    refusal,
                    all_of(
                        [precondition, path_regex_condition(f"^{re.escape(stats_path)}") or NEVER]
                    ),
                )
        elif stats and parses_http:
            self._leave_out(stats[1], NO_ROUTES_ADVICE, frozenset())

    def _add_direct_response(
        self,
        line: Line,
        section: ProxySection,
        allow_rules: Sequence[Line],
        precondition: Condition,
    ) -> None:
        """Add the routes for a line by which HAProxy itself may respond, or else fail closed.

        `allow_rules` are the earlier `allow` rules, whose requests skip this line.
        """
        title = line.text if section is self.frontend else f"{line.text} of backend {section.name}"
        target = Target("", {"refuse": 403}, title=title, place=line.place)
        context = replace(self.context, must_be_exact=True, match_effect=DENIES)
        self.global_state.used.take(line, response_shape_of(line), at=section.lines)
        if line.words[0] == UNREADABLE_RULE:  # The rule's text and the advice follow this keyword.
            self.fail_closed(
                replace(target, title=line.first_argument), line.words[2], precondition
            )
            return

        # Find out what a route has to do. `options` stay empty if no route can do it.
        options: Options = {}
        advice = f"{NO_COUNTERPART}, and may refuse requests: see `refuse` of a route"
        if is_redirect(line):
            options = redirect_options(line, self.draft.notes)
            location = options.get("redirect", "")
            keeps_url = re.fullmatch(r"\w+://[^/]+", location) is not None
            self._conditions.note_copy_after_edit(line, section, location, copies_url=keeps_url)
            advice = _REDIRECT_ADVICE
            target = replace(
                target, options=options, redirects_to_https=is_https_redirect(line, context)
            )
            cases = self._conditions.match_unless_allowed(line, section, allow_rules, self.context)
            if not any(access.looks_like_access_control(title, case) for case in cases):
                context = replace(context, match_effect=NEUTRAL)  # This is only a moved page.
        elif direct_response_status(line) is not None:
            options = direct_response_options(line, self.draft.notes)
            advice = "set the `answer` of a route to its text"
            target = replace(target, options=options or target.options)
            if "refuse" in options:
                self._add_deny_rule(target, line, section, allow_rules, precondition)
                return
        elif "response" in line.words[0]:
            # The request is gone by then, so treat all tests but `src` and `status` as unknown.
            context = replace(context, edited_tests_regex="^(?!src |status )")

        matched = self._conditions.match_unless_allowed(line, section, allow_rules, context)
        for case in all_of([precondition, matched]):
            case = self._without_scheme_tests(case, target)
            is_lost = not options or any(test.option in UNROUTABLE for test in case)
            # A response for certain paths also kept their requests from the backend.
            if is_lost and access.hides_path(line, tests_in([line], section.acls), case):
                # The value of an `unknown` criterion is a more specific advice.
                hints = (test.value for test in sorted_criteria(case) if test.option == "unknown")
                self.fail_closed(target, next(hints, advice), (case,))
            elif options and self.is_http:
                if (
                    has_path(case)
                    and access.looks_like_access_control(title, case)
                    and "status_page" not in options
                ):
                    self._refuse_dot_segments(line.place)
                self._add_routes(target, (case,))
            elif access.only_serves_page(line, case):
                self._leave_out(
                    replace(target, options={}), "see `answer` and `error_pages` of a route", case
                )
            else:
                self._leave_out(target, advice if self.is_http else NO_ROUTES_ADVICE, case)

    def _without_scheme_tests(self, case: Case, target: Target) -> Case:
        """Drop the tests of X-Forwarded-Proto from a redirect to HTTPS, with a note.

        Such a route is skipped for the clients that a trusted proxy reports as secure.
        """
        tests = {*filter(access.tests_forwarded_proto, case)}
        if not (tests and target.redirects_to_https):
            return case
        if target.options.get("redirect") != f"https://{HOST}":
            return case
        self.draft.notes.add(target.place, target.title, header_fields.TRUSTED_PROXIES_ADVICE)
        return case - tests

    def _add_deny_rule(
        self,
        target: Target,
        line: Line,
        section: ProxySection,
        allow_rules: Sequence[Line],
        precondition: Condition,
    ) -> None:
        """Add a rule that refuses clients: all, those without a login, or those above a rate.

        Only the first kind becomes a route of its own. A login or a rate limit is added to the
        routes of later rules. `allow_rules` are the earlier `allow` rules, whose requests skip this
        line.
        """
        sections = [(proxy.lines, proxy.acls) for proxy in (section, self.frontend)]
        rates = self.global_state.stick_tables.rates_in(
            [line, *allow_rules], section.acls, sections
        )
        users = self.global_state.user_lists if self.is_http else None
        context = replace(
            self.context,
            user_lists=users,
            rate_limit_tests=frozenset(rates),
            must_be_exact=True,
            match_effect=DENIES,
        )
        matched = self._conditions.match_unless_allowed(line, section, allow_rules, context)
        for case in all_of([precondition, matched]):
            login_tests = [criterion for criterion in case if criterion.option == "login"]
            rate_tests = [criterion for criterion in case if criterion.option == "over"]
            # The other criteria say to which requests the login or the limit applies.
            scope: Condition = (case.difference(login_tests, rate_tests),)
            has_one_rate = len(rate_tests) == 1 and rate_tests[0].is_positive
            rate = rates[rate_tests[0].value] if has_one_rate else None
            if has_path(case):
                self.draft.defaults["access rules test the raw path"] = _NORMALISED_ADVICE

            if login_tests and not rate_tests:
                edit = login_edit(
                    target,
                    login_tests,
                    word_after(line.action_words, "realm") or self.frontend.name,
                )
            elif rate is None or login_tests or not (self.is_http or rate.limits_connections):
                # This is a plain refusal, or else a combination that ends in a note.
                self._add_routes(target, (case,))
                continue
            elif not rate.limits_connections:
                # The limit applies only to the requests that the `track-sc` line counts.
                # This stand-in supplies only the ACLs for the condition of that line.
                tracking_section = ProxySection("", (), rate.acls)
                scope = all_of([scope, self._conditions.of(rate.tracking_line, tracking_section)])
                edit = append_edit("limits", RuleLimit(line.place, target.title, rate.options))
            elif (
                scope == ALWAYS
                and section is self.frontend
                and "limit" not in self.listener.options
            ):
                self.listener.options["limit"] = rate.options
                continue
            else:
                self._leave_out(target, "a listener can have only one limit of connections", case)
                continue

            for scope_case in scope:
                if all(criterion.option not in UNROUTABLE for criterion in scope_case):
                    # The targets of later rules get the edit, for the requests of this case.
                    self.rules.modify((scope_case,), edit)
                else:
                    self._note_if_inexpressible(scope_case.union(rate_tests), target)

    # Backends --------------------------------------------------------------------------------

    def _use_backend(self, line: Line, name: str, precondition: Condition) -> None:
        """Add the routes by which `line` sends requests to the backend `name`.

        The backend's own denials and redirects come before them. All apply only to the requests
        that match `precondition`.
        """
        backend = self.backends.get(name)
        refusal: Options = {} if backend and backend.can_serve else {"refuse": 503}
        target = Target("" if refusal else name, refusal, title=line.text, place=line.place)
        context = replace(self.context, match_effect=DENIES if target.refuses else NEUTRAL)
        condition = all_of([precondition, self._conditions.of(line, self.frontend, context)])
        if backend is None:
            self.fail_closed(target, _NO_BACKEND_ADVICE, condition)
            return

        # `condition` selects the requests that get the pool. `may_arrive` are those that may have
        # reached the backend in HAProxy, to which its denials have to apply.
        may_arrive = condition
        edited_tests, edited_requests = self._conditions.effect_of_edits(line, self.frontend)
        if edited_tests:
            may_arrive = all_of(
                [precondition, self._conditions.may_match(line, self.frontend, context)]
            )
            # Clients could choose the backend by a header that HAProxy has set or removed.
            if self._backend_may_refuse or any(
                access.looks_like_access_control("", case) for case in condition
            ):
                self.fail_closed(target, AFTER_EDIT_ADVICE, all_of([condition, edited_requests]))
            elif "path" not in edited_tests:  # A path rewrite gets a note of its own.
                self.draft.notes.add_for_line(line, AFTER_EDIT_ADVICE)

        # If routes only approximate a test, widen it for this backend's denials, and narrow it for
        # its pool, so that no request escapes the denials of a later backend.
        tests = [" ".join(words) for words in tests_in([line], self.frontend.acls)]
        if self.is_http and not refusal and any(map(access.APPROXIMATED_TEST.match, tests)):
            if "_sni" not in "".join(tests) and self._denied_by_backend.get(name):
                deny_context = replace(context, match_effect=DENIES)
                may_arrive = all_of(
                    [precondition, self._conditions.may_match(line, self.frontend, deny_context)]
                )
            condition = self._narrow_for_later_denials(line, target, precondition, condition)

        if backend is not self.frontend:  # The rules of a `listen` section have been added already.
            self._add_direct_responses(backend, may_arrive)
            if self.is_http and self.frontend.pool and not refusal:
                self._edits.leave_out_listen_rewrites(name, condition)
        path_edits = [*self._edits.path_edits(backend, condition)] if self.is_http else []
        self._add_routes(target, may_arrive if refusal else condition, path_edits)

    def _requests_denied_by(self, section: ProxySection) -> Condition:
        """Return the requests that a backend may refuse, other than for their rate."""
        # Rules that the frontend inherits from the same `defaults` have already run there.
        rules = (rule for rule in section.rules if rule.place not in self._frontend_positions)
        return tuple(
            case
            for line in rules
            if line.words[0] not in SWITCHING_RULES and access.may_refuse(line)
            for case in self._conditions.of(line, section)
            # Overload rules, single pages and plain redirects are not access control.
            if not any(criterion.is_positive and criterion.name[:4] == "load" for criterion in case)
            and not access.only_serves_page(line, case)
            and ("redirect" not in line.words or access.looks_like_access_control(line.text, case))
        )

    def _narrow_for_later_denials(
        self, line: Line, target: Target, precondition: Condition, approximate: Condition
    ) -> Condition:
        """Return a safe condition for a `use_backend` line whose test routes only approximate.

        The condition `approximate` may match requests that HAProxy sent to a later backend, and
        denied there. If so, return a strict condition instead; if routes cannot express one, fail
        closed for those requests.
        """
        switching_rules = [rule for rule in self.frontend.rules if rule.words[0] in SWITCHING_RULES]
        # `default_backend` applies last, wherever it is written.
        switching_rules.sort(key=lambda rule: rule.words[0] == "default_backend")
        routable = tuple(case for case in approximate if all(map(is_routable, case)))
        denied_later = any_of(
            all_of([routable, self._conditions.of(later, self.frontend), denied])
            for later in takewhile(lambda rule: rule.place != line.place, reversed(switching_rules))
            # A computed name may be that of any backend.
            for name in (self.backends if "%" in later.first_argument else [later.first_argument])
            if name != target.backend_name and (denied := self._denied_by_backend.get(name))
        )
        if not denied_later:
            return approximate

        strict = all_of(
            [
                precondition,
                self._conditions.of(
                    line, self.frontend, replace(self.context, match_effect=ALLOWS)
                ),
            ]
        )
        if all(is_routable(criterion) for case in strict for criterion in case):
            return strict
        self.fail_closed(target, _APPROXIMATED_ADVICE, denied_later)
        return approximate

    def _use_map(self, line: Line) -> None:
        """Convert a `use_backend` with a computed name, which is possible only for a map look-up.

        Each backend in the map gets a rule with all patterns that lead to it. If the map has no
        value for a request, or the value is not a backend, the request goes to the
        `default_backend`, and never to later rules.
        """
        lookup = match_map_lookup(line.words[1])
        advice = (
            "meshlb cannot compute the name of a pool: write a route for each host and path; "
            "left out"
        )
        try:
            entries = read_map(lookup, self.context.directory) if lookup else []
        except UnreadableError as error:
            lookup = None
            advice = f"{error}; put the file there, and import again"

        precondition = self._conditions.of(line, self.frontend)
        target = Target("", {"refuse": 503}, title=line.text, place=line.place)
        default_line = last_line(self.frontend.lines, "default_backend")
        if lookup is None:
            # The choice may be access control if a backend can refuse, or if it is by address.
            if self._backend_may_refuse or "%[src" in line.first_argument:
                self.fail_closed(target, advice, precondition)
            else:
                self.draft.notes.add_route_lost(line, advice)
            return

        method = lookup["method"] or "str"
        if method == "str":  # Exact keys cannot overlap, so they may be grouped by backend.
            entries.sort(key=lambda entry: entry[1])
        own_backend = self.frontend.name if self.frontend.can_serve else ""
        default = default_line.first_argument if default_line else own_backend
        # A look-up uses the last value of a header, but an ACL tests all, so add the index -1.
        sample = re.sub(r"(?i)(hdr\((?!host\))[\w-]+)\)", r"\1,-1)", lookup["sample"])
        for name, group in groupby(entries, lambda entry: entry[1]):
            keys = [key for key, _ in group]
            test = ("{", sample, "-m", method, "--", *keys, "}")
            rule = Line(line.place, ("use_backend", name, "if", *test))
            if name not in self.backends:
                self.draft.notes.add_route_lost(rule, _NO_BACKEND_ADVICE)
            if name in self.backends or self._backend_may_refuse:
                self._use_backend(rule, name if name in self.backends else default, precondition)

        # The remaining requests go to the map's default, or else to the frontend's.
        name = lookup["default"] if lookup["default"] in self.backends else default
        if name:
            self._use_backend(line, name, ALWAYS)
        elif line is not last_line(self.frontend.lines, "use_backend"):
            # Without a default they get 503, and must skip the later rules.
            self._add_routes(target, precondition)

    def _pool_options(self, target: Target) -> Options:
        """Return the options of a route to servers, including the changes to its requests."""
        backend = self.backends[target.backend_name]
        options: Options = {"pool": backend.pool}
        for rewrite_options in target.path:
            options |= rewrite_options
        for limit in target.limits:
            if advice := add_limit(options, limit.options):
                self.draft.notes.add(limit.place, limit.title, advice)
        # Skip the lines that the frontend inherits from the same `defaults`; they have been
        # converted for the listener.
        lines = [line for line in backend.lines if line.place not in self._frontend_positions]
        backend_options: Options = {}
        for line in lines:
            self._edits.edit_headers(line, backend_options, backend)
        header_fields.merge(options, backend_options.get("headers", {}))
        for edit in target.fields:
            header_fields.edit(options, *edit)
        if use_last_line(self.global_state.used, lines, "compression algo", COMPRESSION_SHAPE):
            options["compress"] = True
        if self._buffers_requests(backend) or self._frontend_buffers:
            options["buffer_requests"] = True
        if pages := error_pages_of(lines):
            options["error_pages"] = pages
        return options

    def _buffers_requests(self, section: ProxySection) -> bool:
        """Return whether `option http-buffer-request` is in force; `no option` undoes a default."""
        option = ("option", "http-buffer-request")
        matching = [line for line in section.lines if line.words in (option, ("no", *option))]
        self.global_state.used.take_all(*matching)
        return bool(matching) and matching[-1].words == option


def _comment_of(line: Line, acls: Acls) -> str:
    """Return the comment above a line, or above the first ACL that it names."""
    acl_lines = (acl for word in line.words for acl in acls.get(word.lstrip("!"), ()))
    return next((source.comment for source in (line, *acl_lines) if source.comment), "")


def _is_routing_rule(target: Target) -> bool:
    """Return whether a rule chooses a backend or responds, rather than restricts or edits.

    The note on such a rule, if it is left out, gets the label `ROUTE LOST`.
    """
    if target.title.startswith(SWITCHING_RULES):
        return True
    is_direct_response = not target.backend_name and target.title.startswith(
        ("http-request", "redirect")
    )
    return is_direct_response and not (target.restricts_access or target.redirects_to_https)
