"""Follows nginx's internal redirects, to find the access rules that a single route would skip.

After `rewrite`, `try_files` or `index`, nginx looks for a location again, and applies its rules
too. In meshlb a request takes only one route. So if `/old` is rewritten to a protected `/admin`,
the import fails closed: it refuses the requests for `/old`, and tells the user why in a note.

A `Scope` is a block and those around it, innermost first. `where` and `in_location` are conditions
for requests. `certain_cases` keeps those alternatives of a condition that routes can test.
"""

import os
import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import takewhile
from typing import Final

from meshlb.core.expressions import path_expression_of
from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.templates import literal_prefix, path_in, variables_in
from meshlb.migration.draft import NOT_FOUND, Options, refusal_option
from meshlb.migration.nginx import files as nginx_files
from meshlb.migration.nginx.access import (
    differing_address_variables,
    may_refuse,
)
from meshlb.migration.nginx.conditions import certain_cases, escape_path
from meshlb.migration.nginx.directives import LostAccessRule
from meshlb.migration.nginx.locations import (
    LocationRule,
    all_locations_in,
    location_regex,
)
from meshlb.migration.nginx.redirects import is_redirecting_rewrite
from meshlb.migration.nginx.server_draft import UNCONDITIONAL, ServerDraft
from meshlb.migration.nginx.syntax import Scope
from meshlb.migration.routing.criteria import (
    NEVER,
    Condition,
    Criterion,
    all_of,
    any_of,
    one_of,
)
from meshlb.migration.routing.ordered_rules import CaseIndex

INTERNAL_REDIRECTS_MAX: Final = 10
"""The most internal redirects in a row, as in nginx. A longer chain is noted and left out."""

_INTERNAL_REDIRECT_ADVICE: Final = (
    "nginx looked for a location again, and applied its rules, but a request takes only one route: "
    "add them to this one"
)
_IS_FOLDER: Final = one_of([Criterion("path_regex", "/$")])
"""The condition that a request is for a folder, that is, its path ends with `/`."""


def _locations_for(
    server: ServerDraft, where: Condition, after: LocationRule | None = None
) -> Iterator[Scope]:
    """Yield the locations that may answer the requests that meet `where`.

    With `after`, only the later rules count, and only those that routes can express.
    """
    start = server.location_rules.index(after) + 1 if after else 0
    indexes = {index for case in where for *_, index in server.rules_by_path.near(case)}
    for rule in (server.location_rules[index] for index in sorted(indexes) if index >= start):
        overlap = all_of([where, rule.where])
        # A rule with `slashless_path` redirects `/app` to `/app/`, and so leads there too.
        if overlap and (after is None or (certain_cases(overlap) and not rule.slashless_path)):
            yield rule.scope
            if overlap == where and not rule.slashless_path:
                return  # This location takes all of the requests.


def has_stricter_rules(
    server: ServerDraft,
    scopes: Iterable[Scope],
    where: Condition,
    after: LocationRule | None = None,
) -> bool:
    """Return whether `scopes` have access rules that a location for `where` lacks.

    With `after`, only the locations that come after that rule are compared.
    """
    required_rules = set().union(*map(server.access_rules, scopes))
    return bool(required_rules) and any(
        required_rules - server.access_rules(location)
        for location in _locations_for(server, where, after)
    )


def locations_for_target(server: ServerDraft, target: str) -> Iterator[Scope]:
    """Yield the locations for the path `target`, and those to which they pass requests on."""
    targets = [target]
    for text in targets:  # The loop appends further targets, and so visits them too.
        if re.match(r"@.*\$|\$(?!\d|(?:request_)?uri)", text):
            # The variable in this target may spell the name of any named location.
            targets += [name for name in server.named_locations if name not in targets]

        # From the first variable on, the path may be anything.
        wildcard = "*" if variables_in(path_in(text)) else ""
        path = escape_path(literal_prefix(path_in(text)) or "/")
        path_criterion = Criterion("path", path + wildcard, is_exact=not wildcard)
        for scope in (
            [server.named_locations[text]]
            if text in server.named_locations
            else _locations_for(server, one_of([path_criterion]))
        ):
            yield scope
            rewrites = server.rewrites_for(scope.blocks[0], one_of([path_criterion]))
            for directive in (*rewrites, *scope.blocks[0].find_all("try_files")):
                next_target = "".join(
                    directive.words[1:2] if directive.name == "rewrite" else directive.words[-1:]
                )
                if (
                    next_target[:1] in "/@$"
                    and next_target not in targets
                    and (directive.name == "try_files" or _searches_again(directive))
                ):
                    targets.append(next_target)


