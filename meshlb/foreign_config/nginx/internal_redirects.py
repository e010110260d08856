"""Follows nginx's internal redirects, to find the access rules that a single route would skip.

After `rewrite`, `try_files` or `index`, nginx looks for a location again, and applies its rules
too. In meshlb a request takes only one route. So if `/old` is rewritten to a protected `/admin`,
`/old` is closed; `server_draft` defines that term.
"""

import os
import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import takewhile
from typing import Final

from meshlb.core.expressions import path_expression_of
from meshlb.foreign_config.draft import NOT_FOUND, Options, refusal
from meshlb.foreign_config.nginx import files as nginx_files
from meshlb.foreign_config.nginx.access import hidden_addresses, refuses, restrictions
from meshlb.foreign_config.nginx.conditions import certain, escaped
from meshlb.foreign_config.nginx.directives import Loss
from meshlb.foreign_config.nginx.locations import (
    LocationRule,
    all_within,
    expression_in,
    paths_matching,
)
from meshlb.foreign_config.nginx.redirects import redirects
from meshlb.foreign_config.nginx.server_draft import EVERYBODY, ServerDraft
from meshlb.foreign_config.nginx.syntax import Directive, Scope
from meshlb.foreign_config.routing.criteria import (
    NEVER,
    Condition,
    Criterion,
    all_of,
    any_of,
    one_of,
)

INTERNAL_REDIRECTS_MAX: Final = 10
"""The most internal redirects in a row, as in nginx. A longer chain is noted and left out."""

_SEARCHES_AGAIN: Final = (
    "nginx looked for a location again, and applied its rules, but a request takes only one route: "
    "add them to this one"
)
_FOLDERS: Final = one_of([Criterion("path_regex", "/$")])


def _locations_for(
    server: ServerDraft, where: Condition, after: LocationRule | None = None
) -> Iterator[Scope]:
    """Yield the locations that may answer the requests of `where`."""
    for rule in server.rules[server.rules.index(after) + 1 if after else 0 :]:
        server.count_steps(1)
        both = all_of([where, rule.where])
        if both and not rule.folder and (after is None or certain(both)):
            yield rule.scope
            if both == where:
                return


def has_stricter_rules(
    server: ServerDraft,
    scopes: Iterable[Scope],
    where: Condition,
    after: LocationRule | None = None,
) -> bool:
    """Return whether `scopes` have access rules that a location for `where` lacks."""
    needed = set().union(*map(restrictions, scopes))
    return bool(needed) and any(
        needed - restrictions(e) for e in _locations_for(server, where, after)
    )


def _locations_for_target(server: ServerDraft, target: str) -> Iterator[Scope]:
    """Yield the locations for the path `target`, and those to which they pass requests on."""
    targets = [target]
    for text in targets:
        if re.match(r"@.*\$|\$(?!\d|(?:request_)?uri)", text):
            targets += [name for name in server.named if name not in targets]
        path, rest, _ = re.split(r"\?|\$is_args", text)[0].partition("$")
        test = Criterion("path", escaped(path or "/") + "*" * len(rest), is_exact=not rest)
        for scope in (
            [server.named[text]] if text in server.named else _locations_for(server, one_of([test]))
        ):
            yield scope
            for each in scope.blocks[0].all("rewrite", "try_files"):
                server.count_steps(1)
                new = "".join(each.words[1:2] if each.name == "rewrite" else each.words[-1:])
                if new[:1] in "/@$" and new not in targets and _passes_on(each, test):
                    targets.append(new)


def close_if_server_refuses(
    server: ServerDraft, line: Directive, path: str, where: Condition
) -> None:
    """Close `where` if an `if` of the server refuses the `path` of an internal redirect."""
    moved = server.variables.branch(hidden_addresses(server.scope, server.listener.options))
    moved.assign("uri", re.split(r"\?|\$is_args", path)[0], EVERYBODY)
    for each in server.scope.blocks[0].all("if"):
        server.count_steps(1)
        is_about_path = re.search(r"\$(?:document_)?uri\b", each.text) and refuses(each)
        if is_about_path and (test := certain(moved.condition_of(each).strict)):
            server.close(all_of([where, test]), Loss(line, _SEARCHES_AGAIN))


