"""Converts what a server of nginx does with requests into rules; the first to match is in force.

`locations` determines which location answers, and `redirects` converts what needs no
backend.
"""

import re
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import field
from itertools import count, takewhile
from typing import Final

from meshlb.config.schema.route import OWN_PLACES
from meshlb.foreign_config import defaults
from meshlb.foreign_config.addresses import address_fault
from meshlb.foreign_config.draft import (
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
    allowed,
    closing_status,
    counts_alike,
    free_methods,
    is_either,
    refused,
    refused_methods,
    refuses,
    rules_of,
)
from meshlb.foreign_config.nginx.conditions import known_at
from meshlb.foreign_config.nginx.locations import (
    LocationRule,
    Locations,
    all_within,
    expression_in,
    locations_of,
    named,
)
from meshlb.foreign_config.nginx.logins import (
    LOGIN_OPTIONS,
    LOGINS,
    granted,
    login_for,
    passes_cookie,
)
from meshlb.foreign_config.nginx.logs import trace_of
from meshlb.foreign_config.nginx.pools import HttpBlock, seconds_of
from meshlb.foreign_config.nginx.redirects import answers_of, is_error, is_for_tls, redirects
from meshlb.foreign_config.nginx.shared_limits import PoolTimeouts
from meshlb.foreign_config.nginx.syntax import Directive, Scope
from meshlb.foreign_config.notes import DASHBOARD
from meshlb.foreign_config.routing import header_fields
from meshlb.foreign_config.routing.criteria import (
    ALWAYS,
    NEVER,
    Case,
    Condition,
    Criterion,
    all_of,
    one_of,
)
from meshlb.foreign_config.routing.expressions import path_expression
from meshlb.foreign_config.routing.limits import ONE_LIMIT, add_limit, by_zone, bytes_of
from meshlb.foreign_config.routing.path_prefixes import strip_for, stripping
from meshlb.foreign_config.source import SourceLine
from meshlb.records import dataclass

HANDED_ON_MAX: Final = 10
"""The most internal redirects in a row, as in nginx. A longer chain is noted and left out."""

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
_ALL_LOG_IN: Final = (
    "everybody has to log in now: write a route with `from` for clients that did not have to"
)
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
_STEERS: Final = ("proxy_pass", "return", "rewrite", "set")
_QUERY: Final = re.compile(r"(?:\$is_args|\?)\$(?:args|query_string)\Z")
"""Matches the query at the end of an address, which backends get anyway."""

_BACKEND: Final = re.compile(
    r"(https?|grpcs?)://(unix:/[^:$]+|[^/$]+):?(/(?:[^$]|\$\d)*|\$\d)?(\$(?:request_)?uri)?"
)
"""Matches the scheme, the host, and the new path, or a variable for the unchanged one."""

_IS_FOR_FILES: Final = re.compile(r"\(\s*!?-[defx]\b")


Restrictions = dict[str, Directive]

_BY_SCOPE: Final = (*LOGINS, "deny")
"""Directives that blocks inherit."""


