"""Translates the blocks of a snippet into routes, in the order of nginx's phases.

nginx first runs `if`, `return` and `rewrite` in the order of the text, then tests `allow` and
`deny`, and then asks the pods. The headers are those of the last `if` that was true. So

    deny 192.0.2.1;  if ($host = old.example) { return 410; }  add_header X-A b;

becomes three routes: 410 for that host, 403 for that client, and one to the pods.

A `location` never leads to the pods: if it has no answer, clients get 404, as in ingress-nginx.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import field
from itertools import islice
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.logins import LoginService
from meshlb.kubernetes.translation.objects import Options, RejectedError
from meshlb.kubernetes.translation.snippets import actions, directives
from meshlb.kubernetes.translation.snippets.conditions import both, if_condition, location_match
from meshlb.kubernetes.translation.snippets.directives import UnsupportedError
from meshlb.kubernetes.translation.snippets.headers import HeaderEdits, is_sent_anyway
from meshlb.kubernetes.translation.snippets.login import login_of
from meshlb.records import dataclass

SNIPPET_ROUTES_MAX: Final = 512
"""The most routes for one snippet. With more, its Ingress is rejected."""

ADDRESS_RULES_MAX: Final = 512
"""The most `allow` and `deny` in one block, which each path repeats. More reject the Ingress."""

_SCRIPT: Final = frozenset(("if", "return", "rewrite"))
_IN_ANY_BLOCK: Final = _SCRIPT | directives.HEADER_EDITS | {"allow", "deny", "default_type"}
_NAMES_BY_BLOCK: Final = {
    directives.SERVER_SNIPPET: _IN_ANY_BLOCK | {"auth_request", "location"},
    directives.LOCATION_SNIPPET: _IN_ANY_BLOCK | {"limit_except", "location"},
    "location": _IN_ANY_BLOCK | {"internal"},
    "server if": {"return", "rewrite"},
    "if": {"return", "rewrite", *directives.RESPONSE_EDITS, *directives.INPUT_HEADER_EDITS}
    - {"proxy_hide_header"},
}
"""The directives that each kind of block may have, in addition to the harmless ones."""
_BLOCKS: Final = ("if", "limit_except", "location")

_TYPE_BY_EXTENSION: Final = {
    ".css": "text/css",
    ".html": "text/html",
    ".js": "application/javascript",
    ".json": "application/json",
    ".txt": "text/plain",
    ".xml": "text/xml",
}
"""The usual lines of nginx's `mime.types`, which take precedence over `default_type`."""

_NOT_LISTED: Final = 'is not supported here; see "Snippets" in docs/kubernetes.md'
_SEARCHES_AGAIN: Final = (
    "nginx would apply the rules of the new path, so these requests get 503; redirect instead, or"
    " add `break` in a `configuration-snippet`"
)
_NOT_INHERITED: Final = "ingress-nginx ignores it here; move it to a `configuration-snippet`"

_is_media_type = re.compile(r"[\w.+-]{1,127}/[\w.+-]{1,127}", re.ASCII).fullmatch


class SnippetRoute(NamedTuple):
    """A route of a snippet, whose edits of headers may still inherit those of the server.

    Attributes:
        options: its conditions and its action; it has no action if it leads to the pods.
    """

    options: Options
    edits: HeaderEdits

    @property
    def leads_to_pods(self) -> bool:
        """Whether the pods of the Ingress answer, and not the node."""
        return self.options.keys().isdisjoint(("answer", "redirect", "refuse"))

    def with_headers(self, outer: HeaderEdits) -> Options:
        """Return the route's options, with its headers inside a block that has `outer`."""
        return self.options | self.edits.within(outer).options(is_proxied=self.leads_to_pods)


class SnippetLocation(NamedTuple):
    """A `location` of a snippet: the options that match its paths, and routes for all of them."""

    match: Options
    routes: list[SnippetRoute]


@dataclass(slots=True)
class Snippet:
    """The translation of a snippet.

    Attributes:
        routes: for a `configuration-snippet`, all its routes. For a `server-snippet`, those that
            come before all locations.
        locations: the locations of a `server-snippet`, in the order in which they are tried.
        refusals: the address list of a `server-snippet`, for the paths of Ingresses.
        has_address_list: whether it has `allow` or `deny` outside of all blocks.
        edits: the edits of headers outside of all blocks.
        login: the service of its `auth_request`, if it has one.
        auth: the option `auth` for that service, once it has a pool.
    """

    routes: list[SnippetRoute] = field(default_factory=list)
    locations: list[SnippetLocation] = field(default_factory=list)
    refusals: list[Options] = field(default_factory=list)
    has_address_list: bool = False
    edits: HeaderEdits = field(default_factory=HeaderEdits)
    login: LoginService | None = None
    auth: Options = field(default_factory=dict)


