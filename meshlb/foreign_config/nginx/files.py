"""Converts files that nginx itself serves: `root` and `alias`, and the pages of `error_page`."""

import os
import re
from pathlib import Path
from typing import Final

from meshlb.core.protocols.http.file_response import MEDIA_TYPES
from meshlb.foreign_config.draft import Options, is_error_page
from meshlb.foreign_config.nginx.locations import expression_in, locations_of
from meshlb.foreign_config.nginx.pools import seconds_of
from meshlb.foreign_config.nginx.syntax import Directive, Scope
from meshlb.foreign_config.routing.header_fields import GOOD, edit_on_status

RUN: Final = (
    *("content_by_lua", "content_by_lua_block", "content_by_lua_file", "fastcgi_pass"),
    *("js_content", "memcached_pass", "perl", "scgi_pass", "uwsgi_pass"),
)
"""Directives by which an application answers over another protocol than HTTP."""

_OTHER_HANDLERS: Final = (
    *("api", "empty_gif", "grpc_pass", "proxy_pass", "return", "rewrite", "status"),
    *("stub_status", "upstream_conf", *RUN),
)

_TRIED: Final = frozenset(("$uri", "$uri/", "$uri/index.html", "$uri.html"))
"""Arguments of `try_files`, before the last one, for which meshlb looks as well."""
_QUERY: Final = re.compile(r"(?:\?|\$is_args).*\Z")


def files_for(scope: Scope) -> Options | None:
    """Return the options of a route to the files of a location.

    None if the location has no files, or does more than send them.
    """
    location = scope.blocks[0]
    if any(location.all(*_OTHER_HANDLERS)) or _inherits_alias(scope):
        return None
    tries = location.last("try_files")
    index = index_names(scope)
    is_exact = location.words[:1] == ("=",)
    if "index.html" not in index and not is_exact:
        return None
    scope.group("alias")
    alias = location.last("alias")
    folder = scope.value("root").rstrip("/")
    options: Options | None = {"files": folder} if _is_folder(folder) else None
    if alias is not None:
        options = _aliased(alias.value, location) if location.words else None
    if options is None:
        return None
    if scope.value("autoindex") == "on" and (tries is None or "$uri/" in tries.words):
        options["listing"] = True
    *tried, last = (tries and tries.words) or ("=404",)
    folder = options["files"]
    if tried and (page := _page(tried[0], scope, folder)):
        return {"files": folder, "rewrite": f"/{page}"}
    if last == "=404" and tried and tried[-1].startswith("/"):
        last = tried.pop()  # The page exists, so nginx never reaches the last argument.
    if not _TRIED.issuperset(tried) or (tried and "$uri" not in tried):
        return None
    if "$uri.html" in tried:
        options["ending"] = ".html"
    if last == "=404":
        return options
    page = _page(last, scope, folder) if "$uri" in tried else ""
    return {**options, "fallback": page} if page else None


def index_names(scope: Scope) -> list[str]:
    """Return the files that nginx tries for a folder."""
    return [word for each in scope.group("index") for word in each.words] or ["index.html"]


def _inherits_alias(scope: Scope) -> bool:
    nearest = scope.peek("alias", "root")
    return any(each.name == "alias" for each in nearest) and not scope.blocks[0].last("alias")


def files_before(scope: Scope) -> Options:
    """Return the options for the files that a location tries before it passes a request on."""
    tries = scope.blocks[0].last("try_files")
    folder = scope.value("root").rstrip("/")
    if tries is None or scope.peek("alias") or not _is_folder(folder):
        return {}
    tried = frozenset(tries.words[:-1])
    has_pages = tried > {"$uri"} or not os.path.exists(os.path.join(folder, "index.html"))
    if not ("$uri" in tried <= _TRIED and has_pages):
        return {}
    return {"files": folder, **({"ending": ".html"} if "$uri.html" in tried else {})}


