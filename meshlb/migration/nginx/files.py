"""Converts files that nginx itself serves: `root` and `alias`, and the pages of `error_page`.

A `Scope` is a block and those around it, innermost first. Its `peek` returns the directives in
force; its `use_…` methods also mark them as converted, so that they get no note for the user.
"""

import os
from pathlib import Path
from typing import Final

from meshlb.core.protocols.http.file_response import MEDIA_TYPES
from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.templates import literal_prefix, path_in, variables_in
from meshlb.migration.draft import Options, is_valid_error_page
from meshlb.migration.nginx.locations import Locations, location_regex
from meshlb.migration.nginx.pools import seconds_of
from meshlb.migration.nginx.syntax import Scope
from meshlb.migration.routing.header_fields import NGINX_SUCCESS_STATUSES, edit_on_status

NON_HTTP_HANDLERS: Final = (
    *("content_by_lua", "content_by_lua_block", "content_by_lua_file", "fastcgi_pass"),
    *("js_content", "memcached_pass", "perl", "scgi_pass", "uwsgi_pass"),
)
"""Directives by which an application responds without being an HTTP backend."""

_OTHER_HANDLERS: Final = (
    *("api", "empty_gif", "grpc_pass", "proxy_pass", "return", "rewrite", "status"),
    *("stub_status", "upstream_conf", *NON_HTTP_HANDLERS),
)
"""Directives that make a location do something other than send files."""

_SUPPORTED_CANDIDATES: Final = frozenset(("$uri", "$uri/", "$uri/index.html", "$uri.html"))
"""The arguments of `try_files`, before the last one, that a route with `files` can try too."""


def static_file_options(scope: Scope, locations: Locations, server: Scope) -> Options | None:
    """Return the options of a route that serves the static files of a location.

    None means that the location has no files, does more than send them, or looks them up in a way
    that a route cannot. `locations` are all those of the `server`.
    """
    location = scope.blocks[0]
    if any(location.find_all(*_OTHER_HANDLERS)) or _inherits_alias(scope):
        return None
    try_files = location.find_last("try_files")
    index_files = index_names(scope)
    is_exact = location.words[:1] == ("=",)
    if "index.html" not in index_files and not is_exact:
        return None  # meshlb knows no index page other than `index.html`.

    scope.use_all("alias")  # This only marks the directive as used.
    alias = location.find_last("alias")
    folder = scope.use_value("root").rstrip("/")
    options: Options | None = {"files": folder} if _is_folder(folder) else None
    if alias is not None:
        options = _alias_options(alias.value, location) if location.words else None
    if options is None:
        return None
    if scope.use_value("autoindex") == "on" and (try_files is None or "$uri/" in try_files.words):
        options["listing"] = True

    # `try_files A B C` sends the first of A and B that exists, and otherwise falls back to C.
    *candidates, fallback = (try_files and try_files.words) or ("=404",)
    folder = options["files"]
    if candidates and (
        page := _relative_file(_file_at(path_in(candidates[0]), locations, server), folder)
    ):
        # The first candidate is a fixed file that exists, so every request gets it.
        return {"files": folder, **_rewrite_to(page)}
    if fallback == "=404" and candidates and candidates[-1].startswith("/"):
        fallback = candidates.pop()  # A fixed page before `=404` is the real fallback.
    if not _SUPPORTED_CANDIDATES.issuperset(candidates) or (
        candidates and "$uri" not in candidates
    ):
        return None
    if "$uri.html" in candidates:
        # The route then also tries each path with this suffix.
        options["ending"] = ".html"
    if fallback == "=404":
        return options
    page = _relative_file(_file_at(path_in(fallback), locations, server), folder)
    return {**options, "fallback": page} if page and "$uri" in candidates else None


def index_names(scope: Scope) -> list[str]:
    """Return the files that nginx tries for a folder."""
    names = [word for directive in scope.use_all("index") for word in directive.words]
    return names or ["index.html"]


def _inherits_alias(scope: Scope) -> bool:
    nearest = scope.peek("alias", "root")
    alias_in_force = any(directive.name == "alias" for directive in nearest)
    return alias_in_force and not scope.blocks[0].find_last("alias")


def files_before_backend(scope: Scope) -> Options:
    """Return the options for the files that a location tries before it passes a request on.

    The result is empty if there are no such files, or if a route cannot try the same ones.
    """
    try_files = scope.blocks[0].find_last("try_files")
    folder = scope.use_value("root").rstrip("/")
    if try_files is None or scope.peek("alias") or not _is_folder(folder):
        return {}

    candidates = frozenset(try_files.words[:-1])
    # With only `$uri`, nginx passes a request for `/` on, but meshlb would send its `index.html`.
    treats_index_alike = candidates > {"$uri"} or not os.path.exists(
        os.path.join(folder, "index.html")
    )
    if not ("$uri" in candidates and candidates <= _SUPPORTED_CANDIDATES and treats_index_alike):
        return {}
    return {"files": folder, **({"ending": ".html"} if "$uri.html" in candidates else {})}


