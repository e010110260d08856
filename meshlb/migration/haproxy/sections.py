"""Reads `haproxy.cfg` into a `Draft`, the meshlb configuration that an import is building.

This module merges each section with its `defaults`. Then `pools` converts the servers and the
stickiness of each backend, and `frontends` the listeners and their rules. They take the words that
they convert (see `words`). Whatever is left over gets a note for the user, with the advice that
`keywords` has for its line.
"""

import glob
import os
import re
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Final

from meshlb.foreign_syntax.source import SourceLine, UnreadableError
from meshlb.migration import defaults
from meshlb.migration.draft import AffectedGetter, Draft, ListenerDraft, Row
from meshlb.migration.haproxy.access import (
    advice_on,
    may_refuse,
    rule_phase_of,
    runs_last,
    tests_affected_by,
)
from meshlb.migration.haproxy.answers import error_pages_of
from meshlb.migration.haproxy.binds import GlobalState
from meshlb.migration.haproxy.blocks import active_lines_of
from meshlb.migration.haproxy.checks import without_replaced_check_rules
from meshlb.migration.haproxy.conditions import acls_of
from meshlb.migration.haproxy.frontends import add_listeners
from meshlb.migration.haproxy.keywords import (
    UNCONVERTED_SECTIONS,
    advice_on_arguments,
    advice_on_global,
)
from meshlb.migration.haproxy.pools import add_pool
from meshlb.migration.haproxy.rule_conditions import ProxySection
from meshlb.migration.haproxy.samples import AssignedValues, values_assigned_by
from meshlb.migration.haproxy.syntax import (
    TIME,
    UNREADABLE_RULE,
    Line,
    Section,
    last_line,
    sections_of,
    unresolved_advice,
)
from meshlb.migration.haproxy.variables import with_variables_inlined
from meshlb.migration.notes import (
    NO_COUNTERPART,
    NOT_STICKY,
    ROUTE_LOST,
)
from meshlb.migration.words import UsedWords

PROXY_KINDS: Final = ("frontend", "backend", "listen")
"""The kinds of section that serve clients; HAProxy calls them proxies."""

_SHARED_KEYWORDS: Final = ("acl", "disabled", "enabled", "mode", "timeout")
_SHARED_SHAPE: Final = rf"^(?:acl \S+ .+|mode \S+|timeout \S+(?: {TIME})?|errorfile \S+ \S+|\S+)"
"""The words of the lines that several modules look up, so that none of them takes these words."""

_COMPUTED_PART: Final = re.compile(r"%(?:\{[^}]*\})?(?:\[[^%]*\]|\[.*|\w*)")
"""Matches a part of a backend's name that HAProxy computes, such as `%[path]` or `%HM`."""


def read(files: Sequence[tuple[str, SourceLine]], draft: Draft) -> None:
    """Fill `draft` from a `haproxy.cfg` and the further files that HAProxy reads after it.

    `files` has the text of each file and the position of its first line, in the order of HAProxy's
    `-f` options.

    Raises:
        UnreadableError: no section serves clients.
    """
    variables = dict(os.environ)
    sections = [
        section
        for text, start in files
        for section in sections_of(active_lines_of(text, start, variables, draft.notes))
    ]
    if not any(section.kind in PROXY_KINDS for section in sections):
        raise UnreadableError(
            f"{files[0][1].file}: expected a section `frontend`, `backend` or `listen`, and found "
            "none"
        )
    _Reader(draft, sections).read(Path(files[0][1].file).parent.absolute())


