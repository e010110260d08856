"""Finds the keys, certificates and users that a configuration admits in its own text.

A route with `header = { X-Api-Key = "…" }` lets in whoever knows that value, so going back to it
after the key was replaced revives a credential. Nothing marks such a value as a key. So each value
counts as one, unless a closed list says that it is harmless.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from meshlb.config import paths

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

Document = Mapping[str, Any]


class _Credential(NamedTuple):
    """A value by which a rule recognises a client."""

    description: str
    """The words for an error, which never contain a secret."""
    value: str
    is_pattern: bool
    """Whether it matches a class of requests, as the block of an attack does."""


class _Uses(NamedTuple):
    """How many rules admit each credential, and how many keep it out."""

    admitting: Counter[_Credential]
    barring: Counter[_Credential]


def revived_inline(earlier: Iterable[Document], current: Iterable[Document]) -> set[str]:
    """Describe the credentials that `earlier` admits in more rules, or bars in fewer."""
    before = _uses_in(earlier)
    now = _uses_in(current)
    unbarred = [each for each in now.barring - before.barring if not each.is_pattern]
    return {each.description for each in (*(before.admitting - now.admitting), *unbarred)}


def _uses_in(documents: Iterable[Document]) -> _Uses:
    uses = _Uses(Counter(), Counter())
    for document in documents:
        for rule in _tables_at(document, "listener.*.routes.*", "listener.*.access.*"):
            required = _credentials_in(rule, *_tables_at(rule, "also.*"))
            excepted = [*_credentials_in(*_tables_at(rule, "unless.*"))]
            # An exception may lead past a login or a limit, so it admits whatever its rule does.
            uses.admitting.update(excepted)
            if _refuses(rule):
                uses.barring.update(required)
            else:
                uses.admitting.update(required)
                uses.barring.update(excepted)
    return uses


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
