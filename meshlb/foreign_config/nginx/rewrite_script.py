"""Converts the `if`, `set`, `rewrite`, `return` and `break` of an nginx server or location.

nginx runs these lines in order, like a script, before it checks access. A *guard* is a line that
may keep clients out. If routes cannot express a guard, its place is closed (see `server_draft`).
"""

import os
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from meshlb.foreign_config.draft import NO_ANSWER, NOT_FOUND, REFUSED, Options, refusal
from meshlb.foreign_config.nginx import files as nginx_files
from meshlb.foreign_config.nginx.access import free_methods, refuses
from meshlb.foreign_config.nginx.conditions import (
    IfCondition,
    certain,
    host_criterion,
    host_patterns,
    is_per_client,
    possible,
    unknown,
)
from meshlb.foreign_config.nginx.directives import Loss, loss_of
from meshlb.foreign_config.nginx.internal_redirects import close_if_target_restricted
from meshlb.foreign_config.nginx.locations import expression_in, paths_matching
from meshlb.foreign_config.nginx.redirects import (
    answers_of,
    is_error,
    is_for_tls,
    may_lead_back,
    redirects,
)
from meshlb.foreign_config.nginx.route_options import ADD_HEADERS, set_response_fields
from meshlb.foreign_config.nginx.server_draft import EVERYBODY, ServerDraft
from meshlb.foreign_config.nginx.syntax import NO_SUCH_FILE, Directive, Scope
from meshlb.foreign_config.notes import NO_COUNTERPART
from meshlb.foreign_config.routing.criteria import (
    ALWAYS,
    NEVER,
    Case,
    Condition,
    all_of,
    any_of,
    negated,
    one_of,
)
from meshlb.foreign_config.routing.expressions import path_expression

BREAKS_MAX: Final = 16
"""The most criteria by which requests skip the rest of a block. Beyond them, it applies to all."""

APPROXIMATE: Final = (
    "routes test this differently: they know no query in `$request_uri`, port in a host or pattern "
    "of methods, and try each cookie or decoded parameter of exactly that name. Check these routes"
)
_STEERING: Final = ("grpc_pass", "proxy_pass", "return", "rewrite", "root")
_UNKNOWN: Final = "routes cannot test this; left out"
_NO_ANSWER: Final = (
    "a route can redirect to one address, or to another site with the same path, or have an "
    "`answer` with a fixed text; left out"
)
PATH_STAYS: Final = (
    "meshlb cannot convert this pattern, so the path stays as it is: see `rewrite` of a route"
)
SCRIPT_DIRECTIVES: Final = ("break", "if", "return", "rewrite", "set")
_IS_FOR_FILES: Final = re.compile(r"\(\s*!?-[defx]\b")


def read_script(server: ServerDraft, scope: Scope, here: Condition) -> bool:
    """Convert the script of a block; return whether it answers all requests."""
    for block in scope.blocks:
        for each in (
            block.all("include") if scope is server.scope or block.name == "location" else ()
        ):
            scope.usage.mark(each)
            server.close(here, Loss(each, NO_SUCH_FILE))
    running = ALWAYS
    for each in scope.blocks[0].block or ():
        own = scope
        test = EVERYBODY
        if each.name == "if":
            own = scope.within(each)
            test = server.variables.condition_of(each)
            test = _test_to_use(server, each, test)
        for line in (each.block or ()) if each.name == "if" else [each]:
            if not (running and any(test)) and line.name != "set":
                continue
            if _read_line(server, line, own, test.within(running), here):
                if test == EVERYBODY and running == ALWAYS:
                    return True
                break
            stops = _stopped_by(server, line, own, test)
            if stops and sum(map(len, (*running, *stops))) <= BREAKS_MAX:
                running = all_of([running, negated(stops)])
            elif stops:
                server.http.notes.about(line, "later lines of its block apply to its requests too")
    return False


def _test_to_use(server: ServerDraft, condition: Directive, test: IfCondition) -> IfCondition:
    """Return `test`, without its approximation if it decides on access and can be exact."""
    file = re.fullmatch(r"if \( ?-[ef] (/[^$ ]+?) ?\)", condition.text)
    is_switch = file and condition.names == {"set"} and not server.http.is_snippet
    if file and is_switch and not os.path.exists(file[1]):  # It turns maintenance on.
        server.http.notes.about(condition, _UNKNOWN)
        return IfCondition(NEVER, NEVER)
    is_exact = certain(test.strict) == test.strict
    decides = refuses(condition) or _succeeds(condition)
    return IfCondition(test.strict, test.strict) if is_exact and decides else test