@dataclass(frozen=True, slots=True, eq=False)
class RouteDraft:
    """One route of a server: `options` apply if `where` matches and no earlier route does.

    Attributes:
        place: the line from which it comes, with the `comment` above it.
        blocks: the blocks through which its requests pass.
    """

    where: Condition
    options: Options
    place: SourceLine
    comment: str
    blocks: Sequence[Directive]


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

    def __post_init__(self) -> None:
        self.named = named(self.scope)
        self.locations = locations_of(self.scope)
        self.pages = self._pages_for(self.scope)

    @property
    def known(self) -> Mapping[str, str]:
        """Variables that have the same value for all requests of the listener."""
        return known_at(self.listener.bind.port, has_tls="tls" in self.listener.options)

    def read(self) -> Sequence[RouteDraft]:
        """Return the answers, of which the first match is in force, and note what is left out."""
        if self._answer(self.scope, ALWAYS):
            return self.answers
        rules = [*self.locations.rules(), LocationRule(ALWAYS, self.scope)]
        for rule in rules[:-1]:
            if not rule.where:
                continue  # No request reaches it.
            if rule.folder:
                to = {"redirect": f"{rule.folder}/{{query}}", "redirect_status": 301}
                self._add(rule.where, to, rule.scope)
            elif not self._answer(rule.scope, rule.where):
                self._read_place(rule)
        for scope in self.locations.unsupported:
            self._note_unsupported(scope)
        for scope in all_within(self.scope):
            if scope.blocks[0].last("internal"):
                self._note_internal(scope.blocks[0])
        if "/" not in self.locations.prefixes:
            self._read_place(rules[-1])
        return self.answers

    # Without a backend ------------------------------------------------------------------------

    def _answer(self, scope: Scope, here: Condition) -> bool:
        """Add the answers that need no backend; return whether they cover all requests."""
        names = [word for each in scope.group("server_name") for word in each.words]
        for each in scope.blocks[0].all("if", "return", "rewrite"):
            does: Directive | None = each
            where, own = here, scope
            if each.name == "if":
                found = self.http.variables.condition_of(each, self.known)
                does = next(each.all("return", "rewrite"), None)
                if found == NEVER:
                    continue
                if found is None or does is None or not _answers(does):
                    self._note_condition(each, scope)
                    continue
                where, own = all_of([here, found]), scope.within(each)
            assert does is not None
            if not _answers(does):
                if scope is self.scope:
                    self.http.notes.about(does, _STAYS)
                continue
            kind = nginx_files.media_type_of(scope)
            # An expression in an `if` would replace the groups of the location.
            groups = expression_in(scope.blocks[0]) if does is each else None
            answers = answers_of(does, self.known["scheme"], names, kind=kind, groups=groups)
            if not answers:
                is_open = is_for_tls(does) and self.http.lets_in(scope.blocks[0])
                self.http.notes.about(does, _NO_ANSWER, exposes=is_open)
                if does.name == "return":
                    answers = [(ALWAYS, refusal(NOT_FOUND))]
            for there, options in answers:
                if "answer" in options:
                    self._edit_fields(options, own)
                for case in all_of([where, there]):
                    self._add((case,), options, own)
            if where == here and answers and answers[0][0] == ALWAYS:
                return True
        return False

    def _note_condition(self, condition: Directive, scope: Scope) -> None:
        """Add a note on an `if` that tests more than routes can."""
        text = " ".join(condition.words)
        inside = condition.block or ()
        steers = any(each.name in _STEERS for each in inside)
        refuses = any(map(is_error, inside)) and not _IS_FOR_FILES.match(text)
        kept_clients_out = refuses or (steers and self.http.variables.tells_who(text))
        is_open = kept_clients_out and self.http.lets_in(scope.blocks[0])
        self.http.notes.about(condition, REFUSED if kept_clients_out else _UNKNOWN, exposes=is_open)

    def _pages_for(self, scope: Scope) -> Options:
        return {} if self.http.is_snippet else nginx_files.pages_for(scope)

    def _files_before(self, scope: Scope) -> Options:
        return {} if self.http.is_snippet else nginx_files.files_before(scope)

    @property
    def _advice_on_files(self) -> str:
        return _OF_THE_CONTROLLER if self.http.is_snippet else _STATIC

    def _serve(self, scope: Scope, here: Condition) -> bool:
        """Add the route to the files of a location; return whether it has files."""
        if self.http.is_snippet or self.locations.unsupported:
            return False
        options = nginx_files.files_for(scope)
        if options is None:
            return False
        login = self._restrict_access(here, scope)
        if login is not None:
            self._edit_fields(options, scope)
            self._add_admitted(here, {**options, **login}, scope)
        return True

    def _edit_fields(self, options: Options, scope: Scope) -> None:
        """Set the header fields of responses that come from no backend."""
        nginx_files.edit_lifetime(options, scope)
        for each in _fields(scope, "add_header"):
            if instead := header_fields.edit_by_nginx(options, each):
                self.http.notes.about(each, instead)

    # Access ----------------------------------------------------------------------------------

    def _restrict_access(self, here: Condition, *scopes: Scope) -> Options | None:
        """Add the refusals in `scopes`, and return their login; None if nobody gets in."""
        asked = (*scopes, *_limits_with_login(scopes))
        login = login_for(asked, self.http, find=self.locations.find, named=self.named)
        for path in (each.value("auth_request") for each in asked if "auth" in login):
            if path.startswith("/") and (location := self.locations.find(path)):
                self.timeouts.read_login(location, login["auth"])
        for scope in scopes:
            if self._refuse(here, scope, has_login=bool(login)):
                return None
        if "refuse" in login:
            self._add(here, login, *scopes)
            return None
        return login

    def _refuse(self, here: Condition, scope: Scope, *, has_login: bool) -> bool:
        """Refuse clients by method and address; return whether that is everybody."""
        rules = rules_of(scope)
        conditions: list[tuple[Condition | None, Sequence[Directive]]] = [
            (refused_methods(each), [each])
            for each in scope.blocks[0].all("limit_except")
            if not any(each.all(*LOGINS))
        ]
        if not (has_login and is_either(scope)):
            conditions.append((refused(rules), rules))
        knows_address = counts_alike(scope, self.listener.options)
        for found, lines in conditions:
            by_address = any(each.option == "from" for case in found or () for each in case)
            if found is not None and (knows_address or not by_address):
                self._add(all_of([here, found]), refusal(403), scope)
                if found == ALWAYS:
                    return True
                continue
            for each in lines:
                if each.name != "allow":
                    self.http.note_refusal(scope.blocks[0], each, REFUSED)
        return False

    def _add_admitted(self, here: Condition, options: Options, *scopes: Scope) -> None:
        """Add the route for admitted clients, after routes for those exempt from its login."""
        others = {key: options[key] for key in options if key not in LOGIN_OPTIONS}
        asking = _limits_with_login(scopes)
        for each in asking:
            self._add(all_of([here, free_methods(each.blocks[0])]), others, *scopes)
        if is_either(scopes[0]) and not options.keys().isdisjoint(LOGIN_OPTIONS):
            found = allowed(rules_of(scopes[0]))
            if found is None or not counts_alike(scopes[0], self.listener.options):
                satisfy = scopes[0].last("satisfy") or scopes[0].blocks[0]
                self.http.notes.about(satisfy, _ALL_LOG_IN)
            else:
                self._add(all_of([here, found]), others, *scopes)
        self._add(here, options, *scopes, *asking)

    def _add(self, where: Condition, options: Options, *scopes: Scope) -> None:
        """Add an answer that comes from the innermost block of the first of `scopes`."""
        if "redirect" not in options and self.pages:
            options = {"error_pages": self.pages, **options}
        blocks = [block for scope in scopes for block in scope.blocks]
        own = takewhile(lambda block: block.name != "server", blocks[1:])
        comment = next((each.comment for each in (blocks[0], *own) if each.comment), "")
        self.answers.append(RouteDraft(where, options, blocks[0].place, comment, blocks))

    # Locations --------------------------------------------------------------------------------

    def _read_place(self, rule: LocationRule) -> None:
        """Convert what a location does with requests that it has not answered directly."""
        scope, here = rule.scope, rule.where
        status = NOT_FOUND if scope.blocks[0].last("internal") else closing_status(scope)
        if status is not None:
            self._add(here, refusal(status), scope)
            return
        if self._fallback_of(scope) is None and self._serve(scope, here):
            return
        for _ in range(HANDED_ON_MAX):
            passed = scope.blocks[0].last("proxy_pass") or scope.blocks[0].last("grpc_pass")
            if passed is not None:
                self._read_proxy_pass(here, passed, rule.scope, scope)
                return
            found = self._fallback_of(scope)
            if found is None:
                self._note_unserved(scope)
                break
            files, scope = found
            if not self._files_before(rule.scope):
                self.http.notes.about(
                    files, f"{self._advice_on_files}. For now, all requests go to {files.words[-1]}"
                )
            if self._answer(scope, here):
                return
        self._add(here, refusal(NOT_FOUND), rule.scope)

    def _fallback_of(self, scope: Scope) -> tuple[Directive, Scope] | None:
        """Return the location that gets requests for missing files, and the line that says so."""
        location = scope.blocks[0]
        for each in (*reversed(list(location.all("try_files"))), *location.all("error_page")):
            target = "".join(each.words[-1:])
            if each.name == "error_page" and "404" not in each.words:
                continue
            if (there := self.named.get(target)) is not None:
                return each, there
            if each.name == "try_files" and target.startswith("/"):
                there = self.locations.find(re.split(r"[?$]", target)[0])
                if there and there is not scope and any(there.blocks[0].all("proxy_pass")):
                    return each, there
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
        errors = {each.words[-1] for each in self.scope.group("error_page") if each.words}
        if (status := next(location.all(*_STATUS_PAGES), None)) is not None:
            self.http.notes.add(location.place, status.name, DASHBOARD)
        elif location is self.scope.blocks[0]:
            if location.last("root") and not self.answers:
                self.http.notes.add(location.place, "a server with files", self._advice_on_files)
        elif self.http.is_snippet and not any(map(scope.last, ("root", "alias", "try_files"))):
            return  # ingress-nginx has no files of its own, so it responds with 404 too.
        elif "".join(location.words[-1:]) not in errors:
            self.http.notes.about(location, self._advice_on_files)

    def _note_unsupported(self, scope: Scope) -> None:
        """Add a note on a regular expression that RE2 cannot express."""
        if not self._note_lost_restrictions(
            _restrictions(scope), _restrictions(self.scope), PATTERN_REFUSED, self.scope
        ):
            self.http.notes.about(scope.blocks[0], _ONLY_PATTERNS)

    def _note_lost_restrictions(
        self, old: Restrictions, new: Restrictions, instead: str, opened: Scope
    ) -> bool:
        """Add notes on restrictions in `old` that are not in `new`; return whether there are any.

        A note is a warning if `opened` lets anybody in.
        """
        lost = [old[text] for text in old if text not in new]
        for each in lost:
            self.http.note_refusal(opened.blocks[0], each, instead)
        return bool(lost)

    def _note_internal(self, location: Directive) -> None:
        """Add a note on a location that applications use through X-Accel-Redirect."""
        path = "".join(location.words[-1:])
        errors = {each.words[-1] for each in self.scope.group("error_page") if each.words}
        logins = {
            each.value
            for scope in (self.scope, *all_within(self.scope))
            for each in scope.blocks[0].all("auth_request", "mirror")
        }
        if path not in errors | logins and any(location.all("alias", "root", "proxy_pass")):
            self.http.notes.add(location.place, f"{location.text}, internal", _ACCEL)

    # Backends ---------------------------------------------------------------------------------

    def _read_proxy_pass(
        self, here: Condition, passed: Directive, around: Scope, scope: Scope
    ) -> None:
        """Add the routes for a `proxy_pass` or `grpc_pass`, one for each value of a variable in it.

        `around` is the location that passed the request on to the one in `scope`.
        """
        login = self._restrict_access(here, around, *([scope] if scope is not around else []))
        if login is None:
            return
        target = passed.value
        made = _set_in(scope)
        target = re.sub(r"\$\{?(\w+)\}?", lambda name: made.get(name[1], name[0]), target)
        for name in re.findall(r"\$(\w+)", target)[:1]:
            for where, value in self.http.variables.values_of(name, self.known) or ():
                there = target.replace(f"${name}", value)
                if value:
                    self._proxy_to(all_of([here, where]), passed, there, login, around, scope)
                else:
                    self._add(all_of([here, where]), refusal(502), around, scope)
                if where == ALWAYS:
                    return
        self._proxy_to(here, passed, target, login, around, scope)

    def _proxy_to(
        self,
        here: Condition,
        passed: Directive,
        target: str,
        login: Options,
        around: Scope,
        scope: Scope,
    ) -> None:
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
            self._add(here, refusal(NOT_FOUND), around, scope)
            return
        options: Options = {"pool": pool.name, **login}
        if around is not scope:
            options |= self._files_before(around)
        tells_host = self._set_upstream_host(scope, options, match[2], module)
        self._read_timeouts(scope, pool, module)
        self._limit(scope, options)
        options |= trace_of(scope, self.listener)
        if module == "proxy_":
            self._note_defaults(scope, pool)
            self._buffer(scope, options)
        self._edit_headers(scope, options, match[2], module)
        if any(scope.blocks[0].all("error_page")) and (pages := self._pages_for(scope)):
            options["error_pages"] = pages
        # nginx rewrites only redirects to the name by which it knows the application.
        is_kept = scope.value("proxy_redirect") == "off"
        ways = [*self._path_changes(scope, passed, match[3])]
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
                self._add_admitted((case,), own, around, scope)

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
            if own is None and (stripped := stripping(each.value, new)):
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
            yield ALWAYS, {"rewrite": uri} if uri != text else {}
        else:
            strip = strip_for(text, uri)
            # If `/a` becomes `http://app/a/`, a backend gets `/a/b` for `/ab`.
            is_joined = uri.endswith("/") and not text.endswith("/") and uri != "/"
            if strip is not None:
                yield one_of([Criterion("path", text)]) if is_joined else ALWAYS, _strips(strip)
            if strip is None or is_joined:
                yield one_of([Criterion("path", f"{text}*")]), {"rewrite": f"{uri}{{1}}"}

    def _leaves(self, scope: Scope, rewrite: Directive) -> bool:
        """Return whether nginx lets another location answer after a `rewrite`."""
        path = re.sub(r"\$\{?\d\}?", "x", "".join(rewrite.words[1:2]).partition("?")[0])
        return rewrite.words[2:] != ("break",) and self.locations.find(path) is not scope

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
                is_set = scope.last(name) is not None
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

    def _limit(self, scope: Scope, options: Options) -> None:
        """Limit how many requests of each client are passed on, and how large they may be."""
        if size_bytes := bytes_of(scope.value("client_max_body_size")):
            options["max_body"] = size_bytes
        for order in () if scope.value("limit_req_dry_run") == "on" else scope.group("limit_req"):
            limit = by_zone(order, self.http.zones)
            if instead := ONE_LIMIT if limit is None else add_limit(options, limit):
                self.http.notes.about(order, instead)

    def _read_timeouts(self, scope: Scope, pool: PoolDraft, module: str) -> None:
        self.timeouts.read(scope, pool.name, module)
        fields = {each.value.lower() for each in scope.group(f"{module}set_header")}
        for name in ("read_timeout", "send_timeout"):
            if (seconds := seconds_of(scope.value(f"{module}{name}"))) is not None:
                self.listener.wait_for_client(seconds, only_tunnels="upgrade" in fields)

    def _edit_headers(self, scope: Scope, options: Options, upstream: str, module: str) -> None:
        known = {
            **{name: value for name, value in _set_in(scope).items() if "$" not in value},
            **self.known,
            "proxy_host": upstream,
            **({"remote_user": "{user}"} if "users_file" in options else {}),
        }
        if scope.value(f"{module}pass_request_headers") == "off":
            for name in ("Authorization", "Cookie"):
                header_fields.edit(options, "remove_request", name)
        by_login = [each for each, _ in granted(scope)] if "auth" in options else []
        is_believed = self.listener.options.keys() & {"trusted_proxies", "proxy_protocol"}
        nginx_files.edit_lifetime(options, scope)
        others = "proxy_" if module == "grpc_" else "grpc_"
        for name in header_fields.BY_NGINX:
            for each in () if name.startswith(others) else _fields(scope, name):
                if each in by_login or ("auth" in options and passes_cookie(scope, each)):
                    continue
                instead = header_fields.edit_by_nginx(options, each, known)
                if instead and not (is_believed and instead == header_fields.TRUST):
                    is_open = instead == header_fields.FORGED and self.http.lets_in(scope.blocks[0])
                    self.http.notes.about(each, instead, exposes=is_open)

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


