"""Converts the logins of nginx: `auth_basic` with a file, and `auth_request` with a service.

They become a route's `users_file` and `auth`. If a login cannot be converted,
`HttpBlock.add_lost_rule` records it as a lost access rule, and all clients are refused at its
location (see `closing`).

`ServerAccess.access_branches` is the entry point. It combines logins with `allow`, `deny`,
`satisfy` and `limit_except` into access branches, which are pairs of a condition and route options.
For example, `deny 10.0.0.1;` next to `auth_basic` gives
`[(from 10.0.0.1, refuse with 403), (ALWAYS, users_file)]`.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from meshlb.config.loader import read_users
from meshlb.core.expressions import ExpressionError, expression_of
from meshlb.foreign_syntax.nginx.login_urls import auth_path_of, sign_in_of, with_placeholders
from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.templates import has_literal_brace, substituted, variables_in
from meshlb.migration.draft import (
    HOW_TO_REFUSE_ADVICE,
    Options,
    is_valid_option,
    refusal_option,
)
from meshlb.migration.nginx.access import (
    DIFFERENT_ADDRESS_ADVICE,
    allowed_clients,
    denied_clients,
    exempt_methods,
    has_satisfy_any,
    may_refuse,
    sees_same_address,
)
from meshlb.migration.nginx.conditions import IfCondition, Variables
from meshlb.migration.nginx.directives import as_lost_rule, report_left_over
from meshlb.migration.nginx.pools import HttpBlock
from meshlb.migration.nginx.syntax import Scope
from meshlb.migration.notes import CLOSED, Notes
from meshlb.migration.routing.criteria import ALWAYS, NEVER, Condition, all_of, negated
from meshlb.migration.routing.header_fields import apply_nginx_directive, merge
from meshlb.records import dataclass

LOGIN_DIRECTIVES: Final = ("auth_basic", "auth_request")
"""The directives that this module converts, or notes if it cannot."""

AccessBranches = Sequence[tuple[Condition, Options]]
"""Pairs of a condition and route options, of which the first match applies. The options are a
refusal, a login, or `{}` for free access.
"""

_ALL_LOG_IN_ADVICE: Final = (
    "everybody has to log in now: write a route with `from` for clients that did not have to"
)
_SUBREQUEST_DIFFERS_ADVICE: Final = (
    "the login service would get another request, and may let others in: set this in the service, "
    "in the query of `auth.path`, or in the listener's `set_request`, which all backends get too"
)
_SUBREQUEST_DIRECTIVES: Final = ("proxy_method", "proxy_pass_request_headers", "proxy_set_body")
_SHAREABLE_VALUES: Final = ("$host", "$http_host", "$remote_addr")
"""Header values that are harmless if backends get them as well. meshlb can give a login service
extra headers only by setting them for the whole listener.
"""

_is_sent_by_default = re.compile(
    r"(?:connection|content-(?:length|type)|expect|transfer-encoding|upgrade) .*|host \$proxy_host"
    r"|(?:x-forwarded-)?host \{host\}(?::\$server_port)?|x-forwarded-proto \{scheme\}"
    r"|x-(?:forwarded|original)-(?:method \{method\}|uri \{target\})"
    r"|x-original-url \{scheme\}://\{host\}\{target\}"
    r"|x-(?:forwarded-for|real-ip) \$(?:remote_addr|proxy_add_x_forwarded_for)"
).fullmatch
"""Matches `name value` of a subrequest's header for which meshlb needs no option."""
_is_informational_header = re.compile(
    r"accept-encoding|early-data|proxy|x-(?:auth-request-redirect|nginx-proxy|request-id|scheme)"
    r"|x-forwarded-(?:port|proto|protocol|scheme|server|ssl)"
).fullmatch
"""Matches the headers by which a login service only builds its links, or writes its log."""

_NO_USER_FILE_ADVICE: Final = (
    "expected `auth_basic_user_file` with a fixed name, without which nginx asks nobody for a "
    "password: set `users_file` of the route"
)
_NO_SERVICE_ADVICE: Final = (
    "expected a location with one `proxy_pass`: set `auth` of the route instead"
)
_REWRITTEN_ADVICE: Final = (
    "the `rewrite` or `return` in its location is left out: check `auth.path`, and that the "
    "service itself refuses those clients"
)
_ONE_LOGIN_ADVICE: Final = (
    "a route can ask for only one login: have the application ask for the other one"
)
_SIGN_IN_ADVICE: Final = (
    "clients without a login get the 401 of the service: set `sign_in` in `auth` to redirect them"
)

