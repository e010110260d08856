"""Converts the logins of nginx: `auth_basic` with a file, and `auth_request` with a service.

They become a route's `users_file` and `auth`. If a login cannot be converted, `HttpBlock.lose` has
its location *closed*: all clients are refused there (see `closing`).

`ServerAccess.gates` is the entry point. It combines logins with `allow`, `deny`, `satisfy` and
`limit_except` into *gates*: pairs of a condition and route options. `deny 10.0.0.1;` next to
`auth_basic` gives `[(from 10.0.0.1, refuse with 403), (ALWAYS, users_file)]`.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from meshlb.config.loader import read_users
from meshlb.core.expressions import ExpressionError, expression_of
from meshlb.foreign_config.draft import REFUSED, Options, fits, refusal
from meshlb.foreign_config.nginx.access import (
    OTHER_ADDRESS,
    allowed,
    counts_alike,
    free_methods,
    is_either,
    refused,
    refuses,
)
from meshlb.foreign_config.nginx.conditions import IfCondition, Variables
from meshlb.foreign_config.nginx.directives import loss_of
from meshlb.foreign_config.nginx.pools import HttpBlock
from meshlb.foreign_config.nginx.syntax import Directive, Scope
from meshlb.foreign_config.notes import CLOSED, Notes
from meshlb.foreign_config.routing.criteria import ALWAYS, NEVER, Condition, all_of, negated
from meshlb.foreign_config.routing.header_fields import edit_by_nginx, merge
from meshlb.records import dataclass

LOGINS: Final = ("auth_basic", "auth_request")
"""The directives that this module converts, or notes if it cannot."""

Gates = Sequence[tuple[Condition, Options]]
"""Conditions, each with a refusal, a login, or `{}` for free access; the first match applies."""

_ALL_LOG_IN: Final = (
    "everybody has to log in now: write a route with `from` for clients that did not have to"
)
_SUBREQUEST_DIFFERS: Final = (
    "the login service would get another request, and may let others in: set this in the service, "
    "in the query of `auth.path`, or in the listener's `set_request`, which all backends get too"
)
_SUBREQUEST_DIRECTIVES: Final = ("proxy_method", "proxy_pass_request_headers", "proxy_set_body")
_SHAREABLE: Final = ("$host", "$http_host", "$remote_addr")
"""Values that backends may get as well. A login service gets only the headers of its listener."""

_is_sent_by_default = re.compile(
    r"(?:connection|content-(?:length|type)|expect|transfer-encoding|upgrade) .*|host \$proxy_host"
    r"|(?:x-forwarded-)?host \{host\}(?::\$server_port)?|x-forwarded-proto \{scheme\}"
    r"|x-(?:forwarded|original)-(?:method \{method\}|uri \{target\})"
    r"|x-original-url \{scheme\}://\{host\}\{target\}"
    r"|x-(?:forwarded-for|real-ip) \$(?:remote_addr|proxy_add_x_forwarded_for)"
).fullmatch
_decides_nothing = re.compile(
    r"accept-encoding|early-data|proxy|x-(?:auth-request-redirect|nginx-proxy|request-id|scheme)"
    r"|x-forwarded-(?:port|proto|protocol|scheme|server|ssl)"
).fullmatch
"""Matches the headers by which a login service only builds its links, or writes its log."""

_NO_FILE: Final = (
    "expected `auth_basic_user_file` with a fixed name, without which nginx asks nobody for a "
    "password: set `users_file` of the route"
)
_NO_SERVICE: Final = "expected a location with one `proxy_pass`: set `auth` of the route instead"
_REWRITTEN: Final = (
    "the `rewrite` or `return` in its location is left out: check `auth.path`, and that the "
    "service itself refuses those clients"
)
_ONE_LOGIN: Final = "a route can ask for only one login: have the application ask for the other one"
_SIGN_IN: Final = (
    "clients without a login get the 401 of the service: set `sign_in` in `auth` to redirect them"
)

_TARGET: Final = re.compile(r"(https?)://([^/$]+)(/[^$]*)?")
_IN_BRACES: Final = re.compile(r"\$\{(\w+)\}(?!\w)")
_SCHEME: Final = r"\$(?:pass_access_)?scheme\b"
_HOST: Final = r"\$(?:(?:best_http_|http_)?host|server_name)\b"
_REQUEST_URI: Final = r"\$(?:request_uri|uri\$is_args\$args)\b"
_OWN_ORIGIN: Final = re.compile(r"^\{scheme\}://\{host\}(?=/)")

_PLACEHOLDERS: Final = {
    rf"(?<==){_SCHEME}://{_HOST}(?:{_REQUEST_URI}|\$escaped_request_uri\b)": "{url}",
    rf"(?<==){_REQUEST_URI}|\$escaped_request_uri\b": "{path}",
    _REQUEST_URI: "{target}",
    _SCHEME: "{scheme}",
    _HOST: "{host}",
    r"\$request_method\b": "{method}",
}
"""Maps nginx variables in a login URL to placeholders, in the order of replacement.