def _page(target: str, scope: Scope, folder: str) -> str:
    """Return the file in `folder` that a server sends for the path `target`; empty if none."""
    page = _file_at(_QUERY.sub("", target), scope)
    if page is None or not os.path.isfile(page) or not page.is_relative_to(folder):
        return ""
    return str(page.relative_to(folder))


def _aliased(target: str, location: Directive) -> Options | None:
    """Return the options for the `alias` of a location."""
    *modifiers, path = location.words
    if (expression := expression_in(location)) is not None:
        folder = target.partition("$")[0].rpartition("/")[0]
        rewrite = expression.rewrite_to(target.removeprefix(folder))
        is_good = "$" in target and _is_folder(folder)
        return {"files": folder, **rewrite} if rewrite and is_good else None
    options: Options = {}
    if modifiers == ["="]:
        target, _, file = target.rpartition("/")
        before, _, name = path.rpartition("/")
        if name != file:
            before = ""
            options = {"rewrite": f"/{file}"}
    elif path.endswith("/") > target.endswith("/"):
        return None
    else:
        before = path.rstrip("/")
    folder = target.rstrip("/")
    options |= {"files": folder, **({"strip_prefix": before} if before else {})}
    return options if _is_folder(folder) else None


def media_type_of(scope: Scope) -> str:
    """Return the media type that nginx gives a text: by the suffix of the path, or the default."""
    name = "".join(scope.blocks[0].words[-1:]).rpartition("/")[2]
    known = MEDIA_TYPES.get(name.rpartition(".")[2].lower(), "") if "." in name else ""
    return known.partition(";")[0] or scope.value("default_type") or "text/plain"


def _is_folder(path: str) -> bool:
    """Return whether `path` is a folder other than `/`, which callers have stripped to nothing."""
    return path.startswith("/") and "$" not in path and os.path.isdir(path)


def pages_for(scope: Scope) -> Options:
    """Return the valid pages that `error_page` names for a block, by status."""
    pages: Options = {}
    for each in scope.peek("error_page"):
        if (path := page_of(each, scope)) is not None:
            pages |= dict.fromkeys(each.words[:-1], str(path))
    return pages


def page_of(directive: Directive, scope: Scope) -> Path | None:
    """Return the file that an `error_page` in force in `scope` sends; None if it sends none."""
    *statuses, target = directive.words or ("",)
    path = _file_at(target, scope) if statuses else None
    is_page = path is not None and all(is_error_page(each, str(path)) for each in statuses)
    return path if is_page else None


def _file_at(target: str, scope: Scope) -> Path | None:
    """Return the file that a server sends for the path `target`; None if something else answers."""
    if not target.startswith("/") or "$" in target:
        return None
    server = next(
        (Scope(scope.blocks[n:]) for n, each in enumerate(scope.blocks) if each.name == "server"),
        scope,
    )
    there = locations_of(server).find(target) or server
    block = there.blocks[0]
    if any(block.all(*_OTHER_HANDLERS)):
        return None
    if (alias := block.last("alias")) is None:
        name = there.value("root") + target
    elif block.words:
        name = alias.value + target.removeprefix(block.words[-1])
    else:
        return None  # nginx allows an alias only in a location.
    return Path(name) if name.startswith("/") and "$" not in name else None


def lifetime_of(directive: Directive) -> str:
    """Return the `Cache-Control` that an `expires` sets; empty if it has no fixed value."""
    match [word.lower() for word in directive.words]:
        case ["epoch"]:
            return "no-cache"
        case ["max"]:
            return "max-age=315360000"
        case [text] if text.startswith("-"):
            return "no-cache" if seconds_of(text[1:]) is not None else ""
        case [text] if (seconds := seconds_of(text)) is not None:
            return f"max-age={seconds:.0f}"
    return ""


def edit_lifetime(options: Options, scope: Scope) -> None:
    """Set how long clients may cache successful responses, as the `expires` in force does."""
    for order in scope.peek("expires"):
        if value := lifetime_of(order):
            edit_on_status(options, GOOD, "set_response", "Cache-Control", value)
            scope.usage.mark(order, at=scope.place)
