"""Converts the rules of an HAProxy frontend into the routes of one listener, in the same order.

Denials and redirects come first, then each `use_backend`, then `default_backend`. A rule that no
route can express becomes a note for the user. If it may have kept clients out, the import also
fails closed: the new file refuses all requests that the rule might have matched.

`ListenerRoutes.read` turns each rule into a `Target` and a `Condition`. A condition is an OR of
cases, and a case is an AND of criteria (see `routing.criteria`). `rows` returns a route for each
case. Routes are a flat list, so a backend's rules are combined with a precondition, which is the
condition that leads to the backend. If `use_backend api if A` leads to `http-request deny if B`,
the routes are "A and B: refuse", and then "A: pool api".

Some rules edit the request, as `set-header` and `replace-path` do. HAProxy's later rules see the
edited request, but routes match only what the client sent.

A context's `match_effect` says in which direction a converted test may err: with `DENIES` it may
match more requests than in HAProxy, and with `ALLOWS` fewer; a `NEUTRAL` rule neither denies nor
allows. `must_be_exact` forbids other approximations. A phase is a set of rules that HAProxy
evaluates together, such as all `http-request` lines; phases are numbered in their order.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import field, replace
from itertools import groupby, takewhile
from typing import Final

from meshlb.core.protocols.http.placeholders import HOST
from meshlb.foreign_config.defaults import DOT_SEGMENT, DOT_SEGMENT_DEFAULT
from meshlb.foreign_config.draft import (
    CASE_SENSITIVE_ADVICE,
    HOW_TO_REFUSE_ADVICE,
    IGNORES_CASE_ADVICE,
    Draft,
    ListenerDraft,
    LostRule,
    Options,
    Requests,
    Row,
    is_valid_option,
)
from meshlb.foreign_config.haproxy import access
from meshlb.foreign_config.haproxy.answers import (
    direct_response_options,
    direct_response_status,
    error_pages_of,
    is_https_redirect,
    redirect_options,
    stats_page_of,
)
from meshlb.foreign_config.haproxy.binds import GlobalState
from meshlb.foreign_config.haproxy.conditions import (
    ALLOWS,
    DENIES,
    NEUTRAL,
    Acls,
    ConditionContext,
    condition_of,
    ports_by_host_in,
    statuses_in,
    tests_in,
)
from meshlb.foreign_config.haproxy.fields import header_edit_of, path_rewrite_of
from meshlb.foreign_config.haproxy.rules import (
    RuleLimit,
    Target,
    TargetEdit,
    append_edit,
    login_edit,
)
from meshlb.foreign_config.haproxy.syntax import (
    UNREADABLE_RULE,
    Line,
    last_line,
    match_map_lookup,
    read_map,
    unset_variables_in_action,
    use_last_line,
    word_after,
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
    negated,
    one_of,
    sorted_criteria,
    to_route_options,
)
from meshlb.foreign_config.routing.expressions import path_expression, path_regex_condition
from meshlb.foreign_config.routing.limits import add_limit
from meshlb.foreign_config.routing.ordered_rules import OrderedRules
from meshlb.foreign_config.routing.path_prefixes import prefixes_of, prefixes_to_strip
from meshlb.foreign_config.source import SourceLine, UnreadableError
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
_PROXY_PORT_ADVICE: Final = (
    "tested the port in the PROXY header, and now that of the listener: if they differ, test the "
    "listener's port, and import again"
)
_AFTER_EDIT_ADVICE: Final = "tests the request after a change, but routes match what clients send"
_COPY_AFTER_EDIT_ADVICE: Final = (
    "now has the host and the URL that the client sent, and not those after an earlier change"
)
_OVERRIDDEN_EDIT_ADVICE: Final = (
    "no longer overrides another rule that sets this header: remove that value from `headers`"
)
_ADDED_VALUE_ADVICE: Final = (
    "may no longer keep the value of an earlier rule: check that `set_request` lists both"
)

HEADER_EDIT_CASES_MAX: Final = 10
"""The most cases in the condition of a header edit, as each can multiply the later routes."""

NO_ROUTES_ADVICE: Final = "a TCP listener has no routes: restrict the port with a packet filter"

PRIVATE_NETWORKS: Final = (
    *("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "127.0.0.0/8"),
    *("fc00::/7", "fe80::/10", "::1"),
)
"""The only networks that see a stats page without a password; few are meant to be public."""

MERGED_SLASHES_ADVICE: Final = (
    "`rewrite` merges repeated slashes and resolves `.` and `..`, which HAProxy passed on: check "
    "that the application has no paths such as `/img/https://host/a.jpg`"
)
_UNANCHORED_ADVICE: Final = (
    "has no `^`, and paths with this text in the middle are no longer rewritten as in HAProxy: see "
    "`path_regex` and `rewrite` of a route"
)
_NO_REWRITE_ADVICE: Final = (
    "meshlb cannot convert this pattern, so the path stays as it is: see `rewrite` of a route"
)

_SWITCHING_RULES: Final = ("use_backend", "default_backend")
"""The keywords of the backend switching rules, which choose the backend for a request."""

_UNROUTABLE: Final = ("unknown", "login", "over", "status")
"""The kinds of criteria that no route can test; `over` means that a client exceeds a rate."""


@dataclass(slots=True)
class ProxySection:
    """A `frontend`, `backend` or `listen` section, and how it handles the requests that reach it.

    Attributes:
        name: the name of the section.
        lines: the lines of its `defaults`, followed by its own.
        acls: the ACLs among those lines.
        pool: the name of the pool that was made of its servers; empty for a frontend.
        can_serve: whether it has anything to pass requests to; an empty backend only answers 503.
        rules: its rules, in the order of evaluation.
        request_edits: the rules that change the request or the client's address for later rules.
    """

    name: str
    lines: Sequence[Line]
    acls: Acls
    pool: str = ""
    can_serve: bool = False
    rules: list[Line] = field(init=False)
    request_edits: list[Line] = field(init=False)

    def __post_init__(self) -> None:
        self.rules = access.rules_in_evaluation_order(self.lines)
        self.request_edits = [
            rule for rule in self.rules if access.tests_affected_by(rule) or _sets_address(rule)
        ]

    @property
    def is_http(self) -> bool:
        """Whether it is in `mode http`."""
        return (mode := last_line(self.lines, "mode")) is not None and mode.first_argument == "http"

    @property
    def may_refuse(self) -> bool:
        """Whether the section may refuse requests, by a rule or because it has no servers."""
        rules = (rule for rule in self.rules if rule.words[0] not in _SWITCHING_RULES)
        return not self.can_serve or any(map(access.may_refuse, rules))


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
    frontend_rewrites: Sequence[Line] = ()
    """The frontend's path rewrites, which are converted as if each backend had them."""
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

    def _reachable_backends(self) -> list[str]:
        """Return the backends that the frontend can choose; all, if it computes a name."""
        names = {
            line.first_argument for line in self.frontend.rules if line.words[0] in _SWITCHING_RULES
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
        self.frontend_rewrites = self._postponable_rewrites()
        backend_names = self._reachable_backends() if self.is_http else ()
        self._denied_by_backend = {
            name: self._requests_denied_by(self.backends[name]) for name in backend_names
        }

        # First come the frontend's edits of headers, which the routes below inherit.
        for line in self.frontend.lines:
            if line.words[0] in _SWITCHING_RULES or line in self.frontend_rewrites:
                # These are converted below, with their backends.
                self.global_state.used_lines.mark(line)
                continue
            # Only a `listen` has a pool; its rewrites are converted as those of a backend.
            if not self.frontend.pool and path_rewrite_of(line) is not None:
                advice = "routes match the path that the client sent: see `strip_prefix`"
                self._leave_out_rewrite(line, self.frontend, ALWAYS, advice)
            else:
                self._edit_headers(line, self.listener.options, self.frontend)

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
        elif any(_has_path(case) for case, target in self.rules.routes if target.backend_name):
            # Only certain paths have a backend, and `..` must not lead into them.
            self._refuse_dot_segments(self.listener.place)

        if self.is_http:
            self._note_choices_by_port()
            edits = [
                (rule, self.frontend)
                for rule in self.frontend.rules
                if self._header_edit(rule, self.frontend)
            ]
            for name in backend_names or [self.frontend.name]:
                self._note_reordered_header_edits(edits, self.backends.get(name, self.frontend))

    def _note_choices_by_port(self) -> None:
        """Add a note on each `use_backend` whose requests an earlier rule for another port gets."""
        # For each host: the backend of each rule so far, and the ports that the rule names.
        rules_by_host: dict[str, list[tuple[str, set[str]]]] = {}
        for line in self.frontend.rules:
            if line.words[0] != "use_backend" or not self._condition(line, self.frontend):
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
            for section in (self.frontend, *self.backends.values())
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
        cases = any_of((frozenset(filter(_is_routable, case)),) for case in condition)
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

    # Conditions ------------------------------------------------------------------------------

    def _condition(
        self, line: Line, section: ProxySection, context: ConditionContext | None = None
    ) -> Condition:
        """Return the converted `if` or `unless` condition of a line in `section`.

        `context` replaces the listener's context for this one line.
        """
        if_index = next((n for n, word in enumerate(line.words) if word in ("if", "unless")), None)
        words = () if if_index is None else line.words[if_index:]
        context = context or self.context
        has_proxy_header = "proxy_protocol" in self.listener.options
        # `tcp-request connection` rules run before the PROXY header is read, so their `src` is the
        # proxy in front, and not the client that routes see.
        sees_front_proxy = has_proxy_header and line.first_argument == "connection"
        if sees_front_proxy or any(map(_sets_address, self._edits_before(line, section))):
            context = replace(context, src_is_client=False)
        if has_proxy_header and context.match_effect != NEUTRAL:
            # The PROXY header replaces `dst_port` too, so access must not depend on our own port.
            # The tests that this expression matches are treated as unknown.
            context = replace(
                context, edited_tests_regex=f"^dst_port|{context.edited_tests_regex}".rstrip("|")
            )
        elif has_proxy_header and any(
            test[:1] == ("dst_port",) for test in tests_in([line], section.acls)
        ):
            self.draft.notes.add_for_line(line, _PROXY_PORT_ADVICE)
        return condition_of(words, section.acls, context)

    def _edits_before(self, line: Line, section: ProxySection) -> dict[Line, ProxySection]:
        """Return the edits that a request has passed when it reaches `line`, and their sections."""
        # A request that reaches a backend has passed all edits of the frontend.
        edits = (
            {}
            if section is self.frontend
            else dict.fromkeys(self.frontend.request_edits, self.frontend)
        )
        phase = access.rule_phase_of(line)
        for edit in section.request_edits:
            is_later = edit.place.file == line.place.file and edit.place >= line.place
            # The edit runs first if it is in an earlier phase, or in the same one and not below
            # `line`.
            if (access.rule_phase_of(edit), is_later) < (phase, True):
                edits[edit] = section
        return edits

    def _effect_of_edits(self, line: Line, section: ProxySection) -> tuple[str, Condition]:
        """Find out which tests in the condition of `line` see a request that was edited before.

        Returns:
            A regular expression that matches those tests, which is empty if there are none; and the
            condition for the requests that the edits may have changed.
        """
        tests = "\n".join(map(" ".join, tests_in([line], section.acls)))
        unrelated_regexes = list[str]()
        relevant_regexes = list[str]()
        edited_requests = NEVER
        for edit, owner in self._edits_before(line, section).items():
            if not (regex := access.tests_affected_by(edit)):
                continue
            if re.search(f"(?im){regex}", tests):
                # The edit's own condition may see earlier edits. Like that of a `deny`, it may be
                # converted to match too much, but not too little.
                context = replace(
                    self.context,
                    must_be_exact=True,
                    match_effect=DENIES,
                    edited_tests_regex="|".join(unrelated_regexes),
                )
                parts = [self._condition(edit, owner, context), access.paths_changed_by(edit)]
                edited_requests = any_of([edited_requests, all_of(parts)])
                relevant_regexes.append(regex)
            else:
                unrelated_regexes.append(regex)
        return "|".join(relevant_regexes), edited_requests

    def _may_match(self, line: Line, section: ProxySection, context: ConditionContext) -> Condition:
        """Return the requests that may match `line`, taking earlier edits into account.

        If the rule `ALLOWS`, return the requests that may fail to match it instead.
        """
        edited_tests, edited_requests = self._effect_of_edits(line, section)
        if_unedited = self._condition(line, section, context)
        if not edited_tests:
            return negated(if_unedited) if context.match_effect == ALLOWS else if_unedited

        # For an edited request, the results of the affected tests are unknown.
        if_edited = self._condition(
            line, section, replace(context, edited_tests_regex=edited_tests)
        )
        if context.match_effect == ALLOWS:
            if_unedited = negated(if_unedited)
            if_edited = negated(if_edited)
        return any_of([if_unedited, all_of([edited_requests, if_edited])])

    def _note_test_after_edit(self, line: Line, section: ProxySection) -> None:
        """Add a note if the condition of an edit tests what an earlier rule has changed."""
        tests = [test for case in self._condition(line, section) for test in case]
        if not tests or not all(map(_is_routable, tests)):
            return  # Nothing is tested, or the line is left out with another note.
        edited_tests, edited_requests = self._effect_of_edits(line, section)
        if edited_requests:
            # Clients may now trigger the edit by a header that HAProxy has set or removed.
            is_forgeable = "hdr" in edited_tests and any(
                test.is_positive and test.option.startswith(("header", "cookie")) for test in tests
            )
            self.draft.notes.add_for_line(line, _AFTER_EDIT_ADVICE, exposes=is_forgeable)

    def _note_copy_after_edit(
        self, line: Line, section: ProxySection, text: str, *, copies_url: bool = False
    ) -> None:
        """Add a note if a redirect or a header, `text`, copies what an earlier rule has changed."""
        samples = ["path", "url"] if copies_url else []
        if HOST in text:
            samples.append("hdr(host)")
        # A made-up rule in the same place tests these samples.
        tests = (word for sample in samples for word in ("{", sample, "}"))
        probe = Line(line.place, (*line.words[:2], "if", *tests))
        edited_requests = self._effect_of_edits(probe, section)[1]
        if all_of([edited_requests, self._condition(line, section)]):
            self.draft.notes.add_for_line(line, _COPY_AFTER_EDIT_ADVICE)

    def _tests_path(self, line: Line, section: ProxySection) -> bool:
        return any(map(_has_path, self._condition(line, section)))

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
            criterion for criterion in sorted_criteria(case) if criterion.option in _UNROUTABLE
        ]
        if not unknown:
            return False
        # The value of an `unknown` criterion is its advice; the others get a general one.
        advice = [criterion.value for criterion in unknown if criterion.option == "unknown"]
        self._leave_out(target, [*advice, HOW_TO_REFUSE_ADVICE][0], case)
        return True

    def _leave_out(self, target: Target, advice: str, case: Case) -> None:
        """Add a note on a case of a rule that is left out; fail closed if it kept clients out."""
        unknown = [criterion for criterion in case if criterion.option in _UNROUTABLE]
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

        # A redirect to HTTPS also protects something, unless any client could avoid it by a header.
        if controls_access or (
            target.redirects_to_https and not any(map(access.tests_forwarded_proto, unknown))
        ):
            self.fail_closed(target, advice, (case,))
        elif _is_routing_rule(target):
            self.draft.notes.add(target.place, target.title, ROUTE_LOST + advice)
        else:
            # `exposes` warns that requests which HAProxy kept out may now get through.
            self.draft.notes.add(
                target.place, target.title, advice, exposes=target.redirects_to_https
            )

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
        used_lines = self.global_state.used_lines
        switches_mode = any(access.action_of(rule) == "switch-mode" for rule in section.rules)
        parses_http = self.is_http or section.is_http or switches_mode
        serves = section.can_serve or any(
            rule.words[0] in _SWITCHING_RULES for rule in section.rules
        )
        # This is the (path, target) of the statistics page, or None.
        stats = stats_page_of(section.lines, self.draft.notes, used_lines, serves=serves)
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
            if is_ignored or is_repeated or line.words[0] in _SWITCHING_RULES:
                # The line needs no route here, and is only marked as converted.
                pass
            elif access.action_of(line) in ("allow", "accept"):
                allow_rules.append(line)
            elif (phase or not used_lines.is_marked(line, section.lines)) and (
                line.words[0] == UNREADABLE_RULE or access.may_refuse(line)
            ):
                # A rule, or another line that nothing has converted, may refuse requests.
                is_for_stats = stats and line.text.startswith(("stats", f"{UNREADABLE_RULE} stats"))
                self._add_direct_response(
                    line, section, allow_rules, at_stats if is_for_stats else precondition
                )
            else:
                if allow_rules and access.tests_affected_by(line):
                    self.draft.notes.add_for_line(
                        line, "an earlier `allow` no longer skips this line"
                    )
                continue
            used_lines.mark(line, at=section.lines)

        if stats and self.is_http:
            stats_path, stats_target = stats
            self._add_routes(stats_target, at_stats)
            # A made-up rule finds the requests that a rewrite may lead to the stats page.
            probe = Line(stats_target.place, ("redirect", "if", "{", "path", stats_path, "}"))
            if stats_target.restricts_access and (
                edited := self._effect_of_edits(probe, section)[1]
            ):
                self.fail_closed(stats_target, _AFTER_EDIT_ADVICE, all_of([precondition, edited]))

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
        if line.words[0] == UNREADABLE_RULE:  # The rule's text and the advice follow this keyword.
            self.fail_closed(
                replace(target, title=line.first_argument), line.words[2], precondition
            )
            return

        # Find out what a route has to do. `options` stay empty if no route can do it.
        options: Options = {}
        advice = f"{NO_COUNTERPART}, and may refuse requests: see `refuse` of a route"
        if line.text.startswith(("redirect", "http-request redirect")):
            options = redirect_options(line, self.draft.notes)
            location = options.get("redirect", "")
            keeps_url = re.fullmatch(r"\w+://[^/]+", location) is not None
            self._note_copy_after_edit(line, section, location, copies_url=keeps_url)
            advice = _REDIRECT_ADVICE
            target = replace(
                target, options=options, redirects_to_https=is_https_redirect(line, context)
            )
            cases = self._match_unless_allowed(line, section, allow_rules, self.context)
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

        for case in all_of(
            [precondition, self._match_unless_allowed(line, section, allow_rules, context)]
        ):
            is_lost = not options or any(test.option in _UNROUTABLE for test in case)
            # A response for certain paths also kept their requests from the backend.
            if is_lost and access.hides_path(line, tests_in([line], section.acls), case):
                # The value of an `unknown` criterion is a more specific advice.
                hints = (test.value for test in sorted_criteria(case) if test.option == "unknown")
                self.fail_closed(target, next(hints, advice), (case,))
            elif options and self.is_http:
                if (
                    _has_path(case)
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
        for case in all_of(
            [precondition, self._match_unless_allowed(line, section, allow_rules, context)]
        ):
            login_tests = [criterion for criterion in case if criterion.option == "login"]
            rate_tests = [criterion for criterion in case if criterion.option == "over"]
            # The other criteria say to which requests the login or the limit applies.
            scope: Condition = (case.difference(login_tests, rate_tests),)
            has_one_rate = len(rate_tests) == 1 and rate_tests[0].is_positive
            rate = rates[rate_tests[0].value] if has_one_rate else None
            if _has_path(case):
                self.draft.defaults["access rules test the raw path"] = _NORMALISED_ADVICE

            if login_tests and not rate_tests:
                edit = login_edit(
                    target, login_tests, word_after(line.words, "realm") or self.frontend.name
                )
            elif rate is None or login_tests or not (self.is_http or rate.limits_connections):
                # This is a plain refusal, or else a combination that ends in a note.
                self._add_routes(target, (case,))
                continue
            elif not rate.limits_connections:
                # The limit applies only to the requests that the `track-sc` line counts.
                # This stand-in supplies only the ACLs for the condition of that line.
                tracking_section = ProxySection("", (), rate.acls)
                scope = all_of([scope, self._condition(rate.tracking_line, tracking_section)])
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
                if all(criterion.option not in _UNROUTABLE for criterion in scope_case):
                    # The targets of later rules get the edit, for the requests of this case.
                    self.rules.modify((scope_case,), edit)
                else:
                    self._note_if_inexpressible(scope_case.union(rate_tests), target)

    def _match_unless_allowed(
        self,
        line: Line,
        section: ProxySection,
        allow_rules: Sequence[Line],
        context: ConditionContext,
    ) -> Condition:
        """Return the requests that may match `line`, and that no earlier `allow` exempts."""
        allow_context = replace(context, must_be_exact=True, match_effect=ALLOWS)
        not_allowed = (self._may_match(rule, section, allow_context) for rule in allow_rules)
        return all_of([self._may_match(line, section, context), *not_allowed])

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
        condition = all_of([precondition, self._condition(line, self.frontend, context)])
        if backend is None:
            self.fail_closed(target, _NO_BACKEND_ADVICE, condition)
            return

        # `condition` selects the requests that get the pool. `may_arrive` are those that may have
        # reached the backend in HAProxy, to which its denials have to apply.
        may_arrive = condition
        edited_tests, edited_requests = self._effect_of_edits(line, self.frontend)
        if edited_tests:
            may_arrive = all_of([precondition, self._may_match(line, self.frontend, context)])
            # Clients could choose the backend by a header that HAProxy has set or removed.
            if self._backend_may_refuse or any(
                access.looks_like_access_control("", case) for case in condition
            ):
                self.fail_closed(target, _AFTER_EDIT_ADVICE, all_of([condition, edited_requests]))
            elif "path" not in edited_tests:  # A path rewrite gets a note of its own.
                self.draft.notes.add_for_line(line, _AFTER_EDIT_ADVICE)

        # If routes only approximate a test, widen it for this backend's denials, and narrow it for
        # its pool, so that no request escapes the denials of a later backend.
        tests = [" ".join(words) for words in tests_in([line], self.frontend.acls)]
        if self.is_http and not refusal and any(map(access.APPROXIMATED_TEST.match, tests)):
            if "_sni" not in "".join(tests) and self._denied_by_backend.get(name):
                deny_context = replace(context, match_effect=DENIES)
                may_arrive = all_of(
                    [precondition, self._may_match(line, self.frontend, deny_context)]
                )
            condition = self._narrow_for_later_denials(line, target, precondition, condition)

        if backend is not self.frontend:  # The rules of a `listen` section have been added already.
            self._add_direct_responses(backend, may_arrive)
            if self.is_http and self.frontend.pool and not refusal:
                self._leave_out_listen_rewrites(name, condition)
        path_edits = [*self._path_edits(backend, condition)] if self.is_http else []
        self._add_routes(target, may_arrive if refusal else condition, path_edits)

    def _requests_denied_by(self, section: ProxySection) -> Condition:
        """Return the requests that a backend may refuse, other than for their rate."""
        # Rules that the frontend inherits from the same `defaults` have already run there.
        rules = (rule for rule in section.rules if rule.place not in self._frontend_positions)
        return tuple(
            case
            for line in rules
            if line.words[0] not in _SWITCHING_RULES and access.may_refuse(line)
            for case in self._condition(line, section)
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
        switching_rules = [
            rule for rule in self.frontend.rules if rule.words[0] in _SWITCHING_RULES
        ]
        # `default_backend` applies last, wherever it is written.
        switching_rules.sort(key=lambda rule: rule.words[0] == "default_backend")
        routable = tuple(case for case in approximate if all(map(_is_routable, case)))
        denied_later = any_of(
            all_of([routable, self._condition(later, self.frontend), denied])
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
                self._condition(line, self.frontend, replace(self.context, match_effect=ALLOWS)),
            ]
        )
        if all(_is_routable(criterion) for case in strict for criterion in case):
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

        precondition = self._condition(line, self.frontend)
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
            self._edit_headers(line, backend_options, backend)
        header_fields.merge(options, backend_options.get("headers", {}))
        for edit in target.fields:
            header_fields.edit(options, *edit)
        if use_last_line(self.global_state.used_lines, lines, "compression", "algo"):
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
        self.global_state.used_lines.mark(*matching)
        return bool(matching) and matching[-1].words == option

    # Paths -----------------------------------------------------------------------------------

    def _postponable_rewrites(self) -> Sequence[Line]:
        """Return the frontend's path rewrites, if they can be postponed until a backend is chosen.

        They cannot if another line tests the path or redirects, because that line could see the
        rewritten path. The result is empty then, and also for a `listen`, whose rewrites are
        converted as those of a backend.
        """
        rewrites = [line for line in self.frontend.lines if path_rewrite_of(line) is not None]
        other_lines = [line for line in self.frontend.lines if line not in rewrites]
        is_path_read = any(
            self._tests_path(line, self.frontend)
            or ("redirect" in line.words[:2] and self._condition(line, self.frontend))
            for line in other_lines
        )
        return () if is_path_read or self.frontend.pool else rewrites

    def _leave_out_rewrite(
        self, line: Line, section: ProxySection, precondition: Condition, advice: str
    ) -> None:
        """Add a note on a rewrite that is left out.

        Where it depends on who the client is, fail closed: it may have led those clients to an
        error page.
        """
        self.global_state.used_lines.mark(line, at=section.lines)
        for case in self._condition(line, section):
            if access.looks_like_access_control("", case):
                self.fail_closed(
                    Target(title=line.text, place=line.place),
                    advice,
                    all_of([precondition, (case,)]),
                )
            else:
                self.draft.notes.add_for_line(line, advice)

    def _leave_out_listen_rewrites(self, backend_name: str, precondition: Condition) -> None:
        """Leave out the rewrites of a `listen` for the requests that it passes to a backend."""
        advice = f"is left out for backend {backend_name}: see `rewrite` of its routes"
        for line in self.frontend.lines:
            if path_rewrite_of(line) is not None and all_of(
                [precondition, self._condition(line, self.frontend)]
            ):
                self._leave_out_rewrite(line, self.frontend, precondition, advice)

    def _path_edits(
        self, backend: ProxySection, precondition: Condition
    ) -> Iterator[tuple[Case, TargetEdit]]:
        """Yield (case, edit of the target) for each path rewrite on the way to `backend`.

        These are the frontend's postponed rewrites, followed by the backend's own.
        """
        backend_rewrites = [
            (line, backend) for line in backend.lines if path_rewrite_of(line) is not None
        ]
        follows_rewrite = False
        for line, section in (
            *((line, self.frontend) for line in self.frontend_rewrites),
            *backend_rewrites,
        ):
            target = Target(backend.name, title=line.text, place=line.place)
            self.global_state.used_lines.mark(line, at=section.lines)
            conversions = _rewrite_options(line)
            if conversions and follows_rewrite:
                self.draft.notes.add_for_line(
                    line, "does not apply to paths that an earlier line changed"
                )
            elif conversions:
                self._note_test_after_edit(line, section)
            if any(re.search(r"\{\d\}", options.get("rewrite", "")) for _, options in conversions):
                self.draft.notes.add_for_line(line, MERGED_SLASHES_ADVICE)
            follows_rewrite = True
            for rewritten_paths, options in conversions:
                if options.get("strip_prefix") != "":  # An empty prefix would change nothing.
                    condition = all_of([rewritten_paths, self._condition(line, section)])
                    cases = self._expressible(condition, target)
                    arriving = precondition, self._condition(line, section)
                    if _may_match_mid_path(line, options, *arriving):
                        self.draft.notes.add_for_line(line, _UNANCHORED_ADVICE)
                    yield from ((case, append_edit("path", options)) for case in cases)
            if not conversions:
                self._leave_out_rewrite(line, section, precondition, _NO_REWRITE_ADVICE)

    # Header fields ---------------------------------------------------------------------------

    def _header_edit(
        self, line: Line, section: ProxySection
    ) -> tuple[str, str, str] | tuple[()] | None:
        """Return `header_edit_of` a line, given the headers that earlier rules have set.

        Setting X-Forwarded-Proto to the listener's scheme, for example, usually needs no edit. It
        does if an earlier rule has set another value.
        """
        edit = header_edit_of(line, self.context)
        if edit != ():
            return edit
        earlier = (header_edit_of(rule, self.context) for rule in self._edits_before(line, section))
        # A value with an expression is left out, so it changes nothing.
        names = {each[1].lower() for each in earlier if each and each[2] and "%" not in each[2]}
        return header_edit_of(line, self.context, names)

    def _note_reordered_header_edits(
        self, frontend_rules: Sequence[tuple[Line, ProxySection]], backend: ProxySection
    ) -> None:
        """Add a note on each edit of a header that overrode another in HAProxy, but loses here.

        In HAProxy the last edit wins. meshlb first removes headers, and then sets those of the
        listener, those of a backend, and those that have a condition. Last, it adds headers.
        """
        backend_rules = [
            (rule, backend) for rule in backend.rules if rule.place not in self._frontend_positions
        ]
        # A response passes the backend's rules first.
        for keyword, rules in (
            ("http-request", [*frontend_rules, *backend_rules]),
            ("http-response", [*backend_rules, *frontend_rules]),
        ):
            # For each header, the edits so far: (precedence in meshlb, value, condition).
            edits_by_name: dict[str, list[tuple[int, str, Condition]]] = {}
            for rule, section in rules:
                edit = self._header_edit(rule, section) if rule.words[0] == keyword else None
                if not edit:
                    continue
                action, name, value = edit
                condition = self._condition(rule, section)
                if action.startswith("remove"):
                    precedence = 0
                elif action.startswith("add") and not header_fields.replaces_values(action, name):
                    precedence = 4
                elif condition != ALWAYS:
                    precedence = 3
                else:
                    precedence = 1 if section is self.frontend else 2
                earlier_edits = edits_by_name.setdefault(name.lower(), [])
                # These are the precedences of the other values that the same message may get.
                rivals = [
                    other
                    for other, other_value, where in earlier_edits
                    if other_value not in ("", value) and all_of([where, condition])
                ]
                if header_fields.replaces_values(action, name) and {*rivals} - {precedence}:
                    self.draft.notes.add_for_line(rule, _ADDED_VALUE_ADVICE)
                elif any(other > precedence for other in rivals):
                    self.draft.notes.add_for_line(rule, _OVERRIDDEN_EDIT_ADVICE)
                earlier_edits.append((precedence, value, condition))

    def _edit_headers(self, line: Line, options: Options, section: ProxySection) -> None:
        """Convert a line that sets or removes a header field; do nothing for any other line.

        The edit goes into the `headers` of `options`, which belong to the listener or to a route.
        If a line of the frontend has a condition, the routes that match it get the edit instead.
        """
        edit = self._header_edit(line, section)
        if edit is None:
            return
        # A rule is marked for this section alone, any other line for all sections that inherit it.
        self.global_state.used_lines.mark(
            line, at=section.lines if access.rule_phase_of(line) else None
        )
        if not edit or not (condition := self._condition(line, section)):
            return  # meshlb needs no such edit, or the condition never holds.
        self._note_test_after_edit(line, section)

        action, name, value = edit
        if HOST in value:
            self._note_copy_after_edit(line, section, value)
        # `header_edit_of` leaves in the expressions, such as `%[…]`, for which meshlb has no
        # placeholder.
        is_plain_text = re.search(r"%[\[{\w]", value) is None
        # `statuses` is empty unless the condition tests only the status of the response.
        statuses = statuses_in(condition) if is_plain_text else ""
        if statuses and header_fields.edit_on_status(options, statuses, action, name, value):
            return

        unknown = [
            criterion
            for case in condition
            for criterion in sorted_criteria(case)
            if criterion.option in _UNROUTABLE
        ]
        if condition == ALWAYS:
            if is_plain_text and header_fields.edit(options, action, name, value):
                return
            advice = header_fields.UNSUPPORTED_VALUE_ADVICE
            if action in ("add_request", "set_request"):
                # HAProxy overwrote the client's value, so applications may trust this header.
                advice = header_fields.handle_unsupported_value(options, name, value)
            elif not value:
                advice = header_fields.removal_advice(action, name)
        elif (
            is_plain_text
            and section is self.frontend
            and line.words[0] == "http-request"
            and not unknown
            and len(condition) <= HEADER_EDIT_CASES_MAX
            and header_fields.edit({}, action, name, value)  # A dry run: is the edit valid?
        ):
            self.rules.modify(condition, append_edit("fields", edit))
            return
        else:
            hints = [criterion.value for criterion in unknown if criterion.option == "unknown"]
            verb = "remove" if action.startswith("remove") else "set"
            advice = [*hints, f"{verb} the header in `headers` of the routes that need it"][0]
            self.draft.notes.add_for_line(
                line, advice, exposes=self._leaves_client_value(action, name, section)
            )
            return
        self.draft.notes.add_for_line(
            line, advice, exposes=advice == header_fields.FORGEABLE_HEADERS_ADVICE
        )

    def _leaves_client_value(self, action: str, name: str, section: ProxySection) -> bool:
        """Return whether, without this edit, applications may trust a value that a client sent."""
        name = name.lower()
        # For this test, a header is one that applications trust if `add-header` would replace it.
        is_trusted = header_fields.replaces_values("add_request", name)
        overwrites = ("set_request", "remove_request")
        if action not in overwrites or not is_trusted or "forwarded" in name.split("-")[:2]:
            return False
        return not any(
            (edit := header_edit_of(rule, self.context))
            and edit[0] in overwrites
            and edit[1].lower() == name
            and self._condition(rule, owner) == ALWAYS
            for owner in (self.frontend, section)
            for rule in owner.rules
        )


def _rewrite_options(line: Line) -> list[tuple[Condition, Options]]:
    """Return the route options that rewrite paths as `line` does; empty if routes cannot.

    Each item is a pair: the condition for the paths that are rewritten, and the options.
    """
    if unset_variables_in_action(line):
        return []
    pattern, replacement = path_rewrite_of(line) or ("", "")
    if stripped := prefixes_to_strip(pattern, replacement):
        # HAProxy did not put the prefix back into redirects, as `map_locations` would.
        return [
            (paths, {"strip_prefix": prefix, "map_locations": False}) for paths, prefix in stripped
        ]

    # Actions other than `replace-path` match the query too. That makes no difference if the pattern
    # only tests a prefix.
    depends_only_on_path = line.words[1:2] == ("replace-path",) or prefixes_of(pattern)
    expression = path_expression(pattern, ignores_case=line.words[0] == "reqirep")
    # The replacement may contain only plain text without `$` and `?`, and the groups `\1` to `\9`.
    if (
        expression is None
        or not depends_only_on_path
        or re.search(r"[$?]|%[\[{a-z]|\\(?![1-9])", replacement)
    ):
        return []
    options = expression.rewrite_to(re.sub(r"\\([1-9])", r"$\1", replacement))
    return [] if options is None else [(expression.condition, options)]


def _may_match_mid_path(line: Line, options: Options, *conditions: Condition) -> bool:
    """Return whether `options` differ from a rewrite where it matches in the middle of a path.

    `strip_prefix` applies only at the start, and `rewrite` drops the text that `regsub` kept before
    its match. Neither matters if the `conditions` admit only paths that begin with the pattern.
    """
    pattern, _ = path_rewrite_of(line) or ("", "")
    is_exact = "rewrite" in options and "regsub(" not in line.text
    if is_exact or pattern.startswith("^") or not line.words[0].startswith("http-"):
        return False
    starts = tuple(prefix.path.rstrip("/") for prefix in prefixes_of(pattern))
    return not all(
        any(
            test.option == "path" and test.is_positive and test.value.startswith(starts)
            for test in case
        )
        for case in all_of(conditions)
    )


def _comment_of(line: Line, acls: Acls) -> str:
    """Return the comment above a line, or above the first ACL that it names."""
    acl_lines = (acl for word in line.words for acl in acls.get(word.lstrip("!"), ()))
    return next((source.comment for source in (line, *acl_lines) if source.comment), "")


def _sets_address(line: Line) -> bool:
    """Return whether later rules may see another client address than routes do."""
    action = access.action_of(line)
    # Without a condition, `expect-proxy` has four words, and becomes the listener's
    # `proxy_protocol`, so routes see the same address.
    return action in ("set-src", "expect-netscaler-cip") or (
        action == "expect-proxy" and len(line.words) > 4
    )


def _is_routing_rule(target: Target) -> bool:
    """Return whether a rule chooses a backend or responds, rather than restricts or edits.

    The note on such a rule, if it is left out, gets the label `ROUTE LOST`.
    """
    if target.title.startswith(_SWITCHING_RULES):
        return True
    is_direct_response = not target.backend_name and target.title.startswith(
        ("http-request", "redirect")
    )
    return is_direct_response and not (target.restricts_access or target.redirects_to_https)


def _has_path(case: Case) -> bool:
    return any(criterion.option in ("path", "path_regex") for criterion in case)


def _is_routable(criterion: Criterion) -> bool:
    """Return whether a route can test this criterion."""
    if criterion.option == "path":
        return is_valid_option("listener.*.routes.*.path", criterion.value)
    return criterion.option not in _UNROUTABLE