_SERVICE_URL: Final = re.compile(r"(https?)://([^/$]+)(/[^$]*)?")
"""Matches the URL of a `proxy_pass`; the groups are the scheme, the host and the path, if any."""


@dataclass(frozen=True, slots=True)
class ServerAccess:
    """Converts nginx's access phase for the locations of one server at one listener.

    Attributes:
        http: what all servers share: the pools, the notes for the user, and the lost access rules.
        listener_options: the options of that listener.
        find_location: returns the server's location for a path.
        named_locations: the locations with a name such as `@login`.
        variables: the values of nginx's variables, as far as the import can tell them.
    """

    http: HttpBlock
    listener_options: Options
    find_location: Callable[[str], Scope | None]
    named_locations: Mapping[str, Scope]
    variables: Variables

    def access_branches(self, scopes: Sequence[Scope]) -> AccessBranches:
        """Return the access branches for clients that have to pass all of `scopes` in turn."""
        branches: AccessBranches = [(ALWAYS, {})]
        for scope in scopes:
            scope_branches = self._branches_by_method(scope)
            combined = []
            if scope_branches != branches:  # Passing the same rules twice changes nothing.
                for where, earlier in branches:
                    # A client that is already refused does not get as far as this scope's rules.
                    next_branches = [(ALWAYS, earlier)] if "refuse" in earlier else scope_branches
                    for later_where, later in next_branches:
                        if earlier and later and earlier != later and "refuse" not in later:
                            self.http.add_lost_rule(scope.blocks[0], _ONE_LOGIN_ADVICE)
                        combined.append((all_of([where, later_where]), later or earlier))
            branches = combined or branches
        # Drop the branches that no request can match.
        return [branch for branch in branches if branch[0]]

    def _branches_by_method(self, scope: Scope) -> AccessBranches:
        """Return the access branches of one scope, with those of its `limit_except`s in front."""
        branches = self._branches_by_address(scope)
        for limit_except in scope.use_own("limit_except"):
            first_new = len(self.http.lost_rules)
            limit_branches = self._branches_by_address(scope.within(limit_except))
            restricted_methods = negated(exempt_methods(limit_except))
            for directive in limit_except.find_all(
                *limit_except.child_names - {"allow", "deny", *LOGIN_DIRECTIVES}
            ):
                if lost_rule := as_lost_rule(directive):
                    self.http.lost_rules.append(lost_rule)
                elif directive.name != "auth_basic_user_file":
                    self.http.add_lost_rule(directive, HOW_TO_REFUSE_ADVICE)
            for directive in scope.use(*limit_except.block or ()):
                self.http.lost_rules += report_left_over(directive, scope, self.http.notes)

            # The rules lost within this block concern only the methods that it restricts.
            self.http.lost_rules[first_new:] = [
                rule._replace(where=restricted_methods) for rule in self.http.lost_rules[first_new:]
            ]
            # The block's last branch may only repeat the outer one.
            if limit_branches[-1:] == branches:
                limit_branches = limit_branches[:-1]
            branches = [
                *(
                    (all_of([restricted_methods, where]), options)
                    for where, options in limit_branches
                ),
                *branches,
            ]
        return branches

    def _branches_by_address(self, scope: Scope) -> AccessBranches:
        """Return the access branches for `allow`, `deny` and the login of one scope."""
        rules = scope.use_all("allow", "deny")
        login = self._login_options(scope)
        skips_login = has_satisfy_any(scope) and bool(login)
        # With `satisfy any`, allowed addresses skip the login, and all others may still log in.
        clients = allowed_clients(rules) if skips_login else denied_clients(rules)
        if clients == ALWAYS:
            return [(ALWAYS, {} if skips_login else refusal_option(403))]
        if clients and sees_same_address(scope, self.listener_options):
            return [(clients, {} if skips_login else refusal_option(403)), (ALWAYS, login)]

        # Unless the rules match nobody, routes cannot express them, or would test another address.
        if clients != NEVER and skips_login:
            self.http.notes.add_for_line(scope.peek("satisfy")[-1], _ALL_LOG_IN_ADVICE)
        elif clients != NEVER:
            deny_rules = [rule for rule in rules if rule.name == "deny"]
            for last_deny in deny_rules[-1:]:
                self.http.add_lost_rule(
                    last_deny, DIFFERENT_ADDRESS_ADVICE if clients else HOW_TO_REFUSE_ADVICE
                )
        return [(ALWAYS, login)]

    def _login_options(self, scope: Scope) -> Options:
        """Return the route options for the login in force in `scope`; empty if there is none."""
        options: Options = {}
        for directive in filter(None, map(scope.use_last, LOGIN_DIRECTIVES)):
            if directive.words in ((), ("off",)):
                continue
            # A route has only one login. Leaving out a second one is safe if either was enough.
            if options and has_satisfy_any(scope):
                self.http.notes.add_for_line(directive, _ONE_LOGIN_ADVICE)
            elif options:
                self.http.add_lost_rule(directive, _ONE_LOGIN_ADVICE)
            elif directive.name == "auth_basic":
                options = _read_auth_basic(scope, directive, self.http)
            elif options := _read_auth_request(scope, directive, self):
                _read_sign_in(scope, options["auth"], self.http.notes, self.named_locations)
        return options


