"""Converts the HAProxy rules that edit headers and paths into options of listeners and routes."""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from meshlb.core.protocols.http.placeholders import HOST
from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.draft import (
    Draft,
    Options,
)
from meshlb.migration.haproxy import access
from meshlb.migration.haproxy.binds import GlobalState
from meshlb.migration.haproxy.conditions import (
    ConditionContext,
    statuses_in,
)
from meshlb.migration.haproxy.fields import (
    HEADER_EDIT_SHAPE,
    PATH_REWRITE_SHAPE,
    header_edit_of,
    path_rewrite_of,
)
from meshlb.migration.haproxy.rule_conditions import (
    UNROUTABLE,
    ProxySection,
    RuleConditions,
)
from meshlb.migration.haproxy.rules import (
    Target,
    TargetEdit,
    append_edit,
)
from meshlb.migration.haproxy.syntax import (
    Line,
    unset_variables_in,
)
from meshlb.migration.notes import KEPT_QUERY_ADVICE
from meshlb.migration.routing import header_fields
from meshlb.migration.routing.criteria import (
    ALWAYS,
    Case,
    Condition,
    all_of,
    intersect_cases,
    sorted_criteria,
)
from meshlb.migration.routing.expressions import path_expression
from meshlb.migration.routing.ordered_rules import CaseIndex, OrderedRules
from meshlb.migration.routing.path_prefixes import prefixes_of, prefixes_to_strip
from meshlb.records import dataclass

_OVERRIDDEN_EDIT_ADVICE: Final = (
    "no longer overrides another rule that sets this header: remove that value from `headers`"
)

_ADDED_VALUE_ADVICE: Final = (
    "may no longer keep the value of an earlier rule: check that `set_request` lists both"
)

_REPLACEMENT_ADVICE: Final = (
    "a route can only set or remove whole headers, so the client's own value is now always "
    "removed: see `headers`"
)

HEADER_EDIT_CASES_MAX: Final = 10
"""The most cases in the condition of a header edit, as each can multiply the later routes."""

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

_changes_query: Final = re.compile(
    r"http-request set-(?:(?:uri|pathq) \S*%\[path[],]|path \S*%\[pathq)"
).match
"""Matches a rewrite that drops the query, or repeats it."""