def translate(name: str, annotations: Annotations, variables: Mapping[str, str]) -> Snippet:
    """Translate the snippet in the annotation `name`, or raise `RejectedError`.

    `variables` has the values of the nginx variables that are the same for all its requests.
    """
    top_level = directives.read(name, annotations.text(name))
    try:
        return _Translator(name, annotations, variables).snippet(top_level)
    except UnsupportedError as error:
        raise RejectedError(name, error.finding.advice, line=error.finding.line) from None


class _Block(NamedTuple):
    """A block whose names are checked, with the settings that it has or inherits.

    Attributes:
        script: its `if`, `return` and `rewrite`, in order.
        match: the paths of the `location` that it is or stands in; empty outside of one.
    """

    kind: str
    script: Sequence[Directive]
    edits: HeaderEdits
    refusals: Sequence[Options]
    media_type: str
    match: Options


class _Translator:
    """Translates the blocks of one snippet."""

    def __init__(self, name: str, annotations: Annotations, variables: Mapping[str, str]) -> None:
        self._name = name
        self._annotations = annotations
        self._variables = variables
        self._route_count = 0

    def snippet(self, top_level: Sequence[Directive]) -> Snippet:
        """Return the translation of the whole snippet."""
        controller = _Block("", (), HeaderEdits(), (), "text/html", {})
        block = self._block(self._name, top_level, controller)
        location_blocks = [each for each in top_level if each.name == "location"]
        login = None
        for directive in (each for each in top_level if each.name == "auth_request"):
            if login is not None:
                raise UnsupportedError(directive, "expected it only once")
            wanted = ("=", *directive.words)
            asked = next((each for each in location_blocks if each.words == wanted), None)
            login = login_of(directive, asked)

        locations = self._locations(location_blocks, block, top_level)
        has_list = any(each.name in ("allow", "deny") for each in top_level)
        if self._name == directives.SERVER_SNIPPET:
            routes = self._counted(self._routes(block, last=None))
            return Snippet(routes, locations, [*block.refusals], has_list, block.edits, login)
        # A nested location and `limit_except` take their requests away from the other directives.
        routes = [route for location in locations for route in location.routes]
        limits = (each for each in top_level if each.name == "limit_except")
        routes += (SnippetRoute(_method_refusal(each), block.edits) for each in limits)
        routes += self._counted(self._routes(block, last={}))
        return Snippet(routes, has_address_list=has_list, edits=block.edits)

    def _locations(
        self, blocks: Sequence[Directive], outer: _Block, top_level: Sequence[Directive]
    ) -> list[SnippetLocation]:
        """Return the locations in nginx's order: exact ones, expressions, then longest prefixes."""
        modifiers = {block.value for block in blocks}
        login_paths = [("=", *each.words) for each in top_level if each.name == "auth_request"]
        locations = []
        for directive in blocks:
            if directive.value == "^~" and modifiers & {"~", "~*"}:
                raise UnsupportedError(directive, "is not supported next to a `location ~`")
            match = location_match(directive)
            # `login_of` has checked the directives of a login's location.
            inside = () if directive.words in login_paths else directive.block or ()
            block = self._block("location", inside, outer._replace(match=match))
            if "internal" in directive.child_names:
                block = block._replace(script=(), refusals=())
            routes = self._counted(self._routes(block, last={"refuse": 404}))
            locations.append(SnippetLocation(match, routes))
        return sorted(locations, key=lambda location: _precedence(location.match))

    def _block(self, kind: str, inside: Sequence[Directive], outer: _Block) -> _Block:
        """Check the directives of a block against the list, and read its settings."""
        edits = HeaderEdits()
        media_type = outer.media_type
        for directive in inside:
            if (advice := directives.harmless_advice(directive)) is not None:
                self._warn(directive, advice)
            elif directive.name not in _NAMES_BY_BLOCK[kind] or (
                (directive.block is not None) != (directive.name in _BLOCKS)
            ):
                raise UnsupportedError(directive, _NOT_LISTED)
            elif directive.name == "internal" and directive.words:
                raise UnsupportedError(directive, "expected no arguments")
            elif directive.name == "default_type":
                if not _is_media_type(media_type := " ".join(directive.words)):
                    raise UnsupportedError(directive, "expected a media type, such as text/plain")
            elif directive.name in directives.HEADER_EDITS and self._has_effect(kind, directive):
                edits.read(directive, self._variables)

        rules = [each for each in inside if each.name in ("allow", "deny")]
        if len(rules) > ADDRESS_RULES_MAX:
            advice = f"expected at most {ADDRESS_RULES_MAX}; use `allowlist-source-range`"
            raise UnsupportedError(rules[-1], advice)
        refusals = [*actions.address_refusals(rules)] if rules else outer.refusals
        script = [each for each in inside if each.name in _SCRIPT]
        if any(each.name == "return" for each in script[:-1]):
            raise UnsupportedError(script[-1], "is never reached after a `return`; remove it")
        return _Block(kind, script, edits.within(outer.edits), refusals, media_type, outer.match)

    def _has_effect(self, kind: str, edit: Directive) -> bool:
        """Return whether an edit of a header changes anything."""
        if edit.name not in directives.PASSED_HEADER_EDITS:
            return True
        is_grpc = self._annotations.text("backend-protocol").upper().startswith("GRPC")
        is_for_protocol = edit.name.startswith("grpc") == is_grpc
        if not is_for_protocol or (len(edit.words) == 2 and is_sent_anyway(" ".join(edit.words))):
            return False
        if kind == directives.SERVER_SNIPPET:
            # Leaving it out would let clients set a header that its author meant to overwrite.
            raise UnsupportedError(edit, _NOT_INHERITED)
        return True

    def _routes(self, block: _Block, *, last: Options | None) -> Iterator[SnippetRoute]:
        """Yield the routes of a block.

        `last` answers the requests that pass the script and the address list: it is empty for the
        pods, and None if these requests go on to the locations.
        """
        # The condition and the block of each `if` so far, the latest one first.
        branches: list[tuple[Options, _Block]] = [({}, block)]
        for directive in block.script:
            if directive.name == "if":
                kind = "server if" if block.kind == directives.SERVER_SNIPPET else "if"
                condition = if_condition(directive)
                inner = self._block(kind, directive.block or (), block)
                # Even if it does not end the request, a later directive has its headers.
                if "return" not in directive.child_names and kind == "if":
                    branches.insert(0, (condition, inner))
                yield from self._script_routes(inner.script, [(condition, inner)])
            else:
                yield from self._script_routes([directive], branches)
        if last is not None and not any(each.name == "return" for each in block.script):
            yield from _behind_address_list(last, branches)

    def _script_routes(
        self, script: Sequence[Directive], branches: Sequence[tuple[Options, _Block]]
    ) -> Iterator[SnippetRoute]:
        """Yield the routes for some `return` and `rewrite`, once for each of the `branches`."""
        for directive in script:
            for branch in branches:
                for action in self._actions(directive, branch[1]):
                    if "rewrite" in action:
                        yield from _behind_address_list(action, [branch])
                    else:
                        yield from _in_branch(action, *branch)

    def _actions(self, directive: Directive, block: _Block) -> list[Options]:
        if directive.name == "return":
            path = PurePosixPath(block.match.get("path", "").rstrip("*"))
            media_type = _TYPE_BY_EXTENSION.get(path.suffix, block.media_type)
            # The expression of an `if` or a `rewrite` replaces the groups of the location.
            keeps_groups = block.kind == "location" and len(block.script) == 1
            regex = block.match.get("path_regex", "") if keeps_groups else ""
            return actions.return_routes(directive, regex, media_type)
        routes = actions.rewrite_routes(directive)
        stays_at_pods = (
            self._name == directives.LOCATION_SNIPPET
            and not block.match
            and directive.words[2:] == ("break",)
        )
        if "rewrite" in routes[0] and not stays_at_pods:
            self._warn(directive, _SEARCHES_AGAIN)
            return [{"path_regex": routes[0]["path_regex"], "refuse": 503}]
        return routes

    def _counted(self, routes: Iterator[SnippetRoute]) -> list[SnippetRoute]:
        """Return `routes` as a list, or raise `RejectedError` if the snippet has too many."""
        listed = [*islice(routes, SNIPPET_ROUTES_MAX + 1)]
        self._route_count += len(listed)
        if self._route_count > SNIPPET_ROUTES_MAX:
            raise RejectedError(self._name, f"needs more than {SNIPPET_ROUTES_MAX} routes")
        return listed

    def _warn(self, directive: Directive, advice: str) -> None:
        if advice:
            self._annotations.add_finding(directives.finding_about(directive, advice))


