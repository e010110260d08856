"""Reads `haproxy.cfg` into a draft: its sections, and what they inherit from `defaults`.

`frontends` reads listeners and rules, `pools` servers and stickiness, and
`keywords` lists what has no counterpart.
"""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from meshlb.foreign_config import defaults
from meshlb.foreign_config.draft import Draft
from meshlb.foreign_config.haproxy.access import advice_on, changed_by, may_refuse, rule_set_of
from meshlb.foreign_config.haproxy.answers import error_pages_of
from meshlb.foreign_config.haproxy.binds import Globals
from meshlb.foreign_config.haproxy.blocks import lines_of
from meshlb.foreign_config.haproxy.checks import without_replaced_rules
from meshlb.foreign_config.haproxy.conditions import acls_of
from meshlb.foreign_config.haproxy.frontends import add_listeners
from meshlb.foreign_config.haproxy.keywords import (
    SECTIONS,
    advice_on_arguments,
    advice_on_global,
)
from meshlb.foreign_config.haproxy.pools import add_pool
from meshlb.foreign_config.haproxy.routes import ProxySection
from meshlb.foreign_config.haproxy.samples import Stored, stored_by
from meshlb.foreign_config.haproxy.syntax import (
    DOUBTFUL,
    Line,
    Section,
    last_line,
    seconds_of,
    sections_of,
    take,
    unset_in_action,
)
from meshlb.foreign_config.haproxy.variables import with_direct_tests
from meshlb.foreign_config.notes import NO_COUNTERPART, NOT_STICKY, ROUTE_LOST, Usage, unset
from meshlb.foreign_config.source import SourceLine, UnreadableError

PROXIES: Final = ("frontend", "backend", "listen")


def read(files: Sequence[tuple[str, SourceLine]], draft: Draft) -> None:
    """Fill `draft` from a `haproxy.cfg` and the further files that HAProxy reads after it.

    `files` has the text of each and its first line, in the order of HAProxy's options `-f`.

    Raises:
        UnreadableError: no section serves clients.
    """
    variables = dict(os.environ)
    sections = [
        section
        for text, start in files
        for section in sections_of(lines_of(text, start, variables, draft.notes))
    ]
    if not any(section.kind in PROXIES for section in sections):
        raise UnreadableError(
            f"{files[0][1].file}: expected a section `frontend`, `backend` or `listen`, and found "
            "none"
        )
    _Reader(draft, sections).read(Path(files[0][1].file).parent.absolute())