def _has_new_path(server: ServerDraft) -> bool:
    """Return whether nginx may have changed the path, so that routes would test another one."""
    return server.variables.values_of("$uri") != [(ALWAYS, "$uri")]


def _paths_of(server: ServerDraft, rewrite: Directive) -> Condition:
    """Return the requests whose path, after earlier changes, matches that of a `rewrite`."""
    if not _has_new_path(server):
        return paths_matching(rewrite.value)
    test = replace(rewrite, words=("($uri", "~", rewrite.value, ")"))
    return server.variables.condition_of(test).strict


def _stopped_by(server: ServerDraft, line: Directive, scope: Scope, test: IfCondition) -> Condition:
    """Return the requests for which nginx certainly skips the rest of the block."""
    if line.name == "break":
        return certain(test.strict)
    if line.name == "rewrite" and line.words[2:] == ("break",) and scope.place is scope.blocks[0]:
        expression = path_expression(line.value)
        if expression and expression.rewrite_to(line.words[1]) and not _has_new_path(server):
            return expression.where
    return NEVER


def _read_line(
    server: ServerDraft, line: Directive, scope: Scope, test: IfCondition, here: Condition
) -> bool:
    """Convert a line for the requests that pass `test`; return whether it answers them all."""
    block = scope.blocks[0]
    if line.name.startswith("set") and line.value.startswith("$"):
        text = "".join(line.words[1:]) if line.name == "set" else f"${line.name}"
        server.variables.assign(line.value, text, test)
        if line.value in ("$args", "$limit_rate"):
            server.http.notes.about(line, NO_COUNTERPART)
        return False
    if line.name not in SCRIPT_DIRECTIVES and block.name != "if":
        return False
    is_guard = _is_guard(server, line, scope, test)
    if is_guard:
        server.close_if_address_forgeable(scope, test.strict, here)
    if line.name in ("return", "rewrite") and _answers(line):
        return _respond(server, line, scope, test.within(here), is_guard=is_guard)
    where = possible(all_of([here, test.strict]))
    if line.name == "rewrite":
        paths = _paths_of(server, line)
        target = "".join(line.words[1:2])
        where = possible(all_of([where, paths]))
        names = re.findall(r"\$\{?(\w+)", target.partition("?")[0])
        if is_per_client(any_of(unknown(name) for name in names if "_" in name), surely=True):
            server.close(where, Loss(line, PATH_STAYS, is_doubt=True))  # It confines each client.
        if line.words[2:] != ("break",) or scope.place is None:
            close_if_target_restricted(
                server, line, target, scope if scope.place else server.scope, where
            )
        if not line.words[2:] or scope.place is None:
            server.variables.assign("uri", target.partition("?")[0], test.within(paths))
        if scope is server.scope:
            server.http.notes.loses_route(line, PATH_STAYS)
    if block.name != "if" or (line.name == "break" and certain(test.strict) == test.strict):
        return False
    if line.name not in SCRIPT_DIRECTIVES and (loss := loss_of(line)):
        server.close(where, loss)
    elif is_guard:
        server.close(where, Loss(block, REFUSED, not is_per_client(test.strict, surely=True)))
    elif not (line.name in ADD_HEADERS and _succeeds(block)):  # Its answer has them.
        _note_lost_if(server, block, line)
    return False


def _note_lost_if(server: ServerDraft, block: Directive, line: Directive) -> None:
    """Note an `if` whose `line` is left out; that is a lost route if it chose what answers."""
    if line.name in _STEERING and not is_error(line):
        server.http.notes.loses_route(block, _UNKNOWN)
    else:
        server.http.notes.about(block, _UNKNOWN)