def refuse_if_server_refuses(
    server: ServerDraft, directive: Directive, path: str, where: Condition
) -> None:
    """Refuse the requests of `where` that an `if` of the server refuses after a redirect.

    `directive` redirects them internally to `path`, whereupon nginx runs the server's `if`s again.
    """
    # Work on a copy of the variables, in which `$uri` is the new path.
    variables = server.variables.branch(
        differing_address_variables(server.scope, server.listener.options)
    )
    variables.assign("uri", path_in(path), UNCONDITIONAL)
    for if_block in server.scope.blocks[0].find_all("if"):
        refuses_by_path = "uri" in variables_in(if_block.text) and may_refuse(if_block)
        # The `strict` form of a condition is unknown wherever routes may differ from nginx.
        if refuses_by_path and (refused := certain_cases(variables.condition_of(if_block).strict)):
            server.fail_closed(
                all_of([where, refused]), LostAccessRule(directive, _INTERNAL_REDIRECT_ADVICE)
            )


def refuse_if_target_restricted(
    server: ServerDraft, directive: Directive, target: str, scope: Scope, where: Condition
) -> bool:
    """Refuse the requests of `where` if their internal redirect leads to further access rules.

    `directive`, which is in `scope`, redirects them to the path `target`. Returns whether they are
    refused.
    """
    target_scopes = [*locations_for_target(server, target)]
    target_rules = set().union(*map(server.access_rules, target_scopes))
    if scope is server.scope:
        # The server rewrites before a location is chosen. A route sees only the old path, so
        # compare with the locations for that one.
        skips_rules = has_stricter_rules(server, target_scopes, where)
    else:
        # A rule that tests `$uri` does not count as applied: it may refuse the new path.
        skips_rules = bool(
            target_rules
            - {rule for rule in server.access_rules(scope) if "uri" not in variables_in(rule[0])}
        )
    if skips_rules:
        server.fail_closed(where, LostAccessRule(directive, _INTERNAL_REDIRECT_ADVICE))
    return skips_rules


def follow_fallback_and_index(
    server: ServerDraft, scope: Scope, in_location: Condition, options: Options
) -> None:
    """Check the internal redirects of a location with files: to a fallback, and to an index page.

    nginx looks for a location again for both, whereas the route with `options` just sends the file.
    Requests that would skip an access rule in this way are refused. Other differences become notes.
    """
    try_files = scope.blocks[0].find_last("try_files")
    if try_files and "fallback" in options and (page := try_files.words[-1]).startswith("/"):
        target_scope = server.locations.find(page.partition("?")[0]) or server.scope
        refuse_if_server_refuses(server, try_files, page, in_location)
        is_refused = refuse_if_target_restricted(server, try_files, page, scope, in_location)
        if not is_refused and _response_directives(target_scope) != _response_directives(scope):
            server.http.notes.add_for_line(try_files, _INTERNAL_REDIRECT_ADVICE)

    if try_files and "$uri/" not in try_files.words:
        # Without `$uri/`, nginx does not look for an index page, but meshlb does.
        if try_files.words[:1] == ("$uri",) and {*try_files.words} <= {"$uri", "$uri.html", "=404"}:
            server.add_route(all_of([in_location, _IS_FOLDER]), refusal_option(NOT_FOUND), scope)
            return
        has_other_fallback = options.get("fallback", "index.html") != "index.html"
        if has_other_fallback and os.path.exists(f"{options['files']}/index.html"):
            server.http.notes.add_for_line(try_files, "a folder gets its `index.html`")
        if "$uri" not in try_files.words or "$uri/index.html" in try_files.words:
            return

    # meshlb knows only `index.html`, but nginx prefers the files that `index` lists before it.
    names = nginx_files.index_names(scope)
    preferred_indexes = [*takewhile(lambda name: name != "index.html", names)]
    preferred_indexes = [
        name for name in preferred_indexes if os.path.isfile(f"{options['files']}/{name}")
    ]
    if preferred_indexes:
        for directive in scope.peek("index"):
            server.http.notes.add_for_line(directive, "a folder gets its `index.html`")

    block = scope.blocks[0]
    modifier = block.value  # Or the path, if the location has no modifier.
    folder = "".join(block.words[-1:]).rstrip("/") if "~" not in modifier else ""
    refuse_if_server_refuses(
        server, block, f"{folder}/index.html", all_of([in_location, _IS_FOLDER])
    )
    if modifier in ("=", "~", "~*"):
        text = block.words[-1]
        ends_with_slash = re.search(r"/[?)]*\$" if "~" in modifier else "/$", text)
        if ends_with_slash:
            # The location may match a folder, but not the files in it. For a regex, the index
            # page may have any path.
            page = f"{text}index.html" if modifier == "=" else "/$1"
            directive = replace(block, name="the index page of location")  # This is for the note.
            refuse_if_target_restricted(
                server, directive, page, scope, all_of([in_location, _IS_FOLDER])
            )

    # Another location, such as `~ \.html$`, may get the index pages of this one's folders.
    pages = (*preferred_indexes, "index.html")
    if pages not in server.locations_with_index:
        server.locations_with_index[pages] = CaseIndex(
            (case, location)
            for location in all_locations_in(server.scope)
            for case in any_of(_folders_with_index_in(location, name) for name in pages)
        )
    index = server.locations_with_index[pages]
    for _, folders, target_scope in (near for case in in_location for near in index.near(case)):
        if not (where := all_of([in_location, (folders,)])):
            continue
        directive = replace(target_scope.blocks[0], name="the index page in location")
        if server.access_rules(target_scope) - server.access_rules(scope):
            server.fail_closed(where, LostAccessRule(directive, _INTERNAL_REDIRECT_ADVICE))
        elif _response_directives(target_scope) != _response_directives(scope) and (
            not try_files or "$uri/" in try_files.words
        ):
            server.http.notes.add_for_line(directive, _INTERNAL_REDIRECT_ADVICE)


