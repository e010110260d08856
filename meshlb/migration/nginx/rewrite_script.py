"""Converts the `if`, `set`, `rewrite`, `return` and `break` of an nginx server or location.

nginx runs these directives in order, like a script, before it checks access. Some of them act as
access rules, such as `if ($http_x_token != secret) { return 403; }`. If routes cannot express one
of those, the import fails closed: it refuses the requests that the rule may have refused (see
`server_draft`). Anything else that cannot be converted only becomes a note for the user.

The condition of an `if` has two forms (`IfCondition`): the approximation that routes can test, and
a strict form, which is unknown wherever that approximation may be wrong. `certain_cases` keeps
the alternatives of a condition that have nothing unknown; `possible_cases` widens it to all
requests for which it may hold.

A `Scope` is a block and those around it, innermost first; its `handling_block` is the location, and
None in the server's own script.
"""

import os
import re
from dataclasses import replace
from typing import Final

from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.templates import path_in, sole_variable, variables_in
from meshlb.migration.draft import (
    HOW_TO_REFUSE_ADVICE,
    NOT_FOUND,
    refusal_option,
)
from meshlb.migration.nginx import files as nginx_files
from meshlb.migration.nginx.access import exempt_methods, may_refuse
from meshlb.migration.nginx.conditions import (
    IfCondition,
    certain_cases,
    depends_on_client,
    possible_cases,
    unknown_condition,
)
from meshlb.migration.nginx.directives import LostAccessRule, as_lost_rule, report_left_over
from meshlb.migration.nginx.internal_redirects import refuse_if_target_restricted
from meshlb.migration.nginx.locations import location_regex, paths_matching
from meshlb.migration.nginx.redirects import (
    differences_of,
    is_error_return,
    is_redirecting_rewrite,
    redirects_to_https,
    responses_of,
)
from meshlb.migration.nginx.route_options import ADD_HEADER_DIRECTIVES, set_response_headers
from meshlb.migration.nginx.server_draft import UNCONDITIONAL, ServerDraft
from meshlb.migration.nginx.syntax import MISSING_FILE_ADVICE, Scope
from meshlb.migration.notes import NO_COUNTERPART
from meshlb.migration.routing.criteria import (
    ALWAYS,
    NEVER,
    Condition,
    all_of,
    any_of,
    intersect_cases,
    negated,
)
from meshlb.migration.routing.expressions import path_expression
from meshlb.migration.routing.ordered_rules import CaseIndex

BREAKS_MAX: Final = 16
"""The most criteria for the requests that skip the rest of a block after a `break`. Beyond the
limit, the rest of the block applies to the requests of further `break`s too, with a note.
"""

APPROXIMATE_ADVICE: Final = (
    "routes test this differently: they know no query in `$request_uri`, port in a host or pattern "
    "of methods, and try each header, cookie or decoded parameter of exactly that name. Check "
    "these routes"
)
_HANDLER_CHOICES: Final = ("grpc_pass", "proxy_pass", "return", "rewrite", "root")
"""The directives that decide what responds to a request."""
_UNTESTABLE_ADVICE: Final = "routes cannot test this; left out"
_UNSUPPORTED_RESPONSE_ADVICE: Final = (
    "a route can redirect to one address, or to another site with the same path, or have an "
    "`answer` with a fixed text; left out"
)
PATH_UNCHANGED_ADVICE: Final = (
    "meshlb cannot convert this pattern, so the path stays as it is: see `rewrite` of a route"
)
_CHANGED_PATH_ADVICE: Final = (
    "nginx saw the path of an earlier `rewrite` here, but the route sees that of the client"
)
_IGNORED_BREAK_ADVICE: Final = (
    "nginx skipped this line after a `break`, but routes change the path of those requests too: "
    "put a route without the change in front of them"
)
_ANSWERED_LATER_ADVICE: Final = (
    "nginx passed these requests on with their new path, but now a later `return` or redirect of "
    "this location answers them: write a route with `rewrite` for them"
)
SCRIPT_DIRECTIVES: Final = ("break", "if", "return", "rewrite", "set")
_FILE_TEST: Final = re.compile(r"\(\s*!?-[defx]\b")
"""Matches the condition of an `if` that tests a file, such as `(!-f $request_filename)`."""


