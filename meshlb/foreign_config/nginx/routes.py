"""Converts what a server of nginx does with requests into rules; the first to match is in force.

`locations` determines which location answers, and `redirects` converts what needs no
backend. Requests are followed in nginx's order: the `if`, `set`, `rewrite` and `return` of the
server and then of a location, its access rules, and its handler, which may pass them on.
"""

import copy
import os
import re
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import field, replace
from itertools import count, takewhile
from typing import Final

from meshlb.config.schema.route import OWN_PLACES
from meshlb.core.expressions import path_expression_of
from meshlb.foreign_config import defaults
from meshlb.foreign_config.addresses import address_fault
from meshlb.foreign_config.defaults import NO_DOT_SEGMENTS
from meshlb.foreign_config.draft import (
    NO_ANSWER,
    NOT_FOUND,
    PATTERN_REFUSED,
    REFUSED,
    ListenerDraft,
    Options,
    PoolDraft,
    fits,
    refusal,
)
from meshlb.foreign_config.nginx import files as nginx_files
from meshlb.foreign_config.nginx.access import (
    chosen_addresses,
    free_methods,
    hidden_addresses,
    refused,
    refuses,
    restrictions,
)
from meshlb.foreign_config.nginx.conditions import (
    SNIPPET_WORK_MAX,
    WORK_MAX,
    IfCondition,
    Variables,
    certain,
    escaped,
    host_criterion,
    host_patterns,
    is_per_client,
    known_at,
    names_login,
    possible,
    unknown,
    written_in,
)
from meshlb.foreign_config.nginx.directives import Loss, left_over, loss_of
from meshlb.foreign_config.nginx.locations import (
    LocationRule,
    Locations,
    all_within,
    expression_in,
    locations_of,
    named,
    paths_matching,
)
from meshlb.foreign_config.nginx.logins import (
    Gates,
    ServerAccess,
    granted,
    leads_to_sign_in,
    passes_cookie,
)
from meshlb.foreign_config.nginx.logs import trace_of
from meshlb.foreign_config.nginx.pools import HttpBlock, seconds_of
from meshlb.foreign_config.nginx.redirects import (
    answers_of,
    is_error,
    is_for_tls,
    may_lead_back,
    redirects,
)
from meshlb.foreign_config.nginx.shared_limits import PoolTimeouts
from meshlb.foreign_config.nginx.syntax import NO_SUCH_FILE, Directive, Scope
from meshlb.foreign_config.notes import DASHBOARD, NO_COUNTERPART
from meshlb.foreign_config.routing import header_fields
from meshlb.foreign_config.routing.criteria import (
    ALWAYS,
    NEVER,
    Case,
    Condition,
    Criterion,
    TooManyCasesError,
    all_of,
    any_of,
    negated,
    one_of,
)
from meshlb.foreign_config.routing.expressions import path_expression
from meshlb.foreign_config.routing.limits import ONE_LIMIT, add_limit, by_zone, bytes_of
from meshlb.foreign_config.routing.path_prefixes import strip_for, stripping
from meshlb.foreign_config.source import SourceLine
from meshlb.records import dataclass

HANDED_ON_MAX: Final = 10
"""The most internal redirects in a row, as in nginx. A longer chain is noted and left out."""

SNIPPET_STEPS_MAX: Final = 30_000
"""How often a snippet's lines are compared with its locations. Beyond that it is too large."""

BREAKS_MAX: Final = 16
"""The most criteria by which requests skip the rest of a block. Beyond them, it applies to all."""

_STATIC: Final = (
    "set `files` of a route if the files are on this machine; if not, have a web server send "
    "them, and add it as a backend with a route"
)
_OF_THE_CONTROLLER: Final = "its files belong to the old controller: let a pod serve them"
_STATUS_PAGES: Final = ("api", "status", "stub_status", "upstream_conf")
_ONLY_PATTERNS: Final = (
    "`path_regex` has the syntax of RE2, without lookahead and backreferences, so other locations "
    "answer these requests"
)
_ACCEL: Final = "meshlb ignores X-Accel-Redirect: have the application send the files itself"
_APPROXIMATE: Final = (
    "routes test this differently: they know no query in `$request_uri`, port in a host or pattern "
    "of methods, and try each cookie or decoded parameter of exactly that name. Check these routes"
)
_CHOSEN: Final = (
    "meshlb also reads `Forwarded`, and skips all `trusted_proxies` in X-Forwarded-For, so "
    "requests in which a client could name its address are refused: have the proxy in front "
    "replace both"
)
_SEARCHES_AGAIN: Final = (
    "nginx looked for a location again, and applied its rules, but a request takes only one route: "
    "add them to this one"
)
_ALL_METHODS: Final = (
    "nginx skipped `if`, `return`, `rewrite` and `try_files` for other methods, and routes may not"
)
_OWN_REDIRECTS: Final = "the backend's redirects keep its own path: have it use the public one"
_NOT_THE_PROXY: Final = "has the address of the client, not of the proxy"
_RECURSIVE: Final = "meshlb skips all proxies of `set_real_ip_from` in X-Forwarded-For"
_UNKNOWN: Final = "routes cannot test this; left out"
_NO_ANSWER: Final = (
    "a route can redirect to one address, or to another site with the same path, or have an "
    "`answer` with a fixed text; left out"
)
_ANY_SIZE_BYTES: Final = 1 << 40
"""The largest `max_body`. Without one, a buffered body may have only `node.buffers.body_disk`."""

_BUFFERING: Final = {
    "proxy_request_buffering": "buffer_requests",
    "proxy_buffering": "buffer_responses",
}

_STAYS: Final = (
    "meshlb cannot convert this pattern, so the path stays as it is: see `rewrite` of a route"
)
_SCRIPT: Final = ("break", "if", "return", "rewrite", "set")
_ADD_HEADERS: Final = ("add_header", "more_set_headers")
_EVERYBODY: Final = IfCondition(ALWAYS, ALWAYS)
_DOT_SEGMENTS: Final = one_of([Criterion("path_regex", r"/\.\.(?:/|$)")])
_FOLDERS: Final = one_of([Criterion("path_regex", "/$")])
_QUERY: Final = re.compile(r"(?:\$is_args|\?)\$(?:args|query_string)\Z")
"""Matches the query at the end of an address, which backends get anyway."""

_BACKEND: Final = re.compile(
    r"(https?|grpcs?)://(unix:/[^:$]+|[^/$]+):?(/(?:[^$]|\$\d)*|\$\d)?(\$(?:request_)?uri)?"
)
"""Matches the scheme, the host, and the new path, or a variable for the unchanged one."""

_IS_FOR_FILES: Final = re.compile(r"\(\s*!?-[defx]\b")


