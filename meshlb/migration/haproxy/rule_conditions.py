"""Converts the condition of an HAProxy rule, in view of the rules that have run before it.

Some rules edit the request, as `set-header` and `replace-path` do. HAProxy's later rules see the
edited request, but routes match only what the client sent.

A context's `match_effect` says in which direction a converted test may err: with `DENIES` it may
match more requests than in HAProxy, and with `ALLOWS` fewer; a `NEUTRAL` rule neither denies nor
allows. `must_be_exact` forbids other approximations. A phase is a set of rules that HAProxy
evaluates together, such as all `http-request` lines; phases are numbered in their order.
"""

import re
from collections.abc import Sequence
from dataclasses import field, replace
from operator import attrgetter
from typing import Final

from meshlb.core.protocols.http.placeholders import HOST
from meshlb.migration.draft import (
    Draft,
    ListenerDraft,
    is_valid_option,
)
from meshlb.migration.haproxy import access
from meshlb.migration.haproxy.conditions import (
    ALLOWS,
    DENIES,
    NEUTRAL,
    Acls,
    ConditionContext,
    condition_of,
    tests_in,
)
from meshlb.migration.haproxy.syntax import (
    Line,
    last_line,
)
from meshlb.migration.routing.criteria import (
    NEVER,
    Case,
    Condition,
    Criterion,
    all_of,
    any_of,
    negated,
)
from meshlb.records import dataclass

_PROXY_PORT_ADVICE: Final = (
    "tested the port in the PROXY header, and now that of the listener: if they differ, test the "
    "listener's port, and import again"
)

AFTER_EDIT_ADVICE: Final = "tests the request after a change, but routes match what clients send"

_COPY_AFTER_EDIT_ADVICE: Final = (
    "now has the host and the URL that the client sent, and not those after an earlier change"
)

SWITCHING_RULES: Final = ("use_backend", "default_backend")
"""The keywords of the backend switching rules, which choose the backend for a request."""