def _behind_address_list(
    action: Options, branches: Sequence[tuple[Options, _Block]]
) -> Iterator[SnippetRoute]:
    """Yield the routes for `action`, each after the refusals for its requests."""
    path = {"path_regex": action["path_regex"]} if "path_regex" in action else {}
    for condition, block in branches:
        for refusal in block.refusals:
            yield from _in_branch({**path, **refusal}, condition, block)
        if {"refuse": 403} not in block.refusals:
            yield from _in_branch(action, condition, block)


def _in_branch(action: Options, condition: Options, block: _Block) -> Iterator[SnippetRoute]:
    """Yield the route for `action` in a block whose `if` has `condition`, unless they conflict."""
    if (route := both(action, {**block.match, **condition})) is not None:
        yield SnippetRoute(route, block.edits)


def _method_refusal(block: Directive) -> Options:
    """Return the route for a `limit_except`, which may only refuse everybody."""
    methods = {word.upper() for word in block.words}
    is_list = methods and all(re.fullmatch("[A-Z]{1,32}", method) for method in methods)
    if not is_list or [each.text for each in block.block or ()] != ["deny all"]:
        raise UnsupportedError(block, "expected methods, and only `deny all` in the block")
    if "GET" in methods:
        methods.add("HEAD")
    return {"unless": [{"method": sorted(methods)}], "refuse": 403}


def _precedence(match: Options) -> tuple[int, int]:
    if "path_regex" in match:
        return 1, 0
    return (0, 0) if match.get("exact") else (2, -len(match["path"]))