@dataclass(frozen=True, slots=True, eq=False)
class RouteDraft:
    """One route of a server: `options` apply if `where` matches and no earlier route does.

    Attributes:
        place: the line from which it comes, with the `comment` above it.
        loss: the lost access rule, if the route only closes its place.
    """

    where: Condition
    options: Options
    place: SourceLine
    comment: str = ""
    loss: Loss | None = None


@dataclass(slots=True)
class ServerRoutes:
    """Converts a server for one listener."""

    http: HttpBlock
    scope: Scope
    listener: ListenerDraft
    timeouts: PoolTimeouts
    answers: list[RouteDraft] = field(default_factory=list)
    named: Mapping[str, Scope] = field(init=False)
    locations: Locations = field(init=False)
    pages: Options = field(init=False)
    """The pages for errors, by status."""
    rules: Sequence[LocationRule] = field(init=False)
    steps: int = 0
    has_unknown_paths: bool = field(init=False)
    variables: Variables = field(init=False)
    """The variables at the point that is being read."""
    does: set[str] = field(default_factory=set)
    """What the location that is being read does, for `left_over`."""

    def __post_init__(self) -> None:
        self.named = named(self.scope)
        self.locations = locations_of(self.scope)
        self.pages = self._pages_for(self.scope)
        self.rules = [each for each in self.locations.rules() if each.where]
        if "/" not in self.locations.prefixes:
            rest = replace(self.scope, place=self.scope.blocks[0])
            self.rules = [*self.rules, LocationRule(ALWAYS, rest)]
        self.has_unknown_paths = not all(certain(each.where) for each in self.rules)
        hidden = hidden_addresses(self.scope, self.listener.options)
        work = SNIPPET_WORK_MAX if self.http.is_snippet else WORK_MAX
        written = self.http.written.union(written_in(self.scope.blocks[0]))
        self.variables = Variables(self.scope.blocks[-1], self.known, hidden, work, written)

    @property
    def known(self) -> Mapping[str, str]:
        """Variables that have the same value for all requests of the server at the listener."""
        known = known_at(self.listener.bind.port, has_tls="tls" in self.listener.options)
        name = next((each.value for each in self.scope.peek("server_name")), "")
        if not self.http.is_snippet:
            known["server_name"] = name.lower().removeprefix(".")
        return known

    def read(self) -> Sequence[RouteDraft]:
        """Return the answers, of which the first match is in force, and note what is left out."""
        for scope in (self.scope, *all_within(self.scope)):
            # Inner locations do not inherit these, and `_read_place` or `_answer` judges each.
            scope.own(*_SCRIPT, *_STATUS_PAGES, *nginx_files.RUN, "proxy_pass", "grpc_pass")
            scope.own("health_check", "limit_except", "try_files")
            if scope.own("if", "return", "rewrite", "try_files"):
                for each in scope.own("limit_except"):
                    self.http.notes.about(each, _ALL_METHODS)
            is_trusting = "trusted_proxies" in self.listener.options and scope.peek(
                "set_real_ip_from"
            )
            if is_trusting and scope.value("real_ip_recursive") != "on":
                self.http.defaults["real_ip_recursive off"] = _RECURSIVE
            if scope.blocks[0].last("internal"):
                self._note_internal(scope.blocks[0])
        for each in self.scope.group("alias"):
            self.http.notes.about(each, "move it into a location, as nginx demands")
        self._close_losses(ALWAYS, 0)
        self._refuse_dot_segments()
        if self._answer(self.scope, ALWAYS):
            self._note_unused(self.scope)
            self._close_losses(NEVER, 0)
        else:
            of_server = self.variables
            for rule in self.rules:
                hidden = hidden_addresses(rule.scope, self.listener.options)
                self.variables, self.does = of_server.branch(hidden), set()
                self._read_rule(rule)
        self._drop_needless(0)
        return self.answers

    def _refuse_dot_segments(self) -> None:
        """Refuse `..` if access depends on the raw path, as a route tests only one reading."""
        scopes = () if self.http.is_snippet else (self.scope, *all_within(self.scope))
        lines = [line for scope in scopes for line in scope.blocks[0].all("if", "set")]
        decides_access = any(
            each.name == "break" or each.value.startswith(("4", "5")) or names_login(each.text)
            for line in lines
            for each in line.all("break", "return", "rewrite")
        )
        if decides_access and self.variables.may_read_raw_path(lines):
            self.http.defaults.update(NO_DOT_SEGMENTS)
            self._add(_DOT_SEGMENTS, refusal(403), self.scope)

    def _read_rule(self, rule: LocationRule) -> None:
        scope, here, first = rule.scope, rule.where, len(self.answers)
        if not certain(here):
            if scope.peek("internal") or self._differ([scope], possible(here), after=rule):
                is_sure = scope.peek("internal") or restrictions(scope, surely=True)
                self._close(possible(here), Loss(scope.blocks[0], PATTERN_REFUSED, not is_sure))
            else:
                self.http.notes.about(scope.blocks[0], _ONLY_PATTERNS)
            return
        chain, own = [scope], first
        if scope.last("internal"):
            self._add(here, refusal(NOT_FOUND), scope)
        elif rule.folder:
            self._add(here, {"redirect": f"{rule.folder}/{{query}}", "redirect_status": 301}, scope)
            return
        elif scope.place is self.scope.blocks[0] or not self._answer(scope, here):
            own = len(self.answers)
            self._read_place(here, chain)
        else:
            own = len(self.answers)  # nginx answers before it checks access.
        self._note_unused(chain[-1])
        self.does.clear()
        for each in chain[:-1]:
            self._note_unused(each)
        self._close_losses(here, own)
        self._drop_needless(first)

    # Lost rules -------------------------------------------------------------------------------

    def _count(self, steps: int) -> None:
        self.steps += steps
        if self.http.is_snippet and self.steps > SNIPPET_STEPS_MAX:
            raise TooManyCasesError

    def _note_unused(self, scope: Scope) -> None:
        self._count(sum(1 for _ in scope.unused()))
        for each in scope.peek("error_page"):
            is_page = not self.http.is_snippet and nginx_files.page_of(each, scope)
            if is_page or leads_to_sign_in(scope, each):
                scope.usage.mark(each)
        does = self.does | (self.listener.options.keys() & {"tls", "tracing"})
        if self.http.is_snippet:  # Its host may have both.
            does |= {"client_ca", "tls"}
        elif "tls" in does and self.does and scope.value("ssl_verify_client") in ("on", "optional"):
            does.add("client_ca")
        self.http.losses += left_over(scope, does, self.http.notes)

    def _close(self, where: Condition, loss: Loss) -> None:
        """Close `where` for the requests that no route so far has taken."""
        self.answers.append(RouteDraft(where, {}, loss.line.place, loss=loss))

    def _close_losses(self, here: Condition, position: int) -> None:
        """Close the place that has been read, whose routes begin at `position`."""
        self.answers[position:position] = [
            RouteDraft(all_of([here, each.where]), {}, each.line.place, loss=each)
            for each in self.http.losses
        ]
        self.http.losses.clear()

    def _drop_needless(self, first: int) -> None:
        """Leave only the note of each loss from `first` on after which nobody gets in anyway."""
        for position in reversed(range(first, len(self.answers))):
            answer = self.answers[position]
            if answer.loss is not None:
                self.answers[position] = replace(answer, where=NEVER)
            elif answer.options.keys().isdisjoint(("refuse", "redirect")):
                return

    def _reached(self, where: Condition, after: LocationRule | None = None) -> Iterator[Scope]:
        """Yield the locations that may answer the requests of `where`."""
        for rule in self.rules[self.rules.index(after) + 1 if after else 0 :]:
            self._count(1)
            both = all_of([where, rule.where])
            if both and not rule.folder and (after is None or certain(both)):
                yield rule.scope
                if both == where:
                    return

    def _differ(
        self, scopes: Iterable[Scope], where: Condition, after: LocationRule | None = None
    ) -> bool:
        """Return whether `scopes` have access rules that a location for `where` lacks."""
        needed = set().union(*map(restrictions, scopes))
        return bool(needed) and any(needed - restrictions(e) for e in self._reached(where, after))

    def _reached_by(self, target: str) -> Iterator[Scope]:
        """Yield the locations for the path `target`, and those to which they pass requests on."""
        targets = [target]
        for text in targets:
            if re.match(r"@.*\$|\$(?!\d|(?:request_)?uri)", text):
                targets += [name for name in self.named if name not in targets]
            path, rest, _ = re.split(r"\?|\$is_args", text)[0].partition("$")
            test = Criterion("path", escaped(path or "/") + "*" * len(rest), is_exact=not rest)
            for scope in (
                [self.named[text]] if text in self.named else self._reached(one_of([test]))
            ):
                yield scope
                for each in scope.blocks[0].all("rewrite", "try_files"):
                    self._count(1)
                    new = "".join(each.words[1:2] if each.name == "rewrite" else each.words[-1:])
                    if new[:1] in "/@$" and new not in targets and _passes_on(each, test):
                        targets.append(new)

    def _test_again(self, line: Directive, path: str, where: Condition) -> None:
        """Close `where` if an `if` of the server refuses the `path` of an internal redirect."""
        moved = self.variables.branch(hidden_addresses(self.scope, self.listener.options))
        moved.assign("uri", re.split(r"\?|\$is_args", path)[0], _EVERYBODY)
        for each in self.scope.blocks[0].all("if"):
            self._count(1)
            is_about_path = re.search(r"\$(?:document_)?uri\b", each.text) and refuses(each)
            if is_about_path and (test := certain(moved.condition_of(each).strict)):
                self._close(all_of([where, test]), Loss(line, _SEARCHES_AGAIN))

    def _search_again(self, line: Directive, target: str, scope: Scope, where: Condition) -> bool:
        """Close `where`, and return True, if a location for the path `target` has other rules."""
        found = [*self._reached_by(target)]
        needed = set().union(*map(restrictions, found))
        if scope is self.scope:
            is_lost = self._differ(found, where)
        else:  # The same `if` may refuse the new path.
            is_lost = bool(needed - {e for e in restrictions(scope) if "$uri" not in e[0]})
        if is_lost:
            is_sure = any(restrictions(each, surely=True) for each in found)
            self._close(where, Loss(line, _SEARCHES_AGAIN, not is_sure))
        return is_lost

    def _distrust_headers(self, scope: Scope, tested: Condition, here: Condition) -> None:
        """If an access rule tests the address, close `here` for clients that may choose theirs."""
        if any(each.option == "from" for case in tested for each in case):
            chosen = one_of(chosen_addresses(scope, self.listener.options))
            for line in (scope.peek("set_real_ip_from") or self.scope.blocks)[:1] if chosen else ():
                self._close(all_of([here, chosen]), Loss(line, _CHOSEN, is_doubt=True))

    # Without a backend ------------------------------------------------------------------------

    def _answer(self, scope: Scope, here: Condition) -> bool:
        """Add the answers that need no backend; return whether they cover all requests."""
        for block in scope.blocks:
            for each in (
                block.all("include") if scope is self.scope or block.name == "location" else ()
            ):
                scope.usage.mark(each)
                self._close(here, Loss(each, NO_SUCH_FILE))
        running = ALWAYS
        for each in scope.blocks[0].block or ():
            own, test = scope, _EVERYBODY
            if each.name == "if":
                own, test = scope.within(each), self.variables.condition_of(each)
                test = self._choose(each, test)
            for line in (each.block or ()) if each.name == "if" else [each]:
                if not (running and any(test)) and line.name != "set":
                    continue
                if self._run(line, own, test.within(running), here):
                    if test == _EVERYBODY and running == ALWAYS:
                        return True
                    break
                stops = self._stopped_by(line, own, test)
                if stops and sum(map(len, (*running, *stops))) <= BREAKS_MAX:
                    running = all_of([running, negated(stops)])
                elif stops:
                    self.http.notes.about(
                        line, "later lines of its block apply to its requests too"
                    )
        return False

    def _choose(self, condition: Directive, test: IfCondition) -> IfCondition:
        """Return `test`, without its approximation if it decides on access and can be exact."""
        file = re.fullmatch(r"if \( ?-[ef] (/[^$ ]+?) ?\)", condition.text)
        is_switch = file and condition.names == {"set"} and not self.http.is_snippet
        if file and is_switch and not os.path.exists(file[1]):  # It turns maintenance on.
            self.http.notes.about(condition, _UNKNOWN)
            return IfCondition(NEVER, NEVER)
        is_exact = certain(test.strict) == test.strict
        decides = refuses(condition) or _succeeds(condition)
        return IfCondition(test.strict, test.strict) if is_exact and decides else test

    @property
    def _has_new_path(self) -> bool:
        """Whether nginx may have changed the path, so that routes would test another one."""
        return self.variables.values_of("$uri") != [(ALWAYS, "$uri")]

    def _paths_of(self, rewrite: Directive) -> Condition:
        """Return the requests whose path, after earlier changes, matches that of a `rewrite`."""
        if not self._has_new_path:
            return paths_matching(rewrite.value)
        test = replace(rewrite, words=("($uri", "~", rewrite.value, ")"))
        return self.variables.condition_of(test).strict

    def _stopped_by(self, line: Directive, scope: Scope, test: IfCondition) -> Condition:
        """Return the requests for which nginx certainly skips the rest of the block."""
        if line.name == "break":
            return certain(test.strict)
        if (
            line.name == "rewrite"
            and line.words[2:] == ("break",)
            and scope.place is scope.blocks[0]
        ):
            expression = path_expression(line.value)
            if expression and expression.rewrite_to(line.words[1]) and not self._has_new_path:
                return expression.where
        return NEVER

    def _run(self, line: Directive, scope: Scope, test: IfCondition, here: Condition) -> bool:
        """Convert a line for the requests that pass `test`; return whether it answers them all."""
        block = scope.blocks[0]
        if line.name.startswith("set") and line.value.startswith("$"):
            text = "".join(line.words[1:]) if line.name == "set" else f"${line.name}"
            self.variables.assign(line.value, text, test)
            if line.value in ("$args", "$limit_rate"):
                self.http.notes.about(line, NO_COUNTERPART)
            return False
        if line.name not in _SCRIPT and block.name != "if":
            return False
        is_guard = self._is_guard(line, scope, test)
        if is_guard:
            self._distrust_headers(scope, test.strict, here)
        if line.name in ("return", "rewrite") and _answers(line):
            return self._respond(line, scope, test.within(here), is_guard=is_guard)
        where = possible(all_of([here, test.strict]))
        if line.name == "rewrite":
            paths, target = self._paths_of(line), "".join(line.words[1:2])
            where = possible(all_of([where, paths]))
            names = re.findall(r"\$\{?(\w+)", target.partition("?")[0])
            if is_per_client(any_of(unknown(name) for name in names if "_" in name), surely=True):
                self._close(where, Loss(line, _STAYS, is_doubt=True))  # It confines each client.
            if line.words[2:] != ("break",) or scope.place is None:
                self._search_again(line, target, scope if scope.place else self.scope, where)
            if not line.words[2:] or scope.place is None:
                self.variables.assign("uri", target.partition("?")[0], test.within(paths))
            if scope is self.scope:
                self.http.notes.about(line, _STAYS)
        if block.name != "if" or (line.name == "break" and certain(test.strict) == test.strict):
            return False
        if line.name not in _SCRIPT and (loss := loss_of(line)):
            self._close(where, loss)
        elif is_guard:
            self._close(where, Loss(block, REFUSED, not is_per_client(test.strict, surely=True)))
        elif not (line.name in _ADD_HEADERS and _succeeds(block)):  # Its answer has them.
            self.http.notes.about(block, _UNKNOWN)
        return False

    def _is_guard(self, line: Directive, scope: Scope, test: IfCondition) -> bool:
        """Return whether a line may keep clients out, rather than merely route them."""
        text = " ".join(scope.blocks[0].words)
        is_personal = is_per_client(test.strict, surely=True)
        if scope.blocks[0].name == "if" and _IS_FOR_FILES.match(text) and not is_personal:
            # A page for maintenance, or a 404 for missing files, restricts nobody.
            file = (
                text.strip("() ").partition(" ")[2].replace("$document_root", scope.value("root"))
            )
            if not (_answers(line) and refuses(line)) or self.http.is_snippet:
                return False
            if "!" in text:
                return line.value != "404" or bool(scope.peek("proxy_pass"))
            return line.value != "503" or os.path.exists(file)
        steers = line.name in ("grpc_pass", "proxy_pass", "return", "rewrite", "root")
        is_kept = _answers(line) and certain(test.routed) == test.routed
        return steers and (
            refuses(line) or is_per_client(test.strict) or (is_personal and not is_kept)
        )

    def _respond(self, line: Directive, scope: Scope, test: IfCondition, *, is_guard: bool) -> bool:
        """Convert a `return`, or a `rewrite` that redirects; see `_run`."""
        names = [word for each in scope.peek("server_name") for word in each.words]
        block, where = scope.blocks[0], certain(test.routed)
        around = replace(scope, blocks=scope.blocks[block.name == "if" :])
        kind = nginx_files.media_type_of(around)
        # An expression in an `if` would replace the groups of the location.
        answers = answers_of(
            line, self.known["scheme"], names, kind=kind, groups=expression_in(block)
        )
        paths = self._paths_of(line) if line.name == "rewrite" else ALWAYS
        if line.name == "rewrite" and is_guard and self._has_new_path:
            answers = []
        is_sure = is_error(line) or is_per_client(test.strict, surely=True)
        is_personal = is_sure or is_per_client(test.strict)
        if not answers and line.name == "rewrite" and (is_guard or is_for_tls(line)):
            loss = Loss(line, _NO_ANSWER, is_doubt=not (is_sure or is_for_tls(line)))
            self._close(possible(all_of([test.routed, paths])), loss)
        elif not answers:
            self.http.notes.about(line, _NO_ANSWER)
            answers = [(ALWAYS, refusal(NOT_FOUND))] if line.name == "return" else []
        first, is_success = len(self.answers), line.name == "return" and line.value[:1] == "2"
        # nginx skips these lines for the methods that `limit_except` restricts.
        limits = () if is_guard and not is_success else around.blocks[0].all("limit_except")
        methods = all_of(map(free_methods, limits))
        for there, options in answers:
            if "answer" in options:
                self._edit_fields(options, scope)
            elif "redirect" in options and is_personal and not self.http.is_snippet:
                options["redirect_always"] = True  # Otherwise its target would be served.
            elif is_error(line) and int(line.value) not in (options["refuse"], NO_ANSWER) and where:
                self.http.notes.about(line, f"clients get {options['refuse']} instead")
            for case in all_of([where, there, methods]):
                self._add((case,), options | self._loop_option(options, case, names), scope)
        if set(test.strict) != set(where):
            is_doubt = where == test.routed
            rest = [
                e
                for e in possible(test.strict)
                if (e,) not in (all_of([(e,), (w,)]) for w in where)
            ]
            if is_guard and rest:
                loss = Loss(block, _APPROXIMATE if is_doubt else REFUSED, is_doubt or not is_sure)
                self._close(possible(all_of([tuple(rest), paths])), loss)
                if is_success:  # Its approximation may answer clients whom a later rule refused.
                    self.answers.insert(first, self.answers.pop())
            else:
                self.http.notes.about(block, _APPROXIMATE if is_doubt else _UNKNOWN)
        return bool(answers) and answers[0][0] == ALWAYS == methods

    def _loop_option(self, options: Options, case: Case, names: Sequence[str]) -> Options:
        """Return the option that keeps requests for a redirect's target from the next route."""
        if "redirect" not in options or self.http.is_snippet:
            return {}
        # Behind a route for a whole server, there are only other servers.
        hosts = one_of(host_criterion(host) for name in names for host in host_patterns(name))
        if may_lead_back(options["redirect"], (case,) if case else hosts, self.known["scheme"]):
            return {"redirect_always": True}
        return {}

    def _pages_for(self, scope: Scope) -> Options:
        return {} if self.http.is_snippet else nginx_files.pages_for(scope)

    def _files_before(self, scope: Scope) -> Options:
        return {} if self.http.is_snippet else nginx_files.files_before(scope)

    @property
    def _advice_on_files(self) -> str:
        return _OF_THE_CONTROLLER if self.http.is_snippet else _STATIC

    def _serve(self, scope: Scope, here: Condition) -> bool:
        """Add the route to the files of a location; return whether it has files."""
        if self.http.is_snippet or self.has_unknown_paths:
            return False
        options = nginx_files.files_for(scope)
        if options is None:
            return False
        if gates := self._restrict_access(here, scope):
            self.does |= {"admission", "files"}
            self._follow_files(scope, here, options)
            self._edit_fields(options, scope)
            self._limit(options, scope)
            self._add_admitted(here, options | self._switches(scope), gates, scope)
        return True

    def _follow_files(self, scope: Scope, here: Condition, options: Options) -> None:
        """Handle the files for which nginx looks for a location again: a fallback, and an index."""
        tries = scope.blocks[0].last("try_files")
        if tries and "fallback" in options and (page := tries.words[-1]).startswith("/"):
            there = self.locations.find(page.partition("?")[0]) or self.scope
            self._test_again(tries, page, here)
            if not self._search_again(tries, page, scope, here) and _edits(there) != _edits(scope):
                self.http.notes.about(tries, _SEARCHES_AGAIN)
        if tries and "$uri/" not in tries.words:
            if tries.words[:1] == ("$uri",) and {*tries.words} <= {"$uri", "$uri.html", "=404"}:
                self._add(all_of([here, _FOLDERS]), refusal(NOT_FOUND), scope)
                return
            if options.get("fallback", "index.html") != "index.html" and os.path.exists(
                f"{options['files']}/index.html"
            ):
                self.http.notes.about(tries, "a folder gets its `index.html`")
            if "$uri" not in tries.words or "$uri/index.html" in tries.words:
                return
        names = nginx_files.index_names(scope)
        earlier = [*takewhile(lambda name: name != "index.html", names)]
        earlier = [name for name in earlier if os.path.isfile(f"{options['files']}/{name}")]
        for line in scope.peek("index") if earlier else ():
            self.http.notes.about(line, "a folder gets its `index.html`")
        block = scope.blocks[0]
        folder = "".join(block.words[-1:]).rstrip("/") if "~" not in block.value else ""
        self._test_again(block, f"{folder}/index.html", all_of([here, _FOLDERS]))
        if block.value in ("=", "~", "~*") and re.search(
            r"/[?)]*\$" if "~" in block.value else "/$", text := block.words[-1]
        ):
            # The location may match a folder, but not the files in it.
            page = f"{text}index.html" if block.value == "=" else "/$1"
            line = replace(block, name="the index page of location")
            self._search_again(line, page, scope, all_of([here, _FOLDERS]))
        for there in all_within(self.scope):
            folders = any_of(_folders_led_to(there, name) for name in (*earlier, "index.html"))
            if not (where := all_of([here, folders])):
                continue
            line = replace(there.blocks[0], name="the index page in location")
            if restrictions(there) - restrictions(scope):
                self._close(where, Loss(line, _SEARCHES_AGAIN))
            elif _edits(there) != _edits(scope) and (not tries or "$uri/" in tries.words):
                self.http.notes.about(line, _SEARCHES_AGAIN)

    def _switches(self, scope: Scope) -> Options:
        """Return the options in which a location differs from its listener."""
        options = trace_of(scope, self.listener)
        if "on" in (scope.value("gzip"), scope.value("brotli")) and not self.http.is_snippet:
            options |= {} if "compress" in self.listener.options else {"compress": True}
        return options

    def _edit_fields(self, options: Options, scope: Scope) -> None:
        """Set the header fields of responses that come from no backend."""
        nginx_files.edit_lifetime(options, scope)
        for name in _ADD_HEADERS:
            for each in _fields(scope, name):
                if instead := header_fields.edit_by_nginx(options, each):
                    self.http.notes.about(each, instead)
                elif scope.peek("set_real_ip_from") and "$realip_remote_addr" in each.text:
                    self.http.notes.about(each, _NOT_THE_PROXY)
                elif "files" in options and each.value.lower() in ("etag", "last-modified"):
                    self.http.notes.about(each, "a file keeps its own value of this header")

    # Access ----------------------------------------------------------------------------------

    def _restrict_access(self, here: Condition, *scopes: Scope) -> Gates:
        """Add the first refusals in `scopes`, and return the other gates, if there are any."""
        access = ServerAccess(
            self.http, self.listener.options, self.locations.find, self.named, self.variables
        )
        gates = [*access.gates(scopes)]
        for where, login in gates:
            self._distrust_headers(scopes[0], where, here)
            for path in (each.value("auth_request") for each in scopes if "auth" in login):
                if path.startswith("/") and (location := self.locations.find(path)):
                    self.timeouts.read_login(location, login["auth"])
        while gates and "refuse" in gates[0][1]:
            where, options = gates.pop(0)
            self._add(all_of([here, where]), options, *scopes)
        return gates

    def _add_admitted(
        self, here: Condition, options: Options, gates: Gates, *scopes: Scope
    ) -> None:
        """Add the routes for the clients that pass `gates`."""
        for where, gate in gates:
            self._add(
                all_of([here, where]),
                gate if "refuse" in gate else _behind(gate, options, gates),
                *scopes,
            )

    def _add(self, where: Condition, options: Options, *scopes: Scope) -> None:
        """Add an answer that comes from the innermost block of the first of `scopes`."""
        if "redirect" not in options and self.pages:
            options = {"error_pages": self.pages, **options}
        blocks = [block for scope in scopes for block in scope.blocks]
        own = takewhile(lambda block: block.name != "server", blocks[1:])
        comment = next((each.comment for each in (blocks[0], *own) if each.comment), "")
        self.answers.append(RouteDraft(where, options, blocks[0].place, comment))

    # Locations --------------------------------------------------------------------------------

    def _read_place(self, here: Condition, chain: list[Scope]) -> None:
        """Convert a location's handler; `chain` has that location, and gets those after it."""
        scope, moved = chain[0], None
        if refused(scope.peek("allow", "deny")) == ALWAYS and not self._restrict_access(
            here, scope
        ):
            return
        if self._fallback_of(scope) is None and self._serve(scope, here):
            return
        for _ in range(HANDED_ON_MAX):
            passed = scope.blocks[0].last("proxy_pass") or scope.blocks[0].last("grpc_pass")
            if passed is not None:
                self._read_proxy_pass(here, passed, chain, moved)
                return
            found = self._fallback_of(scope)
            if found is None:
                self._note_unserved(scope)
                break
            files, scope = found
            if (target := files.words[-1]).startswith("/"):
                moved = files
                self._test_again(files, target, here)
                if "$" in (path := re.split(r"\?|\$is_args", target)[0]) or self.has_unknown_paths:
                    self._search_again(files, target, scope, here)
                self.variables.assign("uri", path, _EVERYBODY)
            is_answered = self._answer_behind(chain, scope, here)
            if is_answered or not self._files_before(chain[0]):
                instead = f"{self._advice_on_files}. For now, all requests go to {target}"
                self.http.notes.about(files, instead)
            elif restrictions(scope) - restrictions(chain[0]):
                self.http.notes.about(files, f"the access rules of {target} apply to the files too")
            chain.append(scope)
            if is_answered:
                return
        self._add(here, refusal(NOT_FOUND), chain[0])

    def _answer_behind(self, chain: Sequence[Scope], scope: Scope, here: Condition) -> bool:
        """Do as `_answer`, for clients that have passed the access rules of `chain`."""
        first = len(self.answers)
        is_answered = self._answer(scope, here)
        answers, self.answers[first:] = self.answers[first:], []
        gates = self._restrict_access(here, *chain) if answers else ()
        for each in answers:
            if each.loss or "refuse" in each.options:
                self.answers.append(each)
            else:
                self._add_admitted(each.where, each.options, gates, scope)
        return is_answered

    def _fallback_of(self, scope: Scope) -> tuple[Directive, Scope] | None:
        """Return the location that gets requests for missing files, and the line that says so."""
        location = scope.blocks[0]
        for each in (*reversed(list(location.all("try_files"))), *location.all("error_page")):
            target = "".join(each.words[-1:])
            if each.name == "error_page" and "404" not in each.words:
                continue
            if target.startswith("=") and target != "=404":
                return None
            if (there := self.named.get(target)) is not None:
                return each, there
            if each.name == "try_files" and target.startswith("/"):
                there = self.locations.find(re.split(r"[?$]", target)[0])
                if there and there is not scope and any(there.blocks[0].all("proxy_pass")):
                    return each, there
            if target != "=404":
                break
        return None

    def _note_unserved(self, scope: Scope) -> None:
        """Add a note on a location that meshlb cannot serve, such as one with `fastcgi_pass`."""
        location = scope.blocks[0]
        for each in location.all(*nginx_files.RUN):
            instead = (
                "backends must speak HTTP: keep a web server in front of this application, and "
                "add it as the backend"
            )
            self.http.notes.about(each, instead)
            return
        errors = {each.words[-1] for each in self.scope.peek("error_page") if each.words}
        if (status := next(location.all(*_STATUS_PAGES), None)) is not None:
            self.http.notes.add(location.place, status.name, DASHBOARD)
        elif location is self.scope.blocks[0]:
            if location.last("root") and not self.answers:
                self.http.notes.add(location.place, "a server with files", self._advice_on_files)
        elif self.http.is_snippet and not any(map(scope.peek, ("root", "alias", "try_files"))):
            return  # ingress-nginx has no files of its own, so it responds with 404 too.
        elif "".join(location.words[-1:]) not in errors:
            self.http.notes.about(location, self._advice_on_files)

    def _note_internal(self, location: Directive) -> None:
        """Add a note on a location that applications use through X-Accel-Redirect."""
        path = "".join(location.words[-1:])
        errors = {each.words[-1] for each in self.scope.peek("error_page") if each.words}
        logins = {
            each.value
            for scope in (self.scope, *all_within(self.scope))
            for each in scope.blocks[0].all("auth_request", "mirror")
        }
        if path not in errors | logins and any(location.all("alias", "root", "proxy_pass")):
            self.http.notes.add(location.place, f"{location.text}, internal", _ACCEL)

    # Backends ---------------------------------------------------------------------------------

    def _read_proxy_pass(
        self, here: Condition, passed: Directive, chain: Sequence[Scope], moved: Directive | None
    ) -> None:
        """Add the routes for a `proxy_pass` or `grpc_pass`, one for each value of a variable in it.

        It is in the last location of `chain`. `moved` is the `try_files` that changed the path.
        """
        gates, scope = self._restrict_access(here, *chain), chain[-1]
        if not gates:
            return
        for each in scope.blocks[0].all("try_files"):
            instead = "the backend also gets the requests for which there is no file"
            if (last := "".join(each.words[-1:])).startswith("="):
                self._close(here, Loss(each, instead, is_doubt=True))
            elif not self._search_again(each, last, scope, here):
                self.http.notes.about(each, instead)
        if chain[1:] and (files := self._files_before(chain[0])):
            self._follow_files(chain[0], here, files)
            self.http.losses += filter(None, map(loss_of, chain[0].peek("disable_symlinks")))
        targets = self.variables.values_of(passed.value)
        strict = self.variables.values_of(passed.value, strictly=True)
        tested = tuple(case for where, _ in targets for case in where)
        self._distrust_headers(scope, tested, here)
        if certain(tested) != tested:
            targets = [(ALWAYS, passed.value)]
        elif strict != targets and is_per_client(tested):
            self._close(here, Loss(passed, _APPROXIMATE, is_doubt=True))
        elif strict != targets:
            self.http.notes.about(passed, _APPROXIMATE)
        for where, target in targets:
            if re.fullmatch(r"(?:\w+://)?(?:/.*|\$request_uri)?", target) and "$" in passed.value:
                self._add(all_of([here, where]), refusal(502), *chain)
            else:
                self._proxy_to(all_of([here, where]), passed, target, gates, chain, moved)

    def _proxy_to(
        self,
        here: Condition,
        passed: Directive,
        target: str,
        gates: Gates,
        chain: Sequence[Scope],
        moved: Directive | None,
    ) -> None:
        scope = chain[-1]
        module = passed.name.removesuffix("pass")
        if module == "grpc_" and "://" not in target:
            target = f"grpc://{target}"
        match = _BACKEND.fullmatch(_QUERY.sub("", target))
        pool = None
        if match is not None:
            has_tls = match[1] in ("https", "grpcs")
            tls = self.http.tls_for(scope, module, match[2]) if has_tls else None
            pool = self.http.pool_for(passed.place, match[2], tls, http2=module == "grpc_")
        if match is None or pool is None:
            instead = "write a route for each value of the variable: each has one pool; left out"
            if "$" not in target:
                instead = address_fault(target)
            self.http.notes.about(passed, instead)
            self._add(here, refusal(NOT_FOUND), *chain)
            return
        self.does |= {"admission", "pool", module, f"{module}tls" if has_tls else module}
        options, tells_host = self._options_for(pool, chain, gates, match[2], module)
        # nginx rewrites only redirects to the name by which it knows the application.
        is_kept = _keeps_redirects(scope)
        ways = [*self._path_changes(scope, passed, match[3])]
        if moved is not None and match[4] != "$request_uri":
            change = _rewrite_for(moved.words[-1])
            if change and ways == [(ALWAYS, {})] and "files" not in options:
                ways = [(ALWAYS, change)]
            else:
                self.http.notes.about(moved, "the backend gets the client's path instead")
        cookies = self._place_cookies(scope, {change.get("strip_prefix") for _, change in ways})
        for where, change in ways:
            for case in all_of([here, where]):
                own = {**options, **change}
                if "strip_prefix" in change:
                    own |= {"map_locations": False if is_kept else OWN_PLACES, **cookies}
                elif tells_host and not is_kept:
                    own["map_locations"] = OWN_PLACES
                if "rewrite" in change and "path_regex" not in change:
                    rest = _path_after(case, "".join(scope.blocks[0].words[-1:]))
                    own["rewrite"] = change["rewrite"].replace("{1}", rest or "{}")
                    if not fits("listener.*.routes.*.rewrite", own["rewrite"]):
                        self.http.notes.about(passed, _STAYS)
                        del own["rewrite"]
                self._add_admitted((case,), own, gates, *chain)

    def _options_for(
        self, pool: PoolDraft, chain: Sequence[Scope], gates: Gates, upstream: str, module: str
    ) -> tuple[Options, bool]:
        """Return the options of a route to `pool`, and whether `Host` is the upstream's name."""
        scope = chain[-1]
        options = {"pool": pool.name, **self._switches(scope)}
        if chain[1:]:
            options |= self._files_before(chain[0])
        tells_host = self._set_upstream_host(scope, options, upstream, module)
        self._read_timeouts(scope, pool, module)
        self._limit(options, *chain)
        if module == "proxy_":
            self._note_defaults(scope, pool)
            self._buffer(scope, options)
        logins = {option: gate[option] for _, gate in gates for option in gate}
        self._edit_headers(scope, options, upstream, module, logins)
        if any(scope.blocks[0].all("error_page")) and (pages := self._pages_for(scope)):
            options["error_pages"] = pages
        return options, tells_host

    def _path_changes(
        self, scope: Scope, passed: Directive, uri: str | None
    ) -> Iterator[tuple[Condition, Options]]:
        """Yield the options by which a backend gets other paths; the first match is in force.

        Without a `path_regex`, `{1}` stands for the path behind that of the location.
        """
        location = scope.blocks[0]
        text, own = "".join(location.words[-1:]), expression_in(location)
        for each in location.all("rewrite"):
            if redirects(each):
                continue
            new = "".join(each.words[1:2])
            if (
                own is None
                and not self._leaves(scope, each)
                and (stripped := stripping(each.value, new))
            ):
                yield from ((where, _strips(strip)) for where, strip in stripped)
                continue
            expression = path_expression(each.value)
            options = None if expression is None else expression.rewrite_to(new)
            if expression is None or options is None or self._leaves(scope, each):
                self.http.notes.about(each, _STAYS)
            else:
                yield expression.where, options
        if uri is not None and "$" in uri:  # It refers to groups in the pattern of the location.
            options, uri = None if own is None else own.rewrite_to(uri), None
            if options is not None:
                yield ALWAYS, options
                return
            self.http.notes.about(passed, _STAYS)
        if uri is None:
            yield ALWAYS, {}
        elif location.words[:1] == ("=",):
            if uri != text and not _keeps_redirects(scope):
                self.http.notes.about(passed, _OWN_REDIRECTS)
            yield ALWAYS, {"rewrite": uri} if uri != text else {}
        else:
            strip = strip_for(text, uri)
            # If `/a` becomes `http://app/a/`, a backend gets `/a/b` for `/ab`.
            is_joined = uri.endswith("/") and not text.endswith("/") and uri != "/"
            if strip is not None:
                yield one_of([Criterion("path", text)]) if is_joined else ALWAYS, _strips(strip)
            elif not _keeps_redirects(scope):
                self.http.notes.about(passed, _OWN_REDIRECTS)
            if strip is None or is_joined:
                yield one_of([Criterion("path", f"{text}*")]), {"rewrite": f"{uri}{{1}}"}

    def _leaves(self, scope: Scope, rewrite: Directive) -> bool:
        """Return whether nginx lets another location answer after a `rewrite`."""
        path = re.sub(r"\$\{?\d\}?", "x", "".join(rewrite.words[1:2]).partition("?")[0])
        stays = rewrite.words[2:] == ("break",) or (scope.own("break") and not rewrite.words[2:])
        return not stays and self.locations.find(path) is not scope

    def _place_cookies(self, scope: Scope, prefixes: Container[object]) -> Options:
        """Return the option that puts cookie paths below the stripped prefix, if nginx does so."""
        order = scope.last("proxy_cookie_path")
        if order is None or order.words == ("off",):
            return {}
        before, after = (*order.words, "", "")[:2]
        if before == "/" and after.rstrip("/") in prefixes:
            return {"map_cookies": True}
        self.http.notes.about(order, "set `map_cookies` of the route instead")
        return {}

    def _note_defaults(self, scope: Scope, pool: PoolDraft) -> None:
        """Record the defaults of nginx that are in force for a location, and differ in meshlb."""
        for default, instead in defaults.OF_NGINX.items():
            name = default.partition(" ")[0]
            if name == "proxy_hide_header":
                is_set = any(each.value == "Server" for each in scope.group("proxy_pass_header"))
            else:
                is_set = bool(scope.peek(name))
            if not is_set and (name != "proxy_next_upstream" or pool.backends[1:]):
                self.http.defaults[default] = instead

    def _buffer(self, scope: Scope, options: Options) -> None:
        """Buffer what nginx buffers. A snippet gets only the options that it sets itself."""
        for name, option in _BUFFERING.items():
            order = scope.last(name)
            if order is not None or not self.http.is_snippet:
                options[option] = order is None or order.value != "off"
        if scope.value("proxy_max_temp_file_size") == "0":
            options["buffer_responses"] = False
        if options.get("buffer_requests") and scope.value("client_max_body_size") == "0":
            options["max_body"] = _ANY_SIZE_BYTES

    def _limit(self, options: Options, *chain: Scope) -> None:
        """Limit how many requests of each client are passed on, and how large they may be."""
        sizes = [bytes_of(each.value("client_max_body_size")) for each in chain]
        if any(sizes):
            options["max_body"] = min(filter(None, sizes))
        # nginx applies only the limits of the first location that has any.
        scope = next((each for each in chain if each.peek("limit_req")), chain[0])
        for each in chain:
            each.group("limit_req")
            each.last("limit_req_dry_run")
        for order in () if scope.value("limit_req_dry_run") == "on" else scope.group("limit_req"):
            limit = by_zone(order, self.http.zones)
            if instead := ONE_LIMIT if limit is None else add_limit(options, limit):
                self.http.notes.about(order, instead)
            elif not scope.peek("limit_req_status"):
                self.http.defaults["limit_req_status 503"] = "clients over a `limit_req` get 429"

    def _read_timeouts(self, scope: Scope, pool: PoolDraft, module: str) -> None:
        self.timeouts.read(scope, pool.name, module)
        fields = {each.value.lower() for each in scope.group(f"{module}set_header")}
        for name in ("read_timeout", "send_timeout"):
            if (seconds := seconds_of(scope.value(f"{module}{name}"))) is not None:
                self.listener.wait_for_client(seconds, only_tunnels="upgrade" in fields)

    def _edit_headers(
        self, scope: Scope, options: Options, upstream: str, module: str, logins: Options
    ) -> None:
        known = {
            **self.variables.constants(),
            "proxy_host": upstream,
            **({"remote_user": "{user}"} if "users_file" in logins else {}),
        }
        if any(each.value == "off" for each in scope.peek(f"{module}pass_request_headers")):
            for name in ("Authorization", "Cookie"):
                header_fields.edit(options, "remove_request", name)
        copied = logins.get("auth", {}).get("fields", ())
        by_login = [each for each, name in granted(scope) if name in copied]
        is_believed = self.listener.options.keys() & {"trusted_proxies", "proxy_protocol"}
        nginx_files.edit_lifetime(options, scope)
        others = "proxy_" if module == "grpc_" else "grpc_"
        for name in header_fields.BY_NGINX:
            for each in () if name.startswith(others) else _fields(scope, name):
                if each in by_login or ("auth" in logins and passes_cookie(scope, each)):
                    continue
                instead = header_fields.edit_by_nginx(options, each, known)
                if instead and not (is_believed and instead == header_fields.TRUST):
                    self.http.notes.about(each, instead, exposes=instead == header_fields.FORGED)
                elif is_believed and "$realip_remote_addr" in each.text:
                    self.http.notes.about(each, _NOT_THE_PROXY)

    def _set_upstream_host(
        self, scope: Scope, options: Options, upstream: str, module: str
    ) -> bool:
        """Set `Host` to the upstream's name unless a directive sets it; return whether it did."""
        orders = [each.value.lower() for each in scope.group(f"{module}set_header")]
        is_site = upstream not in self.http.upstreams and re.search(r"\.[A-Za-z]", upstream)
        if "host" in orders or (module == "grpc_" and not is_site):
            return False
        host = "localhost" if upstream.startswith("unix:") else upstream
        return header_fields.edit(options, "set_request", "Host", host)