After `=`, the URL-encoded placeholders are used, so that the client's query stays in that value.
"""


@dataclass(frozen=True, slots=True)
class ServerAccess:
    """Converts nginx's access phase for the locations of one server at one `listener`.

    `find` returns the location for a path, and `named` has the locations with a name.
    """

    http: HttpBlock
    listener: Options
    find: Callable[[str], Scope | None]
    named: Mapping[str, Scope]
    variables: Variables

    def gates(self, scopes: Sequence[Scope]) -> Gates:
        """Return what clients have to pass in all of `scopes`, one after the other."""
        found: Gates = [(ALWAYS, {})]
        for scope in scopes:
            own = self._by_method(scope)
            both = []
            for where, first in found if own != found else ():
                for inner_where, second in [(ALWAYS, first)] if "refuse" in first else own:
                    if first and second and first != second and "refuse" not in second:
                        self.http.lose(scope.blocks[0], _ONE_LOGIN)
                    both.append((all_of([where, inner_where]), second or first))
            found = both or found
        return [each for each in found if each[0]]

    def _by_method(self, scope: Scope) -> Gates:
        """Return the gates of one scope, with those of its `limit_except` blocks in front."""
        found = self._by_address(scope)
        for limit in scope.own("limit_except"):
            known = len(self.http.losses)
            inner = self._by_address(scope.within(limit))
            others = negated(free_methods(limit))
            for each in limit.all(*limit.names - {"allow", "deny", *LOGINS}):
                if loss := loss_of(each):
                    self.http.losses.append(loss)
                elif each.name != "auth_basic_user_file":
                    self.http.lose(each, REFUSED)
            # The rules lost within this block concern only the methods that it restricts.
            self.http.losses[known:] = [e._replace(where=others) for e in self.http.losses[known:]]
            inner = inner[:-1] if inner[-1:] == found else inner
            found = [*((all_of([others, where]), each) for where, each in inner), *found]
        return found

    def _by_address(self, scope: Scope) -> Gates:
        """Return the gates for `allow`, `deny` and the login of one scope."""
        rules = scope.group("allow", "deny")
        login = self._login(scope)
        skips_login = is_either(scope) and bool(login)
        # With `satisfy any`, allowed addresses skip the login, and all others may still log in.
        found = allowed(rules) if skips_login else refused(rules)
        if found == ALWAYS:
            return [(ALWAYS, {} if skips_login else refusal(403))]
        if found and counts_alike(scope, self.listener):
            return [(found, {} if skips_login else refusal(403)), (ALWAYS, login)]
        if found != NEVER and skips_login:
            self.http.notes.about(scope.peek("satisfy")[-1], _ALL_LOG_IN)
        elif found != NEVER:
            for each in [each for each in rules if each.name == "deny"][-1:]:
                self.http.lose(each, OTHER_ADDRESS if found else REFUSED)
        return [(ALWAYS, login)]

    def _login(self, scope: Scope) -> Options:
        options: Options = {}
        for each in filter(None, map(scope.last, LOGINS)):
            if each.words in ((), ("off",)):
                continue
            if options and is_either(scope):
                self.http.notes.about(each, _ONE_LOGIN)
            elif options:
                self.http.lose(each, _ONE_LOGIN)
            elif each.name == "auth_basic":
                options = _read_users(scope, each, self.http)
            elif options := _read_service(scope, each, self):
                _read_sign_in(scope, options["auth"], self.http.notes, self.named)
        return options


def _read_users(scope: Scope, directive: Directive, http: HttpBlock) -> Options:
    """Return the options for a file of users; if it cannot be read, the route refuses everybody."""
    realm = directive.value
    file = scope.value("auth_basic_user_file")
    if not file or "$" in realm + file:
        http.lose(directive, _NO_FILE)
        return {}
    if http.is_snippet:  # The author of an Ingress must not make the node open a file.
        instead = "refuses everybody, because a snippet cannot name a file; use `auth-secret`"
        http.notes.about(directive, instead)
        return refusal(403)
    path = http.directory / file
    try:
        read_users(path)
    except ValueError as error:
        instead = (
            f"refuses everybody, because its file cannot be read: {error}. Put it there, and "
            "import again"
        )
        http.notes.about(directive, CLOSED + instead)
        return refusal(403)
    # nginx passes the password on to the application.
    options: Options = {"users_file": str(path), "pass_password": True}
    if fits("listener.*.routes.*.realm", realm):
        options["realm"] = realm
    return options


def _read_service(scope: Scope, directive: Directive, server: ServerAccess) -> Options:
    """Return the options for the service to which an `auth_request` leads."""
    http = server.http
    location = server.find(directive.value)
    proxy_pass = None if location is None else location.blocks[0].last("proxy_pass")
    match = _TARGET.fullmatch(
        _expand(proxy_pass.value, location, server) if location and proxy_pass else ""
    )
    if location is None or proxy_pass is None or match is None or "$" in directive.text:
        http.lose(directive, _NO_SERVICE)
        return {}
    tls = http.tls_for(location, "proxy_", match[2]) if match[1] == "https" else None
    pool = http.pool_for(proxy_pass.place, match[2], tls, http2=False)
    path = directive.words[0]
    if "$" in proxy_pass.value:  # A path next to a variable replaces all of the old one.
        path = match[3] or path
    elif match[3] is not None:
        path = match[3] + path.removeprefix("".join(location.blocks[0].words[-1:]))
    if pool is None or not fits("listener.*.routes.*.auth.path", path):
        http.lose(directive, _NO_SERVICE)
        return {}
    block = location.blocks[0]
    if _is_diverted(block, directive.words[0], path):
        http.lose(directive, _REWRITTEN)
    for each in (each for each in block.all("if") if each.last("return")):
        http.notes.about(each, "the login service is asked about these requests too")
    auth: Options = {"pool": pool.name, "path": path}
    headers = (
        each for each in location.peek("proxy_set_header") if "$proxy_host" not in each.words
    )
    has_host = any(each.value.lower() == "host" for each in headers)
    if not has_host and fits("listener.*.routes.*.auth.host", match[2]):
        auth["host"] = match[2]
    _read_subrequest(location, auth, http, server.listener)
    fields = [field for _, field in granted(scope)]
    if fields:
        auth["fields"] = fields
    return {"auth": auth}


def _expand(text: str, location: Scope, server: ServerAccess) -> str:
    """Return the value of a text in a subrequest to `location`; empty if it has several."""
    if "$" not in text:
        return text
    variables = server.variables.branch(())
    for name in ("args", "request_method", "uri"):  # A subrequest has its own.
        variables.assign(name, "$unknown", IfCondition(ALWAYS, ALWAYS))
    for block in (location.blocks[-2], location.blocks[0]):
        for each in block.all("if", "set"):
            for line in each.all("set") if each.name == "if" else [each]:
                value = "".join(line.words[1:]) if line is each else "$unknown"
                variables.assign(line.value, value, IfCondition(ALWAYS, ALWAYS))
    (_, value), *others = variables.values_of(text, strictly=True)
    return "" if others else value


def _set_for_listener(header: Directive, listener: Options) -> bool:
    """Set a header for the whole listener; return False if backends may rely on its value."""
    own: Options = {}
    if not header.value.lower().startswith("x-") or edit_by_nginx(own, header) or not own:
        return False
    ((name, value),) = own["headers"]["set_request"].items()
    headers = listener.get("headers", {}).get("set_request", {})
    if any(each.lower() == name.lower() and headers[each] != value for each in headers):
        return False
    if name.lower() not in map(str.lower, headers):
        merge(listener, own["headers"])
    return True


def _read_subrequest(location: Scope, auth: Options, http: HttpBlock, listener: Options) -> None:
    """Convert what `location` changes in the request to the service."""
    for each in location.group("proxy_set_header"):
        name = each.value.lower()
        value = "".join(each.words[1:])
        is_passed = value.lower() == f"$http_{name}".replace("-", "_")
        if name == "host" and fits("listener.*.routes.*.auth.host", value):
            auth["host"] = value
        elif is_passed or _is_sent_by_default(f"{name} {with_placeholders(value)}"):
            continue
        elif _decides_nothing(name):
            http.notes.about(each, "the login service does not get this header")
        elif value in _SHAREABLE and not http.is_snippet and _set_for_listener(each, listener):
            http.notes.about(each, "all backends of the listener get this header too")
        else:  # The value may be a password, which no note should show.
            http.lose(replace(each, words=each.words[:1]), _SUBREQUEST_DIFFERS)
    for each in filter(None, map(location.last, _SUBREQUEST_DIRECTIVES)):
        if each.name == "proxy_method" and fits("listener.*.routes.*.auth.method", each.value):
            auth["method"] = each.value
        elif each.value not in ("on", ""):
            http.lose(each, _SUBREQUEST_DIFFERS)
    # nginx skips the access phase of a subrequest, and `_is_diverted` has seen the rest.
    skipped = {"allow", "deny", "break", "if", "internal", "return", "rewrite", *LOGINS}
    http.losses += filter(
        None, map(loss_of, location.blocks[0].all(*location.blocks[0].names - skipped))
    )
    for block in (location.blocks[0], *location.blocks[0].all("if")):
        for each in block.all("more_clear_input_headers", "more_set_input_headers", "set"):
            if each.name != "set" or each.value == "$args":
                http.lose(replace(each, words=(each.value.partition(":")[0],)), _SUBREQUEST_DIFFERS)


def _is_diverted(location: Directive, asked: str, sent: str) -> bool:
    """Return whether `location` may do anything but pass the path `asked` on as `sent`."""
    for each in location.all("if"):
        if (
            refuses(each)
            or each.last("proxy_pass")
            or any(line.value[:1] != "2" for line in each.all("return"))
            or (any(each.all("rewrite")) and _is_diverted(each, asked, sent))
        ):
            return True
    # nginx neither decodes the path of an `auth_request` nor splits off its query.
    path = asked.replace("%", "%25")
    for each in location.all("rewrite", "return"):
        if each.name == "return" or len(each.words) < 2:
            return True
        try:
            groups = expression_of(each.words[0]).groups_in(path.encode())
        except ExpressionError:
            return True
        if groups is not None:
            target = each.words[1]
            for number, group in enumerate(groups[:9], 1):
                target = target.replace(f"${number}", group.decode(errors="replace"))
            # After `break`, nginx sends the new path, whichever one `proxy_pass` names.
            return each.words[2:] != ("break",) or target.removesuffix("?") != sent
    return False


def granted(scope: Scope) -> Iterator[tuple[Directive, str]]:
    """Yield (directive, `auth.fields` entry) for each header copied from the login service."""
    sent = {
        each.words[0]: match[1].replace("_", "-").title()
        for each in scope.group("auth_request_set")
        if len(each.words) == 2
        and (match := re.fullmatch(r"\$upstream_http_(\w+)", each.words[1])) is not None
    }
    for each in scope.peek("proxy_set_header"):
        if len(each.words) == 2 and (its := sent.get(each.words[1])) is not None:
            name = each.words[0]
            field = name if name.lower() == its.lower() else f"{name}={its}"
            if fits("listener.*.routes.*.auth.fields", field):
                yield each, field


def passes_cookie(scope: Scope, directive: Directive) -> bool:
    """Return whether an `add_header` passes on the service's cookie, which clients get anyway."""
    sent = [each.words for each in scope.group("auth_request_set")]
    return (
        directive.name == "add_header"
        and directive.words[0].lower() == "set-cookie"
        and (directive.words[1], "$upstream_http_set_cookie") in sent
    )