class _Reader:
    def __init__(self, draft: Draft, sections: Sequence[Section]) -> None:
        self.draft = draft
        self.sections = sections
        self.served: dict[str, ProxySection] = {}

    def read(self, directory: Path) -> None:
        """Read all sections; relative file names refer to `directory`."""
        known = Globals(directory, self.sections)
        words = {word for each in self.sections for line in each.lines for word in line.words}
        has_tls = not words.isdisjoint(("ssl", "check-ssl"))
        for section in self.sections:
            if section.kind in SECTIONS:
                what = f"{section.kind} {section.name}".strip()
                self.draft.notes.add(section.place, what, SECTIONS[section.kind])
            for line in section.lines if section.kind == "global" else ():
                instead = advice_on_global(line.text, has_tls=has_tls)
                if instead and not known.used.has(line) and line.words[0] != DOUBTFUL:
                    self.draft.notes.about(line, instead)
        proxies: list[tuple[Section, list[Line]]] = []
        listed = self._proxies()
        stored = _stored_by_frontends(listed)
        for section, lines in listed:
            for word in ("acl", "mode", "enabled", "disabled"):
                take(known.used, lines, word)
            if _is_enabled(lines):
                proxies.append((section, lines))
                if section.kind != "frontend":
                    fronts = stored.get(section.name) or stored.get("", [])
                    pool = add_pool(self.draft, section, lines, known, fronts)
                    self.served[section.name] = ProxySection(
                        section.name, lines, acls_of(lines), pool.name, _has_answers(lines)
                    )
            else:
                self.served.setdefault(section.name, ProxySection(section.name, [], {}))
                if section.kind != "backend":
                    self.draft.notes.add(
                        section.place, section.name, "is disabled in the old file; left out"
                    )
        for section, lines in proxies:
            self._note_defaults(section, lines)
            if section.kind != "backend":
                own = ProxySection(section.name, lines, acls_of(lines))
                own = self.served[section.name] if section.kind == "listen" else own
                add_listeners(self.draft, section, own, self.served, known)
        for section, lines in proxies:
            if section.kind == "backend" and stored.keys().isdisjoint((section.name, "")):
                known.used.mark(*filter(rule_set_of, lines), at=lines)  # No request gets there.
            self._note_unused(lines, known.used)

    def _proxies(self) -> list[tuple[Section, list[Line]]]:
        """Return the sections that serve clients, each with the lines of its `defaults` first.

        A section `defaults` does not inherit from the one before it, only from the one that it
        names with `from`.
        """
        latest: list[Line] = []
        named: dict[str, list[Line]] = {}
        found = []
        for section in self.sections:
            if section.kind not in ("defaults", *PROXIES):
                continue
            is_defaults = section.kind == "defaults"
            lines = self._filled_in(section)
            inherited = named.get(section.parent, [] if is_defaults else latest)
            if section.parent and section.parent not in named:
                instead = "is missing: import the file that has it too"
                inherited = [
                    *inherited,
                    Line(section.place, (DOUBTFUL, f"defaults {section.parent}", instead)),
                ]
            if last_line(lines, "stats", "auth"):  # These users replace the inherited ones.
                inherited = [line for line in inherited if line.words[:2] != ("stats", "auth")]
            lines = [*without_replaced_rules(inherited, lines), *lines]
            if is_defaults:
                latest = lines
                if section.name:
                    named[section.name] = lines
            else:
                found.append((section, with_direct_tests(section, lines)))
        return found

    def _filled_in(self, section: Section) -> list[Line]:
        """Return the lines of a section, without those that use unset environment variables."""
        found = []
        for line in section.lines:
            names = unset_in_action(line)
            if not names or line.words[0].startswith(("log", "acl")):
                found.append(line)  # `conditions` handles the variables in tests.
            elif (
                may_refuse(line) and "redirect" not in line.words and line.words[0] != "use_backend"
            ):
                found.append(Line(line.place, (DOUBTFUL, line.text, unset("HAProxy", *names))))
            else:
                self.draft.notes.about(line, _label_of(line) + unset("HAProxy", *names))
                if may_refuse(line) or changed_by(line) or "set-var" in line.text:
                    found.append(line)
        section.lines = found
        return found

    def _note_defaults(self, section: Section, lines: Sequence[Line]) -> None:
        """Record the defaults of HAProxy that are in force for a section, and differ in meshlb."""
        is_http = (mode := last_line(lines, "mode")) is not None and mode.value == "http"
        is_front = is_http and section.kind != "backend"
        has_servers = last_line(lines, "server") is not None
        usual = {
            **(defaults.OF_HAPROXY_FRONTENDS if is_front else {}),
            **(defaults.OF_HAPROXY_BACKENDS if has_servers else {}),
        }
        for text, instead in usual.items():
            if last_line(lines, *text.split()) is None:
                self.draft.defaults[f"no `{text}`"] = instead
        if has_servers and not any("check" in line.words[1:] for line in lines):
            self.draft.defaults["servers without `check`"] = defaults.NOT_CHECKED
        binds = (line.words for line in lines if line.words[0] == "bind" and "ssl" in line.words)
        if is_front and any({"alpn", "no-alpn"}.isdisjoint(words) for words in binds):
            self.draft.defaults["`ssl` without `alpn`"] = defaults.NO_ALPN
        if error_pages_of(lines):
            self.draft.defaults["`errorfile` is a whole response"] = defaults.ONLY_THE_PAGE

    def _note_unused(self, lines: Sequence[Line], used: Usage) -> None:
        """Add a note for each line of a section that nothing has converted there."""
        for line in lines:
            words = line.words
            is_time = words[0] == "timeout" and seconds_of("".join(words[2:3])) is not None
            if instead := advice_on_arguments(line.text):
                self.draft.notes.about(line, instead)
            elif used.has(line, lines) or is_time or error_pages_of([line]):
                continue
            elif words[0] == DOUBTFUL:
                self.draft.notes.add(line.place, words[1], words[2])
            elif (advice := advice_on(line)) != "":
                shown = words[: 2 if words[0] in ("option", "stats", "compression") else 1]
                is_rule = rule_set_of(line) > 0
                usual = "no route leads to this rule; left out" if is_rule else NO_COUNTERPART
                what = line.text if is_rule or advice is None else " ".join(shown)
                self.draft.notes.add(line.place, what, advice or usual)


def _label_of(line: Line) -> str:
    """Return the label for the note on a line that is left out; empty if it needs none."""
    if line.words[0] in ("appsession", "balance", "cookie", "stick"):
        return NOT_STICKY
    return ROUTE_LOST if line.words[0] in ("bind", "default_backend", "use_backend") else ""


def _stored_by_frontends(proxies: Sequence[tuple[Section, list[Line]]]) -> dict[str, list[Stored]]:
    """Map each backend to the values that its frontends set; "" stands for computed names."""
    found: dict[str, list[Stored]] = {}
    for section, lines in proxies:
        if section.kind != "backend" and _is_enabled(lines):
            stored = stored_by(lines, {})
            uses = (line for line in lines if line.words[0] in ("use_backend", "default_backend"))
            for name in {"" if "%" in line.value else line.value for line in uses}:
                found.setdefault(name, []).append(stored)
    return found


def _is_enabled(lines: Sequence[Line]) -> bool:
    states = [line.words[0] for line in lines if line.words in (("disabled",), ("enabled",))]
    return states[-1:] != ["disabled"]


def _has_answers(lines: Sequence[Line]) -> bool:
    """Return whether a backend answers with more than an error.

    People send requests to an empty backend in order to block them.
    """
    return any(
        line.words[0] in ("dispatch", "use-fcgi-app")
        or (line.words[0].startswith("server") and "disabled" not in line.words)
        for line in lines
    )