class _Reader:
    """Converts the parsed sections of one HAProxy configuration into `draft`."""

    def __init__(self, draft: Draft, sections: Sequence[Section]) -> None:
        self.draft = draft
        self.sections = sections
        self.backends: dict[str, ProxySection] = {}
        """The `backend` and `listen` sections by name. A disabled section has an empty entry."""

    def read(self, directory: Path) -> None:
        """Read all sections; relative file names refer to `directory`."""
        global_state = GlobalState(directory, self.sections)
        all_words = {
            word for section in self.sections for line in section.lines for word in line.words
        }
        has_tls = not all_words.isdisjoint(("ssl", "check-ssl"))

        # Add notes on the sections and the `global` lines that are not converted.
        for section in self.sections:
            if section.kind in UNCONVERTED_SECTIONS:
                title = f"{section.kind} {section.name}".strip()
                self.draft.notes.add(section.place, title, UNCONVERTED_SECTIONS[section.kind])
            for line in (
                section.lines if section.kind in ("global", "userlist", "crt-store") else ()
            ):
                self._note_unused_global(line, global_state.used, has_tls=has_tls)

        # Make the pools first, because the routes of the listeners refer to them.
        enabled_proxies: list[tuple[Section, list[Line]]] = []
        all_proxies = self._proxies_with_defaults()
        values_by_backend = _values_set_by_frontends(all_proxies)
        for section, lines in all_proxies:
            for line in lines:
                if line.words[0] in _SHARED_KEYWORDS or error_pages_of([line]):
                    global_state.used.take(line, _SHARED_SHAPE)
            if _is_enabled(lines):
                enabled_proxies.append((section, lines))
                if section.kind != "frontend":
                    values = values_by_backend.get(section.name, [])
                    pool = add_pool(self.draft, section, lines, global_state, values)
                    self.backends[section.name] = ProxySection(
                        section.name, lines, acls_of(lines), pool.name, _can_serve(lines)
                    )
            else:
                # A rule that leads to this empty stand-in becomes a route that answers 503.
                self.backends.setdefault(section.name, ProxySection(section.name, [], {}))
                if section.kind != "backend":
                    self.draft.notes.add(
                        section.place, section.name, "is disabled in the old file; left out"
                    )

        listeners_by_section: dict[int, list[ListenerDraft]] = {}
        for section, lines in enabled_proxies:
            self._note_differing_defaults(section, lines)
            earlier_count = len(self.draft.listeners)
            if section.kind != "backend":
                frontend = ProxySection(section.name, lines, acls_of(lines))
                if section.kind == "listen":  # It is a frontend and a backend in one.
                    frontend = self.backends[section.name]
                add_listeners(self.draft, section, frontend, self.backends, global_state)
            listeners_by_section[id(section)] = self.draft.listeners[earlier_count:]

        # Only now is it known which lines nothing has converted.
        for section, lines in enabled_proxies:
            if section.kind == "backend" and section.name not in values_by_backend:
                # No frontend leads to this backend, so its rules need no note.
                # `rule_phase_of` is 0 for a line that is not a rule.
                global_state.used.take_all(*filter(rule_phase_of, lines), at=lines)
            get_affected = partial(self._users_of, section, listeners_by_section[id(section)])
            self._note_unused(lines, global_state.used, get_affected)

    def _users_of(
        self, section: Section, listeners: Sequence[ListenerDraft]
    ) -> Iterator[Row | ListenerDraft]:
        """Yield the `listeners` of a section, and the routes that lead to its pool."""
        yield from listeners
        if section.kind != "frontend":
            yield from self.draft.users_of(self.backends[section.name].pool)

    def _note_unused_global(self, line: Line, used: UsedWords, *, has_tls: bool) -> None:
        """Add a note on what is not converted in a line of `global`, `userlist` or `crt-store`."""
        if line.words[0] == UNREADABLE_RULE:
            self.draft.notes.add(line.place, line.words[1], line.words[2])
        elif used.is_read(line):
            # The subject omits a password. Further words can only give a user more rights.
            used.report_left_over(line, self.draft, None, subject=" ".join(line.words[:2]))
            # A user with such a word gets a note where a route needs that user.
            if line.words[0] != "user" and (advice := unresolved_advice(line.words)):
                self.draft.notes.add(line.place, " ".join(line.words[:2]), advice)
        elif advice := advice_on_global(line.text, has_tls=has_tls):
            self.draft.notes.add_for_line(line, advice)

    def _proxies_with_defaults(self) -> list[tuple[Section, list[Line]]]:
        """Return the sections that serve clients, each with the lines of its `defaults` first.

        A section `defaults` does not inherit from the one before it, only from the one that it
        names with `from`.
        """
        latest_defaults: list[Line] = []
        defaults_by_name: dict[str, list[Line]] = {}
        proxies = []
        for section in self.sections:
            if section.kind not in ("defaults", *PROXY_KINDS):
                continue
            is_defaults = section.kind == "defaults"
            lines = self._drop_lines_with_unset_variables(section)
            inherited = defaults_by_name.get(section.parent, [] if is_defaults else latest_defaults)
            if section.parent and section.parent not in defaults_by_name:
                # The missing section may have had access rules, so fail closed.
                advice = "is missing: import the file that has it too"
                inherited = [
                    *inherited,
                    Line(section.place, (UNREADABLE_RULE, f"defaults {section.parent}", advice)),
                ]
            lines = [*_redefined_acls(inherited, lines), *lines]
            if last_line(lines, "stats", "auth"):  # These users replace the inherited ones.
                inherited = [line for line in inherited if line.words[:2] != ("stats", "auth")]
            cancelled = {line.words[1:] for line in lines if line.words[:2] == ("no", "option")}
            inherited = [line for line in inherited if line.words not in cancelled]
            lines = [*without_replaced_check_rules(inherited, lines), *lines]
            lines.sort(key=runs_last)
            if is_defaults:
                latest_defaults = lines
                if section.name:
                    defaults_by_name[section.name] = lines
            else:
                proxies.append((section, with_variables_inlined(section, lines)))
        return proxies

    def _drop_lines_with_unset_variables(self, section: Section) -> list[Line]:
        """Remove the lines of a section that use unset environment variables; return the others.

        A line that may refuse requests becomes an `UNREADABLE_RULE` line instead: a stand-in for
        which the new file refuses the affected requests. Redirects, `use_backend`, and rules that
        change a request or set a variable stay, with a note, because later rules depend on them.
        """
        kept_lines = []
        for line in section.lines:
            advice = unresolved_advice(line.action_words)
            if not advice or line.words[0].startswith(("log", "acl")):
                kept_lines.append(line)  # `conditions` handles the variables in tests.
            elif (
                may_refuse(line) and "redirect" not in line.words and line.words[0] != "use_backend"
            ):
                kept_lines.append(Line(line.place, (UNREADABLE_RULE, line.text, advice)))
            else:
                self.draft.notes.add_for_line(line, _note_label_for(line) + advice)
                # `tests_affected_by` is empty unless the line changes what later rules see.
                if may_refuse(line) or tests_affected_by(line) or "set-var" in line.text:
                    kept_lines.append(line)
        section.lines = kept_lines
        return kept_lines

    def _note_differing_defaults(self, section: Section, lines: Sequence[Line]) -> None:
        """Record the defaults of HAProxy that are in force for a section, and differ in meshlb."""
        is_http = (mode := last_line(lines, "mode")) is not None and mode.first_argument == "http"
        is_http_frontend = is_http and section.kind != "backend"
        has_servers = last_line(lines, "server") is not None
        advice_if_missing = {
            **(defaults.HAPROXY_FRONTEND_DEFAULTS if is_http_frontend else {}),
            **(defaults.HAPROXY_BACKEND_DEFAULTS if has_servers else {}),
        }
        for directive, advice in advice_if_missing.items():
            if last_line(lines, *directive.split()) is None:
                self.draft.defaults[f"no `{directive}`"] = advice
        if has_servers and not any("check" in line.words[1:] for line in lines):
            self.draft.defaults["servers without `check`"] = defaults.NO_CHECK_ADVICE
        tls_binds = (
            line.words for line in lines if line.words[0] == "bind" and "ssl" in line.words
        )
        if is_http_frontend and any({"alpn", "no-alpn"}.isdisjoint(words) for words in tls_binds):
            self.draft.defaults["`ssl` without `alpn`"] = defaults.NO_ALPN_ADVICE
        if error_pages_of(lines):
            self.draft.defaults["`errorfile` is a whole response"] = defaults.ERRORFILE_ADVICE

    def _note_unused(
        self, lines: Sequence[Line], used: UsedWords, get_affected: AffectedGetter
    ) -> None:
        """Add a note for each line or word of a section that nothing has converted there."""
        for line in lines:
            words = line.words
            if arguments_advice := advice_on_arguments(line.text):
                self.draft.notes.add_for_line(line, arguments_advice)
            elif used.is_read(line, lines):
                may_restrict = may_refuse(line) or rule_phase_of(line) or words[0] == "stats"
                used.report_left_over(
                    line,
                    self.draft,
                    get_affected if may_restrict else None,
                    at=lines,
                    subject="stats auth" if words[:2] == ("stats", "auth") else "",
                )
            elif words[0] == UNREADABLE_RULE:  # The rule's text and the advice follow this keyword.
                self.draft.notes.add(line.place, words[1], words[2])
            # Empty advice means that the line has no effect.
            elif (advice := advice_on(line)) != "":
                # `advice` is None for an unknown line. The note quotes that in full, like a rule.
                keyword = words[: 2 if words[0] in ("option", "stats", "compression") else 1]
                is_rule = rule_phase_of(line) > 0
                fallback = "no route leads to this rule; left out" if is_rule else NO_COUNTERPART
                quoted = line.text if is_rule or advice is None else " ".join(keyword)
                self.draft.notes.add(line.place, quoted, advice or fallback)