def _relative_file(page: Path | None, folder: str) -> str:
    """Return the name of `page` within `folder`; empty if it is not a file there."""
    if page is None or not os.path.isfile(page) or not page.is_relative_to(folder):
        return ""
    return str(page.relative_to(folder))


def _rewrite_to(file_name: str) -> Options:
    """Return the option that serves one file, whose braces must not become placeholders."""
    return {"rewrite": "/" + file_name.replace("{", "%7B").replace("}", "%7D")}


def _alias_options(target: str, location: Directive) -> Options | None:
    """Return the options for `alias target` in a location; None if a route cannot have them."""
    *modifiers, path = location.words
    if (expression := location_regex(location)) is not None:
        # `alias /srv/img/$1` is split into the fixed folder `/srv/img` and the rewrite `/$1`.
        folder = literal_prefix(target).rpartition("/")[0]
        rewrite = expression.rewrite_to(target.removeprefix(folder))
        is_valid = variables_in(target) and _is_folder(folder)
        return {"files": folder, **rewrite} if rewrite and is_valid else None

    options: Options = {}
    if modifiers == ["="]:  # The alias of an exact location names one file.
        target, _, file_name = target.rpartition("/")
        prefix, _, requested_name = path.rpartition("/")
        if requested_name != file_name:
            prefix = ""
            options = _rewrite_to(file_name)
    elif path.endswith("/") and not target.endswith("/"):
        return None  # nginx would append the rest of the path to the folder's name, without a `/`.
    else:
        prefix = path.rstrip("/")
    folder = target.rstrip("/")
    options |= {"files": folder, **({"strip_prefix": prefix} if prefix else {})}
    return options if _is_folder(folder) else None


def media_type_of(scope: Scope) -> str:
    """Return the media type of a `return`'s text: by the location's suffix, or the default.

    With `add_header Content-Type`, nginx sends a second type, and clients heed the last one.
    """
    for header in reversed(scope.peek("add_header")):
        if header.value.lower() == "content-type" and not variables_in(header.text):
            return "".join(header.words[1:2]).partition(";")[0]
    location = next(block for block in scope.blocks if block.name != "if")
    name = "".join(location.words[-1:]).rpartition("/")[2]
    by_suffix = MEDIA_TYPES.get(name.rpartition(".")[2].lower(), "") if "." in name else ""
    return by_suffix.partition(";")[0] or scope.use_value("default_type") or "text/plain"


def _is_folder(path: str) -> bool:
    """Return whether `path` is an absolute path without variables that names an existing folder.

    Callers strip final slashes, so `/` arrives as an empty text, and is never served.
    """
    return path.startswith("/") and not variables_in(path) and os.path.isdir(path)


def error_pages_for(scope: Scope, locations: Locations, server: Scope) -> Options:
    """Return the files that the `error_page`s in force name, by status, if meshlb can send them."""
    pages: Options = {}
    for directive in scope.peek("error_page"):
        if (path := error_page_file(directive, locations, server)) is not None:
            pages |= dict.fromkeys(directive.words[:-1], str(path))
    return pages


def error_page_file(directive: Directive, locations: Locations, server: Scope) -> Path | None:
    """Return the file that an `error_page` of `server` sends; None if it sends none."""
    *statuses, target = directive.words or ("",)
    path = _file_at(target, locations, server) if statuses else None
    is_valid = path is not None and all(
        is_valid_error_page(status, str(path)) for status in statuses
    )
    return path if is_valid else None


def _file_at(target: str, locations: Locations, server: Scope) -> Path | None:
    """Return the file that a server sends for the path `target`; None if something else answers."""
    if not target.startswith("/") or variables_in(target):
        return None
    target_scope = locations.find(target) or server
    block = target_scope.blocks[0]
    if any(block.find_all(*_OTHER_HANDLERS)):
        return None
    if (alias := block.find_last("alias")) is None:
        file_path = "".join(root.value for root in target_scope.peek("root")[-1:]) + target
    elif block.words:
        file_path = alias.value + target.removeprefix(block.words[-1])
    else:
        return None  # nginx allows an alias only in a location.
    return Path(file_path) if file_path.startswith("/") and not variables_in(file_path) else None


def cache_control_of(directive: Directive) -> str:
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


def set_cache_control(options: Options, scope: Scope) -> None:
    """Set how long clients may cache successful responses, as the `expires` in force does."""
    for directive in scope.peek("expires"):
        if value := cache_control_of(directive):
            edit_on_status(options, NGINX_SUCCESS_STATUSES, "set_response", "Cache-Control", value)
            scope.use(directive)
