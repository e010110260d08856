"""Finds the keys, certificates and users that a configuration admits in its own text.

A route with `header = { X-Api-Key = "…" }` lets in whoever knows that value, so going back to it
after the key was replaced revives a credential. Nothing marks such a value as a key. So each value
counts as one, unless a closed list says that it is harmless.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from meshlb.config import paths
from meshlb.config.schema.route import CONDITIONS

SUBJECTS: Final = {
    "header": "a key in the header {}",
    "cookie": "a key in the cookie {}",
    "query": "a key in the query parameter {}",
    "certificate": "a client certificate by its {}",
}
"""The conditions of a route that may name a credential, each with its words in an error."""

DESCRIPTIVE_HEADERS: Final = frozenset(
    (
        *("accept", "accept-encoding", "accept-language", "connection", "content-type", "host"),
        *("origin", "upgrade"),
    )
)
"""The headers that describe a request, and do not prove who has sent it."""

SHARED_HEADERS: Final = frozenset(("referer", "user-agent"))
"""The headers whose refused values name a class of clients, but whose admitted ones may be keys.

Monitors and CDNs often prove themselves with a secret value in one of them.
"""

FLAG_VALUES: Final = frozenset(("always", "never", "true", "false"))
"""The values that switch something on or off, as in `X-Canary = "always"`."""

KEY_CHARACTERS_MIN: Final = 4
"""The length of the shortest key, without `*`.

Shorter values, such as `de` and `v2`, keep nobody out, because a client can try them all.
"""

SCOPE_OPTIONS: Final = frozenset((*CONDITIONS, "url_regex", "deny"))
"""The options that say to which requests of a client a route or an access rule applies."""

LISTS_OF_ALTERNATIVES: Final = frozenset(("deny", "from", "method"))
"""The `SCOPE_OPTIONS` in which a further item makes the rule apply to more requests."""

Document = Mapping[str, Any]


class _Credential(NamedTuple):
    """A value by which a rule recognises a client."""

    description: str
    """The words for an error, which never contain a secret."""
    value: str
    is_pattern: bool
    """Whether it matches a class of requests, as the block of an attack does."""


class _Uses(NamedTuple):
    """The rules that admit each credential, and those that keep it out."""

    admitting: Counter[_Credential]
    excepting: Counter[_Credential]
    """How many admitting rules make an exception for it."""
    refusing: dict[_Credential, list[Document]]
    """The scope of each rule that refuses it: the listener's name, and the `SCOPE_OPTIONS`."""


def revived_inline(earlier: Iterable[Document], current: Iterable[Document]) -> set[str]:
    """Describe the credentials that `earlier` admits in more rules, or bars in fewer places."""
    before = _uses_in(earlier)
    now = _uses_in(current)
    unbarred = set(now.excepting - before.excepting)
    for credential, scopes in now.refusing.items():
        earlier_scopes = before.refusing.get(credential, [])
        if not all(any(_covers(old, new) for old in earlier_scopes) for new in scopes):
            unbarred.add(credential)
    revived = [*(before.admitting - now.admitting)]
    revived += [credential for credential in unbarred if not credential.is_pattern]
    return {credential.description for credential in revived}


def _uses_in(documents: Iterable[Document]) -> _Uses:
    uses = _Uses(Counter(), Counter(), {})
    listeners = (table for document in documents for table in _tables_at(document, "listener.*"))
    for listener in listeners:
        for rule in _tables_at(listener, "routes.*", "access.*"):
            required = [*_credentials_in(rule, *_tables_at(rule, "also.*"))]
            excepted = [*_credentials_in(*_tables_at(rule, "unless.*"))]
            # An exception may lead past a login or a limit, so it admits whatever its rule does.
            uses.admitting.update(excepted)
            # The node's own response keeps a client from the backends, but may itself be private.
            if _refuses(rule) or rule.keys() & {"answer", "redirect"}:
                scope = {option: rule[option] for option in SCOPE_OPTIONS & rule.keys()}
                scope["listener"] = listener.get("name")
                for credential in required:
                    uses.refusing.setdefault(credential, []).append(scope)
            if not _refuses(rule):
                uses.admitting.update(required)
                uses.excepting.update(excepted)
    return uses


def _covers(scope: Document, other: Document) -> bool:
    """Return whether a rule with `scope` is sure to apply wherever one with `other` does."""
    for option, value in scope.items():
        if option in LISTS_OF_ALTERNATIVES:
            items = {*paths.texts(value)}
            other_items = {*paths.texts(other.get(option))}
            # A missing or empty list matches everything.
            if items and not (other_items and other_items <= items):
                return False
        elif other.get(option) != value:
            return False
    return True


def _refuses(rule: Document) -> bool:
    statuses = (status for _, status in paths.find(rule, "answer.status"))
    is_error = any(isinstance(status, int) and status >= 400 for status in statuses)
    return is_error or "refuse" in rule or bool(rule.get("deny"))


def _credentials_in(*tables: Document) -> Iterator[_Credential]:
    """Yield the possible credentials in tables of conditions."""
    for table in tables:
        for user in paths.texts(table.get("users")):
            is_anybody = user == "*"
            yield _Credential("all users" if is_anybody else f"the user {user}", user, is_anybody)
        for option, subject in SUBJECTS.items():
            for key in option, f"{option}_regex":
                for (_, name), value in paths.find(table, f"{key}.*"):
                    # Only the names of headers ignore case.
                    spelling = str(name).lower() if option == "header" else str(name)
                    if isinstance(value, str) and not _is_harmless(option, spelling, value):
                        is_pattern = option != "certificate" and (key != option or "*" in value)
                        is_pattern |= option == "header" and spelling in SHARED_HEADERS
                        yield _Credential(subject.format(spelling), value, is_pattern)


def _is_harmless(option: str, name: str, value: str) -> bool:
    if option == "certificate":
        return name == "verify"  # A serial number or a common name may be short.
    return (
        (option == "header" and name in DESCRIPTIVE_HEADERS)
        or value.lower() in FLAG_VALUES
        or len(value.replace("*", "")) < KEY_CHARACTERS_MIN
    )


def _tables_at(document: Document, *options: str) -> list[Document]:
    values = (value for option in options for _, value in paths.find(document, option))
    return [value for value in values if isinstance(value, Mapping)]