def _read_auth_basic(scope: Scope, directive: Directive, http: HttpBlock) -> Options:
    """Return the options for a file of users; if it cannot be read, the route refuses everybody."""
    realm = directive.value
    file = scope.use_value("auth_basic_user_file")
    if not file or variables_in(realm + file):
        http.add_lost_rule(directive, _NO_USER_FILE_ADVICE)
        return {}
    path = http.directory / file
    try:
        read_users(path)
    except ValueError as error:
        advice = (
            f"refuses everybody, because its file cannot be read: {error}. Put it there, and "
            "import again"
        )
        http.notes.add_for_line(directive, CLOSED + advice)
        return refusal_option(403)
    # nginx passes the password on to the application.
    options: Options = {"users_file": str(path), "pass_password": True}
    if is_valid_option("listener.*.routes.*.realm", realm):
        options["realm"] = realm
    return options


def _read_auth_request(scope: Scope, directive: Directive, server: ServerAccess) -> Options:
    """Return the `auth` option for the service to which an `auth_request` leads.

    If it cannot be converted, the result is empty, and a lost access rule is recorded.
    """
    http = server.http
    location = server.find_location(directive.value)
    proxy_pass = None if location is None else location.blocks[0].find_last("proxy_pass")
    url = _SERVICE_URL.fullmatch(
        _expand_in_subrequest(proxy_pass.value, location, server) if location and proxy_pass else ""
    )
    if location is None or proxy_pass is None or url is None or variables_in(directive.text):
        http.add_lost_rule(directive, _NO_SERVICE_ADVICE)
        return {}

    tls = http.tls_for(location, "proxy_", url[2]) if url[1] == "https" else None
    pool = http.pool_for(proxy_pass.place, url[2], tls, http2=False)
    if tls and tls["verify"]:
        http.lost_rules += filter(None, map(as_lost_rule, location.peek("proxy_ssl_crl")))
    # Work out the path that the service gets. `url[3]` is the path in `proxy_pass`, if any.
    path = directive.words[0]
    if variables_in(
        proxy_pass.value
    ):  # With a variable, that path replaces all of the requested one.
        path = url[3] or path
    elif url[3] is not None:  # Without one, it replaces only the location's prefix.
        path = url[3] + path.removeprefix("".join(location.blocks[0].words[-1:]))
    is_valid_path = is_valid_option("listener.*.routes.*.auth.path", path)
    if pool is None or has_literal_brace(path) or not is_valid_path:
        http.add_lost_rule(directive, _NO_SERVICE_ADVICE)
        return {}

    block = location.blocks[0]
    if _is_diverted(block, directive.words[0], path):
        http.add_lost_rule(directive, _REWRITTEN_ADVICE)
    for if_block in block.find_all("if"):
        if if_block.find_last("return"):
            http.notes.add_for_line(if_block, "the login service is asked about these requests too")

    auth: Options = {"pool": pool.name, "path": auth_path_of(path)}
    # Unless a directive sets another `Host`, nginx sends the host from `proxy_pass`.
    headers = (
        header for header in location.peek("proxy_set_header") if "$proxy_host" not in header.words
    )
    has_host = any(header.value.lower() == "host" for header in headers)
    if not has_host and is_valid_option("listener.*.routes.*.auth.host", url[2]):
        auth["host"] = url[2]
    _read_subrequest(location, auth, http, server.listener_options)
    fields = [field for _, field in copied_auth_headers(scope)]
    if fields:
        auth["fields"] = fields
    return {"auth": auth}