def read_script(server: ServerDraft, scope: Scope, in_block: Condition) -> bool:
    """Convert the script of a block; return whether it answers all requests.

    `in_block` is the condition for the requests that reach the block.
    """
    # An `include` that is still in the tree names a missing file, which may have had access rules.
    # Those outside any location are handled once, with the script of the server.
    for block in scope.blocks:
        if scope is server.scope or block.name == "location":
            for include in block.find_all("include"):
                # The mark keeps it from being reported again as unconverted.
                scope.usage.take_all(include)
                server.fail_closed(in_block, LostAccessRule(include, MISSING_FILE_ADVICE))

    if scope.blocks[0].name == "location":
        _note_rewrites_out_of_order(server, scope.blocks[0])

    still_running = ALWAYS  # The requests that no `break` has stopped so far.
    for directive in scope.blocks[0].block or ():
        line_scope = scope
        test = UNCONDITIONAL
        if directive.name == "if":
            line_scope = scope.within(directive)
            test = server.variables.condition_of(directive)
            test = _test_to_use(server, directive, test)
        lines = (directive.block or ()) if directive.name == "if" else [directive]
        for line in lines:
            if directive.name == "if" and line.name in (*SCRIPT_DIRECTIVES, "add_header"):
                scope.use(line)
                for lost_rule in report_left_over(line, scope, server.http.notes):
                    server.fail_closed(in_block, lost_rule)
            is_reachable = still_running and any(test)  # `NEVER` is false.
            if not is_reachable and line.name != "set":
                continue
            answers_all = _read_line(
                server, line, line_scope, test.narrowed_to(still_running), in_block
            )
            if answers_all:
                if test == UNCONDITIONAL and still_running == ALWAYS:
                    return True
                break  # No request gets to the rest of this `if`.

            stopped = _stopped_by(server, line, line_scope, test)
            if stopped and sum(map(len, (*still_running, *stopped))) <= BREAKS_MAX:
                still_running = all_of([still_running, negated(stopped)])
            elif stopped:
                server.http.notes.add_for_line(
                    line, "later lines of its block apply to its requests too"
                )
    return False


def _note_rewrites_out_of_order(server: ServerDraft, location: Directive) -> None:
    """Note each `rewrite` of a path that routes apply to other requests than nginx did.

    The routes that answer come first, and those of the backend then make all changes of the path.
    """
    has_break = False
    earlier_rewrites = CaseIndex[Directive]()
    for line in location.block or ():
        if line.name == "break" or (line.name == "if" and "break" in line.child_names):
            has_break = True
        elif line.name == "rewrite" and not _responds(line):
            if has_break:
                server.http.notes.add_for_line(line, _IGNORED_BREAK_ADVICE)
            if line.words[2:] != ("break",):  # `_stopped_by` handles that flag.
                for case in paths_matching(line.value):
                    earlier_rewrites.append(case, line)
        elif line.name in ("return", "rewrite"):
            for case in paths_matching(line.value) if line.name == "rewrite" else ALWAYS:
                for *_, rewrite in earlier_rewrites.near(case):
                    # After a `rewrite` without a flag, nginx carries out a `return` too.
                    if line.name == "rewrite" or rewrite.words[2:]:
                        server.http.notes.add_route_lost(rewrite, _ANSWERED_LATER_ADVICE)