def close_if_target_restricted(
    server: ServerDraft, line: Directive, target: str, scope: Scope, where: Condition
) -> bool:
    """Close `where`, and return True, if a location for the path `target` has other rules."""
    found = [*_locations_for_target(server, target)]
    needed = set().union(*map(restrictions, found))
    if scope is server.scope:
        is_lost = has_stricter_rules(server, found, where)
    else:  # The same `if` may refuse the new path.
        is_lost = bool(needed - {e for e in restrictions(scope) if "$uri" not in e[0]})
    if is_lost:
        is_sure = any(restrictions(each, surely=True) for each in found)
        server.close(where, Loss(line, _SEARCHES_AGAIN, not is_sure))
    return is_lost


def follow_fallback_and_index(
    server: ServerDraft, scope: Scope, here: Condition, options: Options
) -> None:
    """Handle the files for which nginx looks for a location again: a fallback, and an index."""
    tries = scope.blocks[0].last("try_files")
    if tries and "fallback" in options and (page := tries.words[-1]).startswith("/"):
        there = server.locations.find(page.partition("?")[0]) or server.scope
        close_if_server_refuses(server, tries, page, here)
        is_closed = close_if_target_restricted(server, tries, page, scope, here)
        if not is_closed and _edits(there) != _edits(scope):
            server.http.notes.about(tries, _SEARCHES_AGAIN)
    if tries and "$uri/" not in tries.words:
        if tries.words[:1] == ("$uri",) and {*tries.words} <= {"$uri", "$uri.html", "=404"}:
            server.add(all_of([here, _FOLDERS]), refusal(NOT_FOUND), scope)
            return
        if options.get("fallback", "index.html") != "index.html" and os.path.exists(
            f"{options['files']}/index.html"
        ):
            server.http.notes.about(tries, "a folder gets its `index.html`")
        if "$uri" not in tries.words or "$uri/index.html" in tries.words:
            return
    names = nginx_files.index_names(scope)
    earlier = [*takewhile(lambda name: name != "index.html", names)]
    earlier = [name for name in earlier if os.path.isfile(f"{options['files']}/{name}")]
    for line in scope.peek("index") if earlier else ():
        server.http.notes.about(line, "a folder gets its `index.html`")
    block = scope.blocks[0]
    folder = "".join(block.words[-1:]).rstrip("/") if "~" not in block.value else ""
    close_if_server_refuses(server, block, f"{folder}/index.html", all_of([here, _FOLDERS]))
    if block.value in ("=", "~", "~*") and re.search(
        r"/[?)]*\$" if "~" in block.value else "/$", text := block.words[-1]
    ):
        # The location may match a folder, but not the files in it.
        page = f"{text}index.html" if block.value == "=" else "/$1"
        line = replace(block, name="the index page of location")
        close_if_target_restricted(server, line, page, scope, all_of([here, _FOLDERS]))
    for there in all_within(server.scope):
        folders = any_of(_folders_led_to(there, name) for name in (*earlier, "index.html"))
        if not (where := all_of([here, folders])):
            continue
        line = replace(there.blocks[0], name="the index page in location")
        if restrictions(there) - restrictions(scope):
            server.close(where, Loss(line, _SEARCHES_AGAIN))
        elif _edits(there) != _edits(scope) and (not tries or "$uri/" in tries.words):
            server.http.notes.about(line, _SEARCHES_AGAIN)


def fallback_of(server: ServerDraft, scope: Scope) -> tuple[Directive, Scope] | None:
    """Return the location that gets requests for missing files, and the line that says so."""
    location = scope.blocks[0]
    for each in (*reversed(list(location.all("try_files"))), *location.all("error_page")):
        target = "".join(each.words[-1:])
        if each.name == "error_page" and "404" not in each.words:
            continue
        if target.startswith("=") and target != "=404":
            return None
        if (there := server.named.get(target)) is not None:
            return each, there
        if each.name == "try_files" and target.startswith("/"):
            there = server.locations.find(re.split(r"[?$]", target)[0])
            if there and there is not scope and any(there.blocks[0].all("proxy_pass")):
                return each, there
        if target != "=404":
            break
    return None


def _passes_on(line: Directive, path: Criterion) -> bool:
    """Return whether a `try_files` or `rewrite` may pass the requests for `path` on."""
    if line.name == "try_files":
        return True
    stays = redirects(line) or line.words[2:] == ("break",)
    return not stays and bool(all_of([one_of([path]), paths_matching(line.value)]))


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