def _expand_in_subrequest(text: str, location: Scope, server: ServerAccess) -> str:
    """Return the value of a text in a subrequest to `location`; empty if it has several."""
    if not variables_in(text):
        return text
    # This is a copy, so that the assignments below do not affect the main request.
    variables = server.variables.branch(())
    for name in ("args", "request_method", "uri"):  # A subrequest has its own values for these.
        variables.assign(name, "$unknown", IfCondition(ALWAYS, ALWAYS))
    # Follow the `set`s of the server and of the location. One in an `if` gives an unknown value.
    for block in (location.blocks[-2], location.blocks[0]):
        for directive in block.find_all("if", "set"):
            assignments = directive.find_all("set") if directive.name == "if" else [directive]
            for assignment in assignments:
                value = "".join(assignment.words[1:]) if assignment is directive else "$unknown"
                variables.assign(assignment.value, value, IfCondition(ALWAYS, ALWAYS))
    # With `strictly`, a value is unknown wherever routes could decide differently from nginx.
    (_, value), *further_values = variables.values_of(text, strictly=True)
    return "" if further_values else value


def _set_for_listener(header: Directive, listener: Options) -> bool:
    """Set a subrequest's header for the whole listener; return whether that was possible.

    This fails if the header cannot be converted, or if backends may rely on another value: its name
    does not begin with `X-`, or the listener already sets it differently.
    """
    converted: Options = {}
    # `apply_nginx_directive` fills `converted`, and returns advice if it cannot convert the header
    # exactly.
    if (
        not header.value.lower().startswith("x-")
        or apply_nginx_directive(converted, header)
        or not converted
    ):
        return False
    ((name, value),) = converted["headers"]["set_request"].items()

    headers = listener.get("headers", {}).get("set_request", {})
    if any(existing.lower() == name.lower() and headers[existing] != value for existing in headers):
        return False
    if name.lower() not in map(str.lower, headers):
        merge(listener, converted["headers"])
    return True


def _read_subrequest(
    location: Scope, auth: Options, http: HttpBlock, listener_options: Options
) -> None:
    """Convert what `location` changes in the request to the login service, into `auth`.

    A change that cannot be converted, and that may affect the service's decision, is recorded as a
    lost access rule.
    """
    if "trusted_proxies" in listener_options:
        # The forwarded host is judged only if every login of the listener asks for that.
        headers = (" ".join(header.words).lower() for header in location.peek("proxy_set_header"))
        is_forwarded = "x-forwarded-host $http_x_forwarded_host" in headers
        if listener_options.get("login_host") != "host":
            listener_options["login_host"] = "forwarded" if is_forwarded else "host"

    for directive in location.use_all("proxy_set_header"):
        name = directive.value.lower()
        value = "".join(directive.words[1:])
        repeats_client_header = value.lower() == f"$http_{name}".replace("-", "_")
        if name == "host" and is_valid_option("listener.*.routes.*.auth.host", value):
            auth["host"] = value
        elif repeats_client_header or _is_sent_by_default(f"{name} {with_placeholders(value)}"):
            continue
        elif _is_informational_header(name):
            http.notes.add_for_line(directive, "the login service does not get this header")
        elif value in _SHAREABLE_VALUES and _set_for_listener(directive, listener_options):
            http.notes.add_for_line(directive, "all backends of the listener get this header too")
        else:  # The value may be a password, which no note should show.
            http.add_lost_rule(
                replace(directive, words=directive.words[:1]), _SUBREQUEST_DIFFERS_ADVICE
            )

    for directive in filter(None, map(location.use_last, _SUBREQUEST_DIRECTIVES)):
        if directive.name == "proxy_method" and is_valid_option(
            "listener.*.routes.*.auth.method", directive.value
        ):
            auth["method"] = directive.value
        elif directive.value not in ("on", ""):
            http.add_lost_rule(directive, _SUBREQUEST_DIFFERS_ADVICE)

    # nginx skips the access phase of a subrequest, and `_is_diverted` has checked its script.
    skipped = {"allow", "deny", "break", "if", "internal", "return", "rewrite", *LOGIN_DIRECTIVES}
    skipped |= {"proxy_pass_request_headers", "proxy_ssl_crl"}  # They are dealt with above.
    http.lost_rules += filter(
        None,
        map(as_lost_rule, location.blocks[0].find_all(*location.blocks[0].child_names - skipped)),
    )
    # These change the headers or the query. The note shows only the name, not the value.
    for block in (location.blocks[0], *location.blocks[0].find_all("if")):
        for directive in block.find_all(
            "more_clear_input_headers", "more_set_input_headers", "set"
        ):
            if directive.name != "set" or directive.value == "$args":
                http.add_lost_rule(
                    replace(directive, words=(directive.value.partition(":")[0],)),
                    _SUBREQUEST_DIFFERS_ADVICE,
                )