def _test_to_use(server: ServerDraft, if_block: Directive, test: IfCondition) -> IfCondition:
    """Return the condition to use for an `if`, given `test`, the converted one.

    If the `if` may decide on access, and its strict form has nothing unknown, that form replaces
    the approximation.
    """
    # `if (-f /srv/maintenance) { set ...; }` is a switch for maintenance. If its file does not
    # exist now, the switch is taken to be off.
    file_test = re.fullmatch(r"if \( ?-[ef] (/[^$ ]+?) ?\)", if_block.text)
    is_switch = file_test and if_block.child_names == {"set"}
    if file_test and is_switch and not os.path.exists(file_test[1]):
        server.http.notes.add_for_line(if_block, _UNTESTABLE_ADVICE)
        return IfCondition(NEVER, NEVER)

    is_exact = certain_cases(test.strict) == test.strict
    decides_access = may_refuse(if_block) or _returns_success(if_block)
    return IfCondition(test.strict, test.strict) if is_exact and decides_access else test


def _may_have_new_path(server: ServerDraft) -> bool:
    """Return whether nginx may have changed the path, so that routes would test another one."""
    return server.variables.values_of("$uri") != [(ALWAYS, "$uri")]


def _paths_matching_rewrite(server: ServerDraft, rewrite: Directive) -> Condition:
    """Return the requests whose path, after earlier changes, matches that of a `rewrite`."""
    if not _may_have_new_path(server):
        return paths_matching(rewrite.value)
    # Evaluate it like `if ($uri ~ regex)`, which knows the earlier changes.
    test = replace(rewrite, words=("($uri", "~", rewrite.value, ")"))
    return server.variables.condition_of(test).strict


def _stopped_by(server: ServerDraft, line: Directive, scope: Scope, test: IfCondition) -> Condition:
    """Return the requests for which nginx certainly skips the rest of the block."""
    if line.name == "break":
        return certain_cases(test.strict)
    if (
        line.name == "rewrite"
        and line.words[2:] == ("break",)
        and scope.handling_block is scope.blocks[0]
    ):
        expression = path_expression(line.value)
        if expression and expression.rewrite_to(line.words[1]) and not _may_have_new_path(server):
            return expression.condition
    return NEVER


def _read_line(
    server: ServerDraft, line: Directive, scope: Scope, test: IfCondition, in_block: Condition
) -> bool:
    """Convert one directive of a script; return whether it answers all requests that reach it.

    `test` is the condition of its `if`, if it is in one, and `in_block` that of its location or
    server.
    """
    block = scope.blocks[0]
    if line.name.startswith("set") and sole_variable(line.value):
        # A module's directive, such as `set_by_lua`, assigns an undefined and so unknown variable.
        text = "".join(line.words[1:]) if line.name == "set" else f"${line.name}"
        server.variables.assign(line.value, text, test)
        if sole_variable(line.value) in (
            "args",
            "limit_rate",
        ):  # Setting these changes what nginx does.
            server.http.notes.add_for_line(line, NO_COUNTERPART)
        return False
    if line.name not in SCRIPT_DIRECTIVES and block.name != "if":
        return False  # It is an ordinary setting, which other modules convert.

    is_access_rule = _is_access_rule(server, line, scope, test)
    if is_access_rule:
        # If the rule tests the client's address, refuse requests in which that could be forged.
        server.refuse_forgeable_addresses(scope, test.strict, in_block)
    if line.name in ("return", "rewrite") and _responds(line):
        return _read_response(
            server, line, scope, test.narrowed_to(in_block), is_access_rule=is_access_rule
        )

    where = possible_cases(all_of([in_block, test.strict]))
    if line.name == "rewrite":  # It changes the path internally.
        paths = _paths_matching_rewrite(server, line)
        target = "".join(line.words[1:2])
        where = possible_cases(all_of([where, paths]))
        # A new path such as `/home/$remote_user/$1` confines each client to its own part.
        # Each variable is wrapped in a condition only so that its name can be judged.
        variable_names = variables_in(path_in(target))
        if depends_on_client(
            any_of(unknown_condition(name) for name in variable_names if "_" in name),
            definitely=True,
        ):
            server.fail_closed(where, LostAccessRule(line, PATH_UNCHANGED_ADVICE))
        # nginx now looks for a location, except after `rewrite ... break` inside a location.
        if line.words[2:] != ("break",) or scope.handling_block is None:
            refuse_if_target_restricted(
                server, line, target, scope if scope.handling_block else server.scope, where
            )
        # Later directives see the new path. After a flag, only a server's locations still follow.
        if not line.words[2:]:
            server.variables.assign("uri", path_in(target), test.narrowed_to(paths))
        elif scope.handling_block is None:
            server.final_paths.append((path_in(target), test.narrowed_to(paths)))
        if scope is server.scope:
            server.http.notes.add_route_lost(line, PATH_UNCHANGED_ADVICE)
    if block.name != "if" or (line.name == "break" and certain_cases(test.strict) == test.strict):
        # The rest concerns only an `if`. `read_script` converts a `break` that routes can test.
        return False

    # The directive is inside an `if`, and is not converted.
    if line.name not in SCRIPT_DIRECTIVES and (lost_rule := as_lost_rule(line)):
        server.fail_closed(where, lost_rule)
    elif is_access_rule:
        server.fail_closed(where, LostAccessRule(block, HOW_TO_REFUSE_ADVICE))
    elif not (line.name in ADD_HEADER_DIRECTIVES and _returns_success(block)):
        # Headers next to a `return 2xx` need no note, because its fixed response has them.
        _note_lost_if(server, block, line)
    return False