def fallback_of(server: ServerDraft, scope: Scope) -> tuple[Directive, Scope] | None:
    """Return where a location passes the requests for missing files on to.

    That is (the `try_files` or `error_page 404` that says so, the other location). It is None
    unless the target is a named location, or another location with `proxy_pass`.
    """
    location = scope.blocks[0]
    for directive in (
        *reversed(list(location.find_all("try_files"))),
        *location.find_all("error_page"),
    ):
        target = "".join(directive.words[-1:])
        if directive.name == "error_page" and "404" not in directive.words:
            continue
        if target.startswith("=") and target != "=404":
            return None
        if (target_scope := server.named_locations.get(target)) is not None:
            return directive, target_scope
        if directive.name == "try_files" and target.startswith("/"):
            target_scope = server.locations.find(literal_prefix(path_in(target)))
            if (
                target_scope
                and target_scope is not scope
                and any(target_scope.blocks[0].find_all("proxy_pass"))
            ):
                return directive, target_scope
        if target != "=404":  # Only after `=404` does nginx go on to an `error_page 404`.
            break
    return None


def _searches_again(rewrite: Directive) -> bool:
    """Return whether nginx looks for a location again after a `rewrite`."""
    return not is_redirecting_rewrite(rewrite) and rewrite.words[2:] != ("break",)


def _response_directives(scope: Scope) -> list[str]:
    """Return the texts of the directives, other than access rules, that shape a response."""
    names = ("add_header", "expires", "limit_req", "proxy_pass", "return")
    return [directive.text for name in names for directive in scope.peek(name)]


def _folders_with_index_in(location: Scope, index: str) -> Condition:
    """Return the folders that `location` may match once the file name `index` is appended."""
    block = location.blocks[0]
    text = "".join(block.words[-1:])
    if (expression := location_regex(block)) is None:
        # A prefix or an exact path has to end with the file's name, or with its beginning.
        folder, _, last_segment = text.rpartition("/")
        matches_index = last_segment == index or (
            last_segment and index.startswith(last_segment) and block.value != "="
        )
        return one_of(
            [Criterion("path", f"{escape_path(folder)}/", is_exact=True)] if matches_index else ()
        )

    # For a regex, this is a guess: try some folders, and look for the file's extension in it.
    compiled = path_expression_of(expression.text)
    # `beginning` is the literal prefix of every match, in lower case.
    folder = compiled.beginning.decode(errors="replace").rpartition("/")[0]
    samples = [
        f"{folder}/",
        f"{folder}/a/",
        *(f"/{word}/" for word in re.findall(r"\w[\w/-]*\w", text)),
    ]
    matches_index = any(
        compiled.matches((sample + index).encode()) and not compiled.matches(sample.encode())
        for sample in samples
    )
    all_subfolders = one_of([Criterion("path_regex", f"(?i)^{re.escape(folder)}(?:/.*)?/$")])
    extension = index.rpartition(".")[2]
    if matches_index or re.search(rf"\b{re.escape(extension)}\b", text):
        return all_subfolders
    return NEVER