def _limits_with_login(scopes: Sequence[Scope]) -> Sequence[Scope]:
    """Return each `limit_except` in `scopes` that asks for a login."""
    limits = ((scope, limit) for scope in scopes for limit in scope.blocks[0].all("limit_except"))
    return [scope.within(limit) for scope, limit in limits if any(limit.all(*LOGINS))]


def _answers(directive: Directive) -> bool:
    """Return whether a `return` or `rewrite` answers clients, rather than change the path."""
    return directive.name == "return" or redirects(directive)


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


def _restrictions(scope: Scope) -> Restrictions:
    """Return the directives that restrict access to a location, by their text."""
    location, rules = scope.blocks[0], rules_of(scope)
    found = {
        f"{each.text} {scope.value('auth_basic_user_file')}": each
        for name in LOGINS
        if (each := scope.last(name)) and each.words != ("off",)
    }
    own = (each for each in location.block or () if refuses(each) and each.name != "location")
    named = [each for each in (*own, *location.all("internal")) if each.name not in _BY_SCOPE]
    denies = [each for each in rules if each.name == "deny"]
    if denies and refused(rules) != NEVER:
        found["; ".join(each.text for each in rules)] = denies[-1]
    return found | {each.text: each for each in named}


def _fields(scope: Scope, name: str) -> Sequence[Directive]:
    """Return the `name` directives in force; `add_header_inherit merge` adds all outer blocks'."""
    inherits = scope.value("add_header_inherit") if name == "add_header" else ""
    if inherits == "merge":
        return [each for block in reversed(scope.blocks) for each in block.all(name)]
    return tuple(scope.blocks[0].all(name)) if inherits == "off" else scope.group(name)


def _set_in(scope: Scope) -> dict[str, str]:
    """Return the variables to which `set` gives a single value, by name."""
    return {
        each.words[0].strip("${}"): each.words[1]
        for block in reversed(scope.blocks)
        for each in block.all("set")
        if len(each.words) == 2
    }