def _behind(gate: Options, options: Options, gates: Gates) -> Options:
    """Return a route with the login in `gate`. A client that skips it must not name a user."""
    options = copy.deepcopy(options) | gate
    headers = options.get("headers", {}).get("set_request", {})
    names = [name for name in headers if "{user}" in headers[name] and "users_file" not in gate]
    for _, other in () if "auth" in gate else gates:
        names += [each.partition("=")[0] for each in other.get("auth", {}).get("fields", ())]
    for name in names:
        headers.pop(name, None)
        header_fields.edit(options, "remove_request", name)
    return options


def _passes_on(line: Directive, path: Criterion) -> bool:
    """Return whether a `try_files` or `rewrite` may pass the requests for `path` on."""
    if line.name == "try_files":
        return True
    stays = redirects(line) or line.words[2:] == ("break",)
    return not stays and bool(all_of([one_of([path]), paths_matching(line.value)]))


def _keeps_redirects(scope: Scope) -> bool:
    return any(each.value == "off" for each in scope.peek("proxy_redirect"))


def _edits(scope: Scope) -> list[str]:
    names = ("add_header", "expires", "limit_req", "proxy_pass", "return")
    return [each.text for name in names for each in scope.peek(name)]


def _folders_led_to(location: Scope, index: str) -> Condition:
    """Return the folders whose file `index` may be in `location`, although they are not."""
    block = location.blocks[0]
    text = "".join(block.words[-1:])
    if (expression := expression_in(block)) is None:
        folder, _, begun = text.rpartition("/")
        is_index = begun == index or (begun and index.startswith(begun) and block.value != "=")
        return one_of([Criterion("path", f"{escaped(folder)}/", is_exact=True)] if is_index else ())
    compiled = path_expression_of(expression.text)
    folder = compiled.beginning.decode(errors="replace").rpartition("/")[0]
    samples = [f"{folder}/", f"{folder}/a/", *(f"/{w}/" for w in re.findall(r"\w[\w/-]*\w", text))]
    is_index = any(
        compiled.matches((each + index).encode()) > compiled.matches(each.encode())
        for each in samples
    )
    below = one_of([Criterion("path_regex", f"(?i)^{re.escape(folder)}(?:/.*)?/$")])
    return (
        below
        if is_index or re.search(rf"\b{re.escape(index.rpartition('.')[2])}\b", text)
        else NEVER
    )