def _is_diverted(location: Directive, requested_path: str, sent_path: str) -> bool:
    """Return whether `location` may do anything but pass `requested_path` on as `sent_path`.

    A `return` with a 2xx status inside an `if` does not count, because leaving it out lets no more
    clients in.
    """
    for if_block in location.find_all("if"):
        if (
            may_refuse(if_block)
            or if_block.find_last("proxy_pass")
            or any(response.value[:1] != "2" for response in if_block.find_all("return"))
            or (
                any(if_block.find_all("rewrite"))
                and _is_diverted(if_block, requested_path, sent_path)
            )
        ):
            return True

    # nginx neither decodes the path of an `auth_request` nor splits off its query.
    path = requested_path.replace("%", "%25")
    for directive in location.find_all("rewrite", "return"):
        if directive.name == "return" or len(directive.words) < 2:
            return True
        try:
            groups = expression_of(directive.words[0]).groups_in(path.encode())
        except ExpressionError:
            return True
        if groups is not None:
            texts = (group.decode(errors="replace") for group in groups)
            target = substituted(directive.words[1], dict(zip("123456789", texts, strict=False)))
            # After `break`, nginx sends the new path, whichever one `proxy_pass` names.
            return directive.words[2:] != ("break",) or target.removesuffix("?") != sent_path
    return False


def copied_auth_headers(scope: Scope) -> Iterator[tuple[Directive, str]]:
    """Yield (directive, `auth.fields` entry) for each header copied from the login service.

    nginx does that in two steps: `auth_request_set $user $upstream_http_x_user;` saves a header of
    the service's response, and `proxy_set_header X-User $user;` passes it to the backend.
    """
    header_by_variable = {
        directive.words[0]: match[1].replace("_", "-").title()
        for directive in scope.use_all("auth_request_set")
        if len(directive.words) == 2
        and (match := re.fullmatch(r"\$upstream_http_(\w+)", directive.words[1])) is not None
    }
    for directive in scope.peek("proxy_set_header"):
        if (
            len(directive.words) == 2
            and (service_header := header_by_variable.get(directive.words[1])) is not None
        ):
            name = directive.words[0]
            field = name if name.lower() == service_header.lower() else f"{name}={service_header}"
            if is_valid_option("listener.*.routes.*.auth.fields", field):
                yield directive, field


def passes_login_cookie(scope: Scope, directive: Directive) -> bool:
    """Return whether `directive` is an `add_header` that passes on the login service's cookie.

    meshlb does that anyway.
    """
    assignments = [assignment.words for assignment in scope.use_all("auth_request_set")]
    return (
        directive.name == "add_header"
        and len(directive.words) >= 2
        and directive.words[0].lower() == "set-cookie"
        and (directive.words[1], "$upstream_http_set_cookie") in assignments
    )


def leads_to_sign_in(scope: Scope, directive: Directive) -> bool:
    """Return whether an `error_page` redirects clients without a login."""
    return (
        directive.name == "error_page"
        and directive.words[:1] == ("401",)
        and bool(scope.peek("auth_request"))
    )


def _read_sign_in(
    scope: Scope, auth: Options, notes: Notes, named_locations: Mapping[str, Scope]
) -> None:
    """Set `sign_in` of `auth` to where `error_page 401` redirects clients without a login."""
    page = next(
        (directive for directive in scope.peek("error_page") if directive.words[:1] == ("401",)),
        None,
    )
    if page is None:
        return
    target = page.words[-1]
    if (location := named_locations.get(target)) is not None:
        return_directive = location.blocks[0].find_last("return")
        target = "" if return_directive is None else "".join(return_directive.words[-1:])
    elif target.startswith("/") and not variables_in(target):
        # `rd` tells the login page which path the client asked for.
        target += ("&" if "?" in target else "?") + "rd=$request_uri"
    if sign_in := sign_in_of(target):
        auth["sign_in"] = sign_in
    else:
        notes.add_for_line(page, _SIGN_IN_ADVICE)
