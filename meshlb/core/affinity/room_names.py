"""Makes equal names under a pool's shared rules one room, and finds names in `Location`.

Suppose that editors open `/ws?pad=a`, and exports ask for `/p/a/txt`. Each has a rule, and both
need the same pin. So the names of all shared rules are *merged*: they are hashed as those of the
first one. A pool with one such rule therefore keeps its keys.

Releases up to 0.6.1 have separate keys for each rule, so nothing is merged next to them. When that
changes, so does `KeyRule.label`, which closes the connections that have the other key. The room
then gets its new pin at the backend of its earlier one.

Spec: protocol/spec/sealing.md, "Names of rooms".
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final
from urllib.parse import urljoin, urlsplit

from meshlb.core.affinity.key_form import NameForm
from meshlb.core.affinity.session_key import KeyRule
from meshlb.model import KeySource

LOCATION: Final = "(location)"
"""The name of a `Location` among the values that a response issues; no rule can have it."""

CREATED_AT: Final = "(created at)"
"""The name of the `Location` of a 201 or 202, in which rules without `shared` look for an id."""

STATUS_CREATED: Final = 201
STATUS_ACCEPTED: Final = 202
CREATED: Final = (STATUS_CREATED, STATUS_ACCEPTED)
REDIRECTS: Final = (301, 302, 303, 307, 308)


class RoomNames:
    """The forms in which the names of a pool's rooms are hashed, or have been."""

    def __init__(self, rules: Sequence[KeyRule] = (), before: "RoomNames | None" = None) -> None:
        """Take the rules of all pools that share sessions, and the names `before` a reload."""
        forms = [_form_of(rule) for rule in rules if rule.names_rooms]
        self._merged: NameForm | None = None
        if forms:
            self._merged = forms[0]._replace(
                ignores_case=any(each.ignores_case for each in forms),
                joins_plus=any(each.joins_plus for each in forms),
            )
        self._replaced: NameForm | None = None
        if before is not None:
            self._replaced = before._replaced if before._merged == self._merged else before._merged
        self._forms = tuple(dict.fromkeys(filter(None, (self._replaced, self._merged, *forms))))

    def applied_to(self, rule: KeyRule, *, merges: bool) -> KeyRule:
        """Return `rule` with the common form of names if the cluster `merges`, else without."""
        if not rule.names_rooms or _form_of(rule) == self._merged:
            return rule
        return replace(rule, merged=self._merged if merges else None)

    def spellings(self, name: bytes) -> Iterator[tuple[KeySource, str, bytes]]:
        """Yield what may have been hashed for an earlier pin of `name`, the likeliest first."""
        texts = dict.fromkeys((name, name.replace(b"+", b" "), name.replace(b" ", b"+")))
        if len(self._forms) > 1:
            yield from dict.fromkeys(form.parts(text) for form in self._forms for text in texts)


def _form_of(rule: KeyRule) -> NameForm:
    source = rule.kind.recorded_as
    return NameForm(source, rule.token.decode(), rule.ignores_case, source is KeySource.QUERY)


def target_of(location: bytes, asked: bytes) -> bytes:
    """Return the target to which `location` leads from the target `asked`; empty if invalid."""
    try:
        url = urlsplit(urljoin("http://site" + asked.decode("latin-1"), location.decode("latin-1")))
    except ValueError:
        return b""
    return f"{url.path or '/'}?{url.query}".encode("latin-1")