def _note_lost_if(server: ServerDraft, block: Directive, line: Directive) -> None:
    """Note an `if` whose `line` is left out; as a lost route if that chose what responds."""
    if line.name in _HANDLER_CHOICES and not is_error_return(line):
        server.http.notes.add_route_lost(block, _UNTESTABLE_ADVICE)
    else:
        server.http.notes.add_for_line(block, _UNTESTABLE_ADVICE)


def _is_access_rule(server: ServerDraft, line: Directive, scope: Scope, test: IfCondition) -> bool:
    """Return whether a directive may keep clients out, rather than merely route them."""
    condition_text = " ".join(scope.blocks[0].words)
    tests_client = depends_on_client(test.strict, definitely=True)
    if scope.blocks[0].name == "if" and _FILE_TEST.match(condition_text) and not tests_client:
        # A test of a file is no access rule if it is a 404 for missing static files, or a 503 for
        # maintenance that is now off.
        file_path = (
            condition_text.strip("() ")
            .partition(" ")[2]
            .replace("$document_root", scope.use_value("root"))
        )
        if not (_responds(line) and may_refuse(line)):
            return False
        if "!" in condition_text:
            return line.value != "404" or bool(scope.peek("proxy_pass"))
        return line.value != "503" or os.path.exists(file_path)

    chooses_handler = line.name in _HANDLER_CHOICES
    is_converted = _responds(line) and certain_cases(test.approximate) == test.approximate
    return chooses_handler and (
        may_refuse(line) or depends_on_client(test.strict) or (tests_client and not is_converted)
    )