def _rewrite_for(target: str) -> Options | None:
    """Return the options by which a backend gets the last path of a `try_files`."""
    path = re.sub(r"(?:\$is_args|[?&])\$(?:args|query_string)\Z", "", target)
    expression = path_expression("^(/.*)")
    assert expression is not None
    return expression.rewrite_to(re.sub(r"\$uri\b", "$1", path) + "?" * (path == target))


def _answers(directive: Directive) -> bool:
    """Return whether a `return` or `rewrite` answers clients, rather than change the path."""
    return directive.name == "return" or redirects(directive)


def _succeeds(block: Directive) -> bool:
    return any(each.value.startswith("2") for each in block.all("return"))


def _strips(prefix: str) -> Options:
    return {"strip_prefix": prefix} if prefix else {}


def _path_of(case: Case) -> str:
    found = (str(each.value) for each in case if each.option == "path" and each.holds)
    return next(found, "/*")


def _path_after(case: Case, begins: str) -> str | None:
    """Return a case's path after the prefix `begins`; None if it lacks that prefix.

    Stars become placeholders: `/app/*.php` after `/app/` is `{1}.php`.
    """
    path = _path_of(case)
    numbers = count(1)
    rest = re.sub(r"\*", lambda _: f"{{{next(numbers)}}}", path[len(begins) :])
    return rest if path.startswith(begins) else None


def _fields(scope: Scope, name: str) -> Sequence[Directive]:
    """Return the `name` directives in force; `add_header_inherit merge` adds all outer blocks'."""
    inherits = scope.value("add_header_inherit") if name == "add_header" else ""
    scope.group(name)
    if inherits == "merge" or name.startswith("more_"):
        return [each for block in reversed(scope.blocks) for each in block.all(name)]
    return tuple(scope.blocks[0].all(name)) if inherits == "off" else scope.group(name)