@dataclass(slots=True)
class ListenerEdits:
    """Converts the edits that the requests of one listener pass, for `routes.ListenerRoutes`.

    Attributes:
        frontend_positions: the positions of the frontend's lines, also of those that it inherits.
        fail_closed: refuses the requests that a rule which is left out may have denied.
        expressible: returns the cases that routes can express, and adds notes on the others.
    """

    draft: Draft
    context: ConditionContext
    frontend: ProxySection
    global_state: GlobalState
    rules: OrderedRules[Target]
    conditions: RuleConditions
    frontend_positions: set[SourceLine]
    fail_closed: Callable[[Target, str, Condition], None]
    expressible: Callable[[Condition, Target], Condition]
    frontend_rewrites: Sequence[Line] = ()
    """The frontend's path rewrites, which are converted as if each backend had them."""

    # Paths -----------------------------------------------------------------------------------

    def postponable_rewrites(self) -> Sequence[Line]:
        """Return the frontend's path rewrites, if they can be postponed until a backend is chosen.

        They cannot if another line tests the path or redirects, because that line could see the
        rewritten path. The result is empty then, and also for a `listen`, whose rewrites are
        converted as those of a backend.
        """
        rewrites = [line for line in self.frontend.lines if path_rewrite_of(line) is not None]
        other_lines = [line for line in self.frontend.lines if path_rewrite_of(line) is None]
        is_path_read = any(
            self.conditions.tests_path(line, self.frontend)
            or ("redirect" in line.words[:2] and self.conditions.of(line, self.frontend))
            for line in other_lines
        )
        return () if is_path_read or self.frontend.pool else rewrites

    def leave_out_rewrite(
        self, line: Line, section: ProxySection, precondition: Condition, advice: str
    ) -> None:
        """Add a note on a rewrite that is left out.

        Where it depends on who the client is, fail closed: it may have led those clients to an
        error page.
        """
        self.global_state.used.take(line, PATH_REWRITE_SHAPE, at=section.lines)
        for case in self.conditions.of(line, section):
            if access.looks_like_access_control("", case):
                self.fail_closed(
                    Target(title=line.text, place=line.place),
                    advice,
                    all_of([precondition, (case,)]),
                )
            else:
                self.draft.notes.add_for_line(line, advice)

    def leave_out_listen_rewrites(self, backend_name: str, precondition: Condition) -> None:
        """Leave out the rewrites of a `listen` for the requests that it passes to a backend."""
        advice = f"is left out for backend {backend_name}: see `rewrite` of its routes"
        for line in self.frontend.lines:
            if path_rewrite_of(line) is not None and all_of(
                [precondition, self.conditions.of(line, self.frontend)]
            ):
                self.leave_out_rewrite(line, self.frontend, precondition, advice)

    def path_edits(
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
            self.global_state.used.take(line, PATH_REWRITE_SHAPE, at=section.lines)
            conversions = _rewrite_options(line)
            if conversions and follows_rewrite:
                self.draft.notes.add_for_line(
                    line, "does not apply to paths that an earlier line changed"
                )
            elif conversions:
                self.conditions.note_test_after_edit(line, section)
            if any(re.search(r"\{\d\}", options.get("rewrite", "")) for _, options in conversions):
                self.draft.notes.add_for_line(line, MERGED_SLASHES_ADVICE)
            if conversions and _changes_query(line.text):
                self.draft.notes.add_for_line(line, KEPT_QUERY_ADVICE)
            follows_rewrite = True
            for rewritten_paths, options in conversions:
                if options.get("strip_prefix") != "":  # An empty prefix would change nothing.
                    condition = all_of([rewritten_paths, self.conditions.of(line, section)])
                    cases = self.expressible(condition, target)
                    arriving = precondition, self.conditions.of(line, section)
                    if _may_match_mid_path(line, options, *arriving):
                        self.draft.notes.add_for_line(line, _UNANCHORED_ADVICE)
                    yield from ((case, append_edit("path", options)) for case in cases)
            if not conversions:
                self.leave_out_rewrite(line, section, precondition, _NO_REWRITE_ADVICE)

    # Header fields ---------------------------------------------------------------------------

    def header_edit(
        self, line: Line, section: ProxySection
    ) -> tuple[str, str, str] | tuple[()] | None:
        """Return `header_edit_of` a line, given the headers that earlier rules have set.

        Setting X-Forwarded-Proto to the listener's scheme, for example, usually needs no edit. It
        does if an earlier rule has set another value.
        """
        edit = header_edit_of(line, self.context)
        if edit != ():
            return edit
        earlier = (
            header_edit_of(rule, self.context)
            for rule in self.conditions.edits_before(line, section)
        )
        # A value with an expression is left out, so it changes nothing.
        names = {each[1].lower() for each in earlier if each and each[2] and "%" not in each[2]}
        return header_edit_of(line, self.context, names)

    def note_reordered_header_edits(
        self, frontend_rules: Sequence[tuple[Line, ProxySection]], backend: ProxySection
    ) -> None:
        """Add a note on each edit of a header that overrode another in HAProxy, but loses here.

        In HAProxy the last edit wins. meshlb first removes headers, and then sets those of the
        listener, those of a backend, and those that have a condition. Last, it adds headers.
        """
        backend_rules = [
            (rule, backend) for rule in backend.rules if rule.place not in self.frontend_positions
        ]
        if backend is not self.frontend and not any(self.header_edit(*it) for it in backend_rules):
            return  # The caller compares the frontend's rules with each other only once.
        # A response passes the backend's rules first.
        response_rules = [*backend_rules, *frontend_rules]
        response_rules.sort(key=lambda pair: access.runs_last(pair[0]))
        for keywords, rules in (
            (("http-request",), [*frontend_rules, *backend_rules]),
            (("http-response", "http-after-response"), response_rules),
        ):
            # For each header, the cases of its edits so far, with (precedence in meshlb, value).
            edits_by_name: dict[str, CaseIndex[tuple[int, str]]] = {}
            for rule, section in rules:
                edit = self.header_edit(rule, section) if rule.words[0] in keywords else None
                if not edit:
                    continue
                action, name, value = edit
                condition = self.conditions.of(rule, section)
                if action.startswith("remove"):
                    precedence = 0
                elif action.startswith("add") and not header_fields.replaces_values(action, name):
                    precedence = 4
                elif condition != ALWAYS:
                    precedence = 3
                else:
                    precedence = 1 if section is self.frontend else 2
                earlier_edits = edits_by_name.setdefault(name.lower(), CaseIndex())
                # These are the precedences of the other values that the same message may get.
                rivals = [
                    other
                    for case in condition
                    for _, where, (other, other_value) in earlier_edits.near(case)
                    if other_value not in ("", value) and intersect_cases(where, case)
                ]
                if header_fields.replaces_values(action, name) and {*rivals} - {precedence}:
                    self.draft.notes.add_for_line(rule, _ADDED_VALUE_ADVICE)
                elif any(other > precedence for other in rivals):
                    self.draft.notes.add_for_line(rule, _OVERRIDDEN_EDIT_ADVICE)
                for case in condition:
                    earlier_edits.append(case, (precedence, value))

    def edit_headers(self, line: Line, options: Options, section: ProxySection) -> None:
        """Convert a line that sets or removes a header field; do nothing for any other line.

        The edit goes into the `headers` of `options`, which belong to the listener or to a route.
        If a line of the frontend has a condition, the routes that match it get the edit instead.
        """
        edit = self.header_edit(line, section)
        if edit is None:
            self._leave_out_replacement(line, options, section)
            return
        # A rule is taken for this section alone, any other line for all sections that inherit it.
        self.global_state.used.take(
            line, HEADER_EDIT_SHAPE, at=section.lines if access.rule_phase_of(line) else None
        )
        if not edit or not (condition := self.conditions.of(line, section)):
            return  # meshlb needs no such edit, or the condition never holds.
        self.conditions.note_test_after_edit(line, section)

        action, name, value = edit
        if HOST in value:
            self.conditions.note_copy_after_edit(line, section, value)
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
            if criterion.option in UNROUTABLE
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
            if _protects_header(action, name):
                # Without the edit, applications would trust the value that a client has sent.
                is_removed = header_fields.edit(options, "remove_request", name)
                advice += "; the client's own value is now always removed"
                advice = advice if is_removed else header_fields.FORGEABLE_HEADERS_ADVICE
        if advice == header_fields.FORGEABLE_HEADERS_ADVICE:
            self.conditions.close_section(line, section, advice)
        else:
            self.draft.notes.add_for_line(line, advice)

    def _leave_out_replacement(self, line: Line, options: Options, section: ProxySection) -> None:
        """Remove a client's header if `line` replaces text in it, and applications may trust it."""
        match line.words:
            case ("http-request", "replace-header" | "replace-value", name, *_):
                pass
            case _:
                return
        earlier = (
            header_edit_of(rule, self.context)
            for rule, its_section in self.conditions.edits_before(line, section).items()
            if self.conditions.of(rule, its_section) == ALWAYS
        )
        is_from_client = not any(edit and edit[1].lower() == name.lower() for edit in earlier)
        if (
            is_from_client
            and _protects_header("set_request", name)
            and self.conditions.of(line, section)
            and header_fields.edit(options, "remove_request", name)
        ):
            self.global_state.used.take_all(line)
            self.draft.notes.add_for_line(line, _REPLACEMENT_ADVICE)


def _protects_header(action: str, name: str) -> bool:
    """Return whether an edit keeps a client's value out of a header that applications may trust."""
    # For this test, a header is one that applications trust if `add-header` would replace it.
    return (
        action in ("set_request", "remove_request")
        and header_fields.replaces_values("add_request", name)
        and name.lower() not in header_fields.SET_BY_MESHLB
        and "forwarded" not in name.lower().split("-")[:2]
    )


def _rewrite_options(line: Line) -> list[tuple[Condition, Options]]:
    """Return the route options that rewrite paths as `line` does; empty if routes cannot.

    Each item is a pair: the condition for the paths that are rewritten, and the options.
    """
    if unset_variables_in(line.action_words):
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
    starts = tuple(prefix.text.rstrip("/") for prefix in prefixes_of(pattern))
    return not all(
        any(
            test.option == "path" and test.is_positive and test.value.startswith(starts)
            for test in case
        )
        for case in all_of(conditions)
    )