def _read_response(
    server: ServerDraft, line: Directive, scope: Scope, test: IfCondition, *, is_access_rule: bool
) -> bool:
    """Convert a `return`, or a `rewrite` that redirects, for the requests that meet `test`.

    `is_access_rule` says whether it may keep clients out. Returns whether it answers all these
    requests.
    """
    block = scope.blocks[0]
    where = certain_cases(test.approximate)
    # This is the scope without the `if`, if the directive is in one.
    outer_scope = replace(scope, blocks=scope.blocks[1:] if block.name == "if" else scope.blocks)
    media_type = nginx_files.media_type_of(scope)
    constants = server.variables.constants()
    # Inside an `if`, `$1` is not converted: the `if`'s regex would replace the location's groups.
    responses = responses_of(line, constants, kind=media_type, path_regex=location_regex(block))
    paths = _paths_matching_rewrite(server, line) if line.name == "rewrite" else ALWAYS
    if line.name == "rewrite" and is_access_rule and _may_have_new_path(server):
        responses = []  # Its routes would test the original path instead of the changed one.
    elif responses and _may_have_new_path(server):
        names = variables_in(" ".join(line.words))
        if line.name == "rewrite" or any(it.isdigit() or it in ("args", "uri") for it in names):
            server.http.notes.add_for_line(line, _CHANGED_PATH_ADVICE)

    # If the response cannot be converted, fail closed, or at least keep later routes from
    # getting the requests of a `return`.
    if not responses and line.name == "rewrite" and (is_access_rule or redirects_to_https(line)):
        lost_rule = LostAccessRule(line, _UNSUPPORTED_RESPONSE_ADVICE)
        server.fail_closed(possible_cases(all_of([test.approximate, paths])), lost_rule)
    elif not responses:
        server.http.notes.add_route_lost(line, _UNSUPPORTED_RESPONSE_ADVICE)
        responses = [(ALWAYS, refusal_option(NOT_FOUND))] if line.name == "return" else []

    first_index = len(server.routes)
    tests_client = depends_on_client(test.strict) or depends_on_client(test.strict, definitely=True)
    is_success = line.name == "return" and line.value[:1] == "2"
    # nginx skips the script for the methods that `limit_except` restricts. A directive that keeps
    # clients out is applied to all methods nevertheless.
    keeps_clients_out = is_access_rule and not is_success
    limits = () if keeps_clients_out else outer_scope.blocks[0].find_all("limit_except")
    methods = all_of(map(exempt_methods, limits))
    for response_where, options in responses:
        if "refuse" not in options or _adds_header_to_errors(block):
            set_response_headers(server, options, scope)
        for advice in differences_of(line, options, server.listener.bind.port) if where else ():
            server.http.notes.add_for_line(line, advice)
        # Without this option, a request that is already at the target goes on to the next route.
        if options.get("redirect", "").startswith(("/", f"{constants['scheme']}://")) or (
            "redirect" in options and tests_client
        ):
            options["redirect_always"] = True
        for case in all_of([where, response_where, methods]):
            server.add_route((case,), options, scope)

    if set(test.strict) != set(where):  # The routes may not match the same requests as nginx did.
        is_approximated = where == test.approximate
        # These are the cases that nginx may have matched, and that no route above covers.
        covered = CaseIndex((case, None) for case in where)
        routed_cases = set(where)
        uncovered = [
            case
            for case in possible_cases(test.strict)
            if case not in routed_cases
            and all(intersect_cases(case, routed) != [case] for _, routed, _ in covered.near(case))
        ]
        if is_access_rule and uncovered:
            advice = APPROXIMATE_ADVICE if is_approximated else HOW_TO_REFUSE_ADVICE
            lost_rule = LostAccessRule(block, advice)
            server.fail_closed(possible_cases(all_of([tuple(uncovered), paths])), lost_rule)
            if is_success:
                # The approximate routes may give a 2xx to clients whom a later rule refused, so
                # move the refusal in front of them.
                server.routes.insert(first_index, server.routes.pop())
        elif is_approximated:
            server.http.notes.add_for_line(block, APPROXIMATE_ADVICE)
        else:
            _note_lost_if(server, block, line)
    return bool(responses) and responses[0][0] == ALWAYS == methods


def _adds_header_to_errors(block: Directive) -> bool:
    return any(header.words[2:] == ("always",) for header in block.find_all("add_header"))


def _responds(directive: Directive) -> bool:
    """Return whether a `return` or `rewrite` responds to clients, rather than change the path."""
    return directive.name == "return" or is_redirecting_rewrite(directive)


def _returns_success(block: Directive) -> bool:
    """Return whether a block has a `return` with a 2xx status."""
    return any(directive.value.startswith("2") for directive in block.find_all("return"))
