"""Reads `haproxy.cfg` into a draft: its sections, and what they inherit from `defaults`.

`frontends` reads listeners and rules, `pools` servers and stickiness, and
`keywords` lists what has no counterpart.
"""

import os
import re
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from meshlb.foreign_config import defaults
from meshlb.foreign_config.draft import REFUSED, Draft, pools_of
from meshlb.foreign_config.haproxy.answers import error_pages_of, own_status
from meshlb.foreign_config.haproxy.binds import Globals
from meshlb.foreign_config.haproxy.blocks import lines_of
from meshlb.foreign_config.haproxy.checks import without_replaced_rules
from meshlb.foreign_config.haproxy.conditions import acls_of
from meshlb.foreign_config.haproxy.fields import is_edit
from meshlb.foreign_config.haproxy.frontends import add_listeners
from meshlb.foreign_config.haproxy.keywords import (
    ACTIONS,
    GLOBAL,
    OPTIONS,
    PROXY,
    REFUSING,
    SECTIONS,
    advice_for,
    advice_on_arguments,
)
from meshlb.foreign_config.haproxy.pools import add_pool
from meshlb.foreign_config.haproxy.routes import ProxySection
from meshlb.foreign_config.haproxy.samples import Stored, stored_by
from meshlb.foreign_config.haproxy.syntax import Line, Section, last_line, sections_of, unset_in
from meshlb.foreign_config.notes import NOT_STICKY, unset
from meshlb.foreign_config.source import SourceLine, UnreadableError

PROXIES: Final = ("frontend", "backend", "listen")
_RULES: Final = (
    "http-request",
    "http-response",
    "http-after-response",
    "tcp-request",
    "tcp-response",
    "quic-initial",
)
_REFUSES: Final = re.compile(rf"\S+ (?:\w+ )?(?:{'|'.join(map(re.escape, REFUSING))})")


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
        for section in self.sections:
            if section.kind in SECTIONS:
                what = f"{section.kind} {section.name}".strip()
                self.draft.notes.add(section.place, what, SECTIONS[section.kind])
            for line in section.lines if section.kind == "global" else ():
                if instead := advice_for(GLOBAL, line.words[0], line.text):
                    self.draft.notes.about(line, instead)
        proxies: list[tuple[Section, list[Line]]] = []
        listed = self._proxies()
        stored = _stored_by_frontends(listed)
        for section, lines in listed:
            if _is_enabled(lines):
                proxies.append((section, lines))
                if section.kind != "frontend":
                    fronts = stored.get(section.name) or stored.get("", [])
                    pool = add_pool(self.draft, section, lines, known, fronts)
                    self.served[section.name] = ProxySection(
                        section.name, lines, acls_of(lines), pool.name, _has_answers(lines)
                    )
            else:
                self.served[section.name] = ProxySection(section.name, [], {})
                if section.kind != "backend":
                    self.draft.notes.add(
                        section.place, section.name, "is disabled in the old file; left out"
                    )
        for section, lines in proxies:
            self._note_unsupported(lines, partial(self._is_open, section.name))
            self._note_defaults(section, lines)
            if section.kind != "backend":
                own = ProxySection(section.name, lines, acls_of(lines))
                own = self.served[section.name] if section.kind == "listen" else own
                add_listeners(self.draft, section, own, self.served, known)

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
            lines = [*without_replaced_rules(inherited, lines), *lines]
            if is_defaults:
                latest = lines
                if section.name:
                    named[section.name] = lines
            else:
                found.append((section, lines))
        return found

    def _filled_in(self, section: Section) -> list[Line]:
        """Return the lines of a section, without those that use unset environment variables."""
        found = []
        for line in section.lines:
            names = [] if line.words[0].startswith("log") else unset_in(line.words)
            if names:
                closes = own_status(line) is not None or _REFUSES.match(line.text) is not None
                is_open = closes and partial(self._is_open, section.name)
                sticks = line.words[0] in ("appsession", "balance", "cookie", "stick")
                instead = NOT_STICKY * sticks + unset("HAProxy", *names)
                self.draft.notes.about(line, instead, exposes=is_open)
            else:
                found.append(line)
        section.lines = found
        return found

    def _is_open(self, name: str) -> bool:
        """Return whether clients reach the section `name`, directly or through another one."""
        titles = [f"{kind} {name}" for kind in PROXIES]
        pool = self.served[name].pool if name in self.served else ""
        # An empty name means a `defaults`, whose lines apply to all sections.
        return any(
            each.is_open and (not name or each.title in titles or pool in pools_of(each))
            for each in self.draft.listeners
        )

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

    def _note_unsupported(self, lines: Sequence[Line], is_open: Callable[[], bool]) -> None:
        notes = self.draft.notes
        for line in lines:
            words = line.words
            if own_status(line) is not None or is_edit(line):
                continue  # `routes` carries the rule over, or adds a note.
            if instead := advice_on_arguments(line.text):
                notes.about(line, instead)
            elif words[0] in ("reqrep", "reqirep"):
                notes.about(line, "use `strip_prefix` and `headers` of a route instead")
            elif words[0] in ("reqdeny", "reqideny", "reqtarpit"):
                notes.about(line, REFUSED, exposes=is_open)
            elif words[0] in _RULES:
                has_kind = words[1:2] and words[1] in ("connection", "content", "session")
                rest = words[2:] if has_kind else words[1:]
                if "".join(rest[:1]).startswith(REFUSING):
                    notes.about(line, REFUSED, exposes=is_open)
                elif rest[:2] == ("expect-proxy", "layer4") and not rest[2:]:
                    continue  # `frontends` reads this.
                elif words[:2] == ("http-response", "redirect"):
                    notes.about(line, "meshlb passes the responses of backends on unchanged")
                elif instead := advice_for(ACTIONS, "".join(rest[:1]).partition("(")[0], line.text):
                    notes.about(line, instead)
            elif words[:3] in (("filter", "spoe", "engine"), ("option", "checkcache")):
                notes.about(line, REFUSED, exposes=is_open)
            elif words[0] == "option":
                if instead := advice_for(OPTIONS, line.value, line.text):
                    notes.add(line.place, " ".join(words[:2]), instead)
            elif error_pages_of([line]):
                continue  # `routes` reads this.
            elif instead := advice_for(PROXY, words[0], line.text):
                notes.add(line.place, words[0] if words[0] in PROXY else line.text, instead)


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