UNROUTABLE: Final = ("unknown", "login", "over", "status")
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
        request_edits: the rules that change the request for later rules.
        address_edits: the rules that change the client's address for later rules.
        edited_tests: finds the tests whose results any of the `request_edits` may change.
    """

    name: str
    lines: Sequence[Line]
    acls: Acls
    pool: str = ""
    can_serve: bool = False
    rules: list[Line] = field(init=False)
    request_edits: list[Line] = field(init=False)
    address_edits: list[Line] = field(init=False)
    edited_tests: re.Pattern[str] = field(init=False)

    def __post_init__(self) -> None:
        self.rules = access.rules_in_evaluation_order(self.lines)
        self.request_edits = [*filter(access.tests_affected_by, self.rules)]
        self.address_edits = [*filter(_sets_address, self.rules)]
        regexes = {*map(access.tests_affected_by, self.request_edits)}
        self.edited_tests = re.compile(f"(?im){'|'.join(regexes) or '(?!)'}")

    @property
    def is_http(self) -> bool:
        """Whether it is in `mode http`."""
        return (mode := last_line(self.lines, "mode")) is not None and mode.first_argument == "http"

    @property
    def may_refuse(self) -> bool:
        """Whether the section may refuse requests, by a rule or because it has no servers."""
        rules = (rule for rule in self.rules if rule.words[0] not in SWITCHING_RULES)
        return not self.can_serve or any(map(access.may_refuse, rules))


@dataclass(frozen=True, slots=True)
class RuleConditions:
    """Converts the conditions of the rules that the requests of one listener pass.

    The attributes are those of `routes.ListenerRoutes`.
    """

    draft: Draft
    listener: ListenerDraft
    context: ConditionContext
    frontend: ProxySection

    def of(
        self, line: Line, section: ProxySection, context: ConditionContext | None = None
    ) -> Condition:
        """Return the converted `if` or `unless` condition of a line in `section`.

        `context` replaces the listener's context for this one line.
        """
        context = context or self.context
        has_proxy_header = "proxy_protocol" in self.listener.options
        # `tcp-request connection` rules run before the PROXY header is read, so their `src` is the
        # proxy in front, and not the client that routes see.
        sees_front_proxy = has_proxy_header and line.first_argument == "connection"
        if sees_front_proxy or self.edits_before(line, section, of_address=True):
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
        return condition_of(line.condition_words, section.acls, context)

    def edits_before(
        self, line: Line, section: ProxySection, *, of_address: bool = False
    ) -> dict[Line, ProxySection]:
        """Return the edits that a request has passed when it reaches `line`, and their sections.

        These are edits of the request, or with `of_address`, of the client's address.
        """
        edits_of = attrgetter("address_edits" if of_address else "request_edits")
        # A request that reaches a backend has passed all edits of the frontend.
        edits = dict.fromkeys(
            () if section is self.frontend else edits_of(self.frontend), self.frontend
        )
        phase = access.rule_phase_of(line)
        for edit in edits_of(section):
            is_later = edit.place.file == line.place.file and edit.place >= line.place
            # The edit runs first if it is in an earlier phase, or in the same one and not below
            # `line`.
            if (access.rule_phase_of(edit), is_later) < (phase, True):
                edits[edit] = section
        return edits

    def effect_of_edits(self, line: Line, section: ProxySection) -> tuple[str, Condition]:
        """Find out which tests in the condition of `line` see a request that was edited before.

        Returns:
            A regular expression that matches those tests, which is empty if there are none; and the
            condition for the requests that the edits may have changed.
        """
        tests = "\n".join(map(" ".join, tests_in([line], section.acls)))
        if not any(owner.edited_tests.search(tests) for owner in (self.frontend, section)):
            return "", NEVER
        unrelated_regexes = list[str]()
        relevant_regexes = list[str]()
        edited_requests = NEVER
        for edit, owner in self.edits_before(line, section).items():
            regex = access.tests_affected_by(edit)
            if re.search(f"(?im){regex}", tests):
                # The edit's own condition may see earlier edits. Like that of a `deny`, it may be
                # converted to match too much, but not too little.
                context = replace(
                    self.context,
                    must_be_exact=True,
                    match_effect=DENIES,
                    edited_tests_regex="|".join(unrelated_regexes),
                )
                parts = [self.of(edit, owner, context), access.paths_changed_by(edit)]
                edited_requests = any_of([edited_requests, all_of(parts)])
                relevant_regexes.append(regex)
            else:
                unrelated_regexes.append(regex)
        return "|".join(relevant_regexes), edited_requests

    def may_match(self, line: Line, section: ProxySection, context: ConditionContext) -> Condition:
        """Return the requests that may match `line`, taking earlier edits into account.

        If the rule `ALLOWS`, return the requests that may fail to match it instead.
        """
        edited_tests, edited_requests = self.effect_of_edits(line, section)
        if_unedited = self.of(line, section, context)
        if not edited_tests:
            return negated(if_unedited) if context.match_effect == ALLOWS else if_unedited

        # For an edited request, the results of the affected tests are unknown.
        if_edited = self.of(line, section, replace(context, edited_tests_regex=edited_tests))
        if context.match_effect == ALLOWS:
            if_unedited = negated(if_unedited)
            if_edited = negated(if_edited)
        return any_of([if_unedited, all_of([edited_requests, if_edited])])

    def match_unless_allowed(
        self,
        line: Line,
        section: ProxySection,
        allow_rules: Sequence[Line],
        context: ConditionContext,
    ) -> Condition:
        """Return the requests that may match `line`, and that no earlier `allow` exempts."""
        allow_context = replace(context, must_be_exact=True, match_effect=ALLOWS)
        not_allowed = (self.may_match(rule, section, allow_context) for rule in allow_rules)
        return all_of([self.may_match(line, section, context), *not_allowed])

    def note_test_after_edit(self, line: Line, section: ProxySection) -> None:
        """Add a note if the condition of an edit tests what an earlier rule has changed."""
        tests = [test for case in self.of(line, section) for test in case]
        if not tests or not all(map(is_routable, tests)):
            return  # Nothing is tested, or the line is left out with another note.
        edited_tests, edited_requests = self.effect_of_edits(line, section)
        if edited_requests:
            # Clients may now trigger the edit by a header that HAProxy has set or removed.
            is_forgeable = "hdr" in edited_tests and any(
                test.is_positive and test.option.startswith(("header", "cookie")) for test in tests
            )
            if is_forgeable:
                self.close_section(line, section, AFTER_EDIT_ADVICE)
            else:
                self.draft.notes.add_for_line(line, AFTER_EDIT_ADVICE)

    def close_section(self, line: Line, section: ProxySection, advice: str) -> None:
        """Fail closed for all requests that pass `section`, because its `line` is lost."""
        is_frontend = section is self.frontend
        self.draft.fail_closed(
            line,
            advice,
            lambda: [self.listener] if is_frontend else self.draft.users_of(section.pool),
        )

    def note_copy_after_edit(
        self, line: Line, section: ProxySection, text: str, *, copies_url: bool = False
    ) -> None:
        """Add a note if a redirect or a header, `text`, copies what an earlier rule has changed."""
        samples = ["path", "url"] if copies_url else []
        if HOST in text:
            samples.append("hdr(host)")
        # A made-up rule in the same place tests these samples.
        tests = (word for sample in samples for word in ("{", sample, "}"))
        probe = Line(line.place, (*line.words[:2], "if", *tests))
        edited_requests = self.effect_of_edits(probe, section)[1]
        if all_of([edited_requests, self.of(line, section)]):
            self.draft.notes.add_for_line(line, _COPY_AFTER_EDIT_ADVICE)

    def tests_path(self, line: Line, section: ProxySection) -> bool:
        """Return whether the condition of `line` tests the path."""
        return any(map(has_path, self.of(line, section)))


def _sets_address(line: Line) -> bool:
    """Return whether later rules may see another client address than routes do."""
    action = access.action_of(line)
    # Without a condition, `expect-proxy` has four words, and becomes the listener's
    # `proxy_protocol`, so routes see the same address.
    return action in ("set-src", "expect-netscaler-cip") or (
        action == "expect-proxy" and len(line.words) > 4
    )


def has_path(case: Case) -> bool:
    """Return whether a case tests the path."""
    return any(criterion.option in ("path", "path_regex") for criterion in case)


def is_routable(criterion: Criterion) -> bool:
    """Return whether a route can test this criterion."""
    if criterion.option == "path":
        return is_valid_option("listener.*.routes.*.path", criterion.value)
    return criterion.option not in UNROUTABLE