def _redefined_acls(inherited: Sequence[Line], lines: Sequence[Line]) -> list[Line]:
    """Return an `UNREADABLE_RULE` for each ACL in `lines` whose name their `defaults` has too.

    HAProxy keeps the two apart. Merged, either could admit the clients of the other.
    """
    names = {line.first_argument for line in inherited if line.words[0] == "acl"}
    advice = "has the name of another ACL in `defaults`: rename one of them, and import again"
    return [
        Line(line.place, (UNREADABLE_RULE, line.text, advice))
        for line in lines
        if line.words[0] == "acl" and line.first_argument in names
    ]


def _note_label_for(line: Line) -> str:
    """Return the label for the note on a line that is left out; empty if it needs none."""
    if line.words[0] in ("appsession", "balance", "cookie", "stick"):
        return NOT_STICKY
    return ROUTE_LOST if line.words[0] in ("bind", "default_backend", "use_backend") else ""


def _values_set_by_frontends(
    proxies: Sequence[tuple[Section, list[Line]]],
) -> dict[str, list[AssignedValues]]:
    """Return for each backend's name the variables and headers that each of its frontends sets.

    A backend's stickiness may depend on them. A frontend that computes the name, as in
    `use_backend static_%[req.hdr(host)]`, belongs to every backend whose name fits.
    """
    backend_names = [section.name for section, _ in proxies if section.kind != "frontend"]
    values_by_backend: dict[str, list[AssignedValues]] = {}
    for section, lines in proxies:
        if section.kind != "backend" and _is_enabled(lines):
            values = values_assigned_by(lines, {})
            reachable_names: set[str] = set()
            for line in lines:
                if line.words[0] in ("use_backend", "default_backend"):
                    reachable_names.update(_names_that_fit(line.first_argument, backend_names))
            for name in reachable_names:
                values_by_backend.setdefault(name, []).append(values)
    return values_by_backend


def _names_that_fit(target: str, backend_names: Sequence[str]) -> list[str]:
    """Return the names that the `target` of a `use_backend` rule may stand for."""
    if "%" not in target:
        return [target]
    pattern = "*".join(glob.escape(literal) for literal in _COMPUTED_PART.split(target))
    return [name for name in backend_names if fnmatchcase(name, pattern)]


def _is_enabled(lines: Sequence[Line]) -> bool:
    """Return whether a section is enabled; the last `enabled` or `disabled` line decides."""
    states = [line.words[0] for line in lines if line.words[0] in ("disabled", "enabled")]
    return states[-1:] != ["disabled"]


def _can_serve(lines: Sequence[Line]) -> bool:
    """Return whether a backend has anything to pass requests to, rather than only answering 503.

    This matters for access control: people send requests to an empty backend in order to block
    them.
    """
    return any(
        line.words[0] in ("dispatch", "use-fcgi-app")
        or (line.words[0].startswith("server") and "disabled" not in line.words)
        for line in lines
    )