def _is_guard(server: ServerDraft, line: Directive, scope: Scope, test: IfCondition) -> bool:
    """Return whether a line may keep clients out, rather than merely route them."""
    text = " ".join(scope.blocks[0].words)
    is_personal = is_per_client(test.strict, surely=True)
    if scope.blocks[0].name == "if" and _IS_FOR_FILES.match(text) and not is_personal:
        # A page for maintenance, or a 404 for missing files, restricts nobody.
        file = text.strip("() ").partition(" ")[2].replace("$document_root", scope.value("root"))
        if not (_answers(line) and refuses(line)) or server.http.is_snippet:
            return False
        if "!" in text:
            return line.value != "404" or bool(scope.peek("proxy_pass"))
        return line.value != "503" or os.path.exists(file)
    steers = line.name in _STEERING
    is_kept = _answers(line) and certain(test.routed) == test.routed
    return steers and (refuses(line) or is_per_client(test.strict) or (is_personal and not is_kept))


def _respond(
    server: ServerDraft, line: Directive, scope: Scope, test: IfCondition, *, is_guard: bool
) -> bool:
    """Convert a `return`, or a `rewrite` that redirects; see `_read_line`."""
    names = [word for each in scope.peek("server_name") for word in each.words]
    block = scope.blocks[0]
    where = certain(test.routed)
    around = replace(scope, blocks=scope.blocks[block.name == "if" :])
    kind = nginx_files.media_type_of(around)
    # An expression in an `if` would replace the groups of the location.
    answers = answers_of(
        line, server.known["scheme"], names, kind=kind, groups=expression_in(block)
    )
    paths = _paths_of(server, line) if line.name == "rewrite" else ALWAYS
    if line.name == "rewrite" and is_guard and _has_new_path(server):
        answers = []
    is_sure = is_error(line) or is_per_client(test.strict, surely=True)
    is_personal = is_sure or is_per_client(test.strict)
    if not answers and line.name == "rewrite" and (is_guard or is_for_tls(line)):
        loss = Loss(line, _NO_ANSWER, is_doubt=not (is_sure or is_for_tls(line)))
        server.close(possible(all_of([test.routed, paths])), loss)
    elif not answers:
        server.http.notes.loses_route(line, _NO_ANSWER)
        answers = [(ALWAYS, refusal(NOT_FOUND))] if line.name == "return" else []
    first = len(server.routes)
    is_success = line.name == "return" and line.value[:1] == "2"
    # nginx skips these lines for the methods that `limit_except` restricts.
    limits = () if is_guard and not is_success else around.blocks[0].all("limit_except")
    methods = all_of(map(free_methods, limits))
    for there, options in answers:
        if "answer" in options:
            set_response_fields(server, options, scope)
        elif "redirect" in options and is_personal and not server.http.is_snippet:
            options["redirect_always"] = True  # Otherwise its target would be served.
        elif is_error(line) and int(line.value) not in (options["refuse"], NO_ANSWER) and where:
            server.http.notes.about(line, f"clients get {options['refuse']} instead")
        for case in all_of([where, there, methods]):
            server.add((case,), options | _loop_option(server, options, case, names), scope)
    if set(test.strict) != set(where):
        is_doubt = where == test.routed
        rest = [
            e for e in possible(test.strict) if (e,) not in (all_of([(e,), (w,)]) for w in where)
        ]
        if is_guard and rest:
            loss = Loss(block, APPROXIMATE if is_doubt else REFUSED, is_doubt or not is_sure)
            server.close(possible(all_of([tuple(rest), paths])), loss)
            if is_success:  # Its approximation may answer clients whom a later rule refused.
                server.routes.insert(first, server.routes.pop())
        elif is_doubt:
            server.http.notes.about(block, APPROXIMATE)
        else:
            _note_lost_if(server, block, line)
    return bool(answers) and answers[0][0] == ALWAYS == methods


def _loop_option(
    server: ServerDraft, options: Options, case: Case, names: Sequence[str]
) -> Options:
    """Return the option that keeps requests for a redirect's target from the next route."""
    if "redirect" not in options or server.http.is_snippet:
        return {}
    # Behind a route for a whole server, there are only other servers.
    hosts = one_of(host_criterion(host) for name in names for host in host_patterns(name))
    if may_lead_back(options["redirect"], (case,) if case else hosts, server.known["scheme"]):
        return {"redirect_always": True}
    return {}


def _answers(directive: Directive) -> bool:
    """Return whether a `return` or `rewrite` answers clients, rather than change the path."""
    return directive.name == "return" or redirects(directive)


def _succeeds(block: Directive) -> bool:
    return any(each.value.startswith("2") for each in block.all("return"))