def leads_to_sign_in(scope: Scope, directive: Directive) -> bool:
    """Return whether an `error_page` redirects clients without a login."""
    return (
        directive.name == "error_page"
        and directive.words[:1] == ("401",)
        and bool(scope.peek("auth_request"))
    )


def _read_sign_in(scope: Scope, auth: Options, notes: Notes, named: Mapping[str, Scope]) -> None:
    """Read where clients without a login are redirected."""
    page = next((each for each in scope.peek("error_page") if each.words[:1] == ("401",)), None)
    if page is None:
        return
    target = page.words[-1]
    if (location := named.get(target)) is not None:
        answer = location.blocks[0].last("return")
        target = "" if answer is None else answer.words[-1]
    elif target.startswith("/") and "$" not in target:
        target += ("&" if "?" in target else "?") + "rd={path}"
    if sign_in := sign_in_of(target):
        auth["sign_in"] = sign_in
    else:
        notes.about(page, _SIGN_IN)


def with_placeholders(address: str) -> str:
    """Return the address of a login with placeholders for those variables that have one."""
    address = _IN_BRACES.sub(r"$\1", address)
    for variable, placeholder in _PLACEHOLDERS.items():
        address = re.sub(variable, placeholder, address)
    return address


def sign_in_of(address: str) -> str:
    """Convert a URL with nginx variables to `sign_in`; empty if that is impossible."""
    address = with_placeholders(address)
    if "://" in address.partition("?")[0] and address.partition("?")[0].count("/") == 2:
        address = address.replace("?", "/?", 1) if "?" in address else f"{address}/"
    address = _OWN_ORIGIN.sub("", address)
    is_good = fits("listener.*.routes.*.auth.sign_in", address)
    return address if is_good and "$" not in address else ""
