"""Gives a room one session key under all shared rules of a pool, and finds rooms in `Location`.

A rule with `shared = true` finds a room's name. Suppose that editors open `/ws?pad=a`, and exports
ask for `/p/a/txt`. Each URL has a rule, and both need the same pin. So the keys of all shared rules
are merged: a name is hashed as if the first of these rules had found it. A pool with only one such
rule therefore keeps its keys.

A room whose stored pin has the key of a single rule gets its new pin at the backend of that pin.

Spec: protocol/spec/sealing.md, "Names of rooms".
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final
from urllib.parse import urljoin, urlsplit

from meshlb.core.affinity.keys.key_form import NameForm
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.model import KeySource

LOCATION: Final = "(location)"
"""The key under which a `Location` is listed among the ids of a response; no rule has this name."""

CREATED_LOCATION: Final = "(created at)"
"""The same for the `Location` of a 201 or 202, in which rules without `shared` look for an id."""

STATUS_CREATED: Final = 201
STATUS_ACCEPTED: Final = 202
CREATED_STATUSES: Final = (STATUS_CREATED, STATUS_ACCEPTED)
REDIRECT_STATUSES: Final = (301, 302, 303, 307, 308)


class RoomNames:
    """The forms in which the names of a pool's rooms are hashed, or have been."""

    def __init__(self, rules: Sequence[KeyRule] = (), previous: RoomNames | None = None) -> None:
        """Work out the merged form.

        Args:
            rules: the sticky rules of all pools that share sessions.
            previous: the `RoomNames` from before a reload, whose keys may still have pins.
        """
        forms = [_form_of(rule) for rule in rules if rule.names_rooms]
        self._merged_form: NameForm | None = None
        if forms:
            self._merged_form = forms[0]._replace(
                ignores_case=any(form.ignores_case for form in forms),
                plus_is_space=any(form.plus_is_space for form in forms),
            )

        self._previous_form: NameForm | None = None
        """The merged form before its latest change, if it has changed."""
        if previous is not None:
            self._previous_form = (
                previous._previous_form
                if previous._merged_form == self._merged_form
                else previous._merged_form
            )
        self._forms = tuple(
            dict.fromkeys(filter(None, (self._previous_form, self._merged_form, *forms)))
        )
        """All forms under which a room may have a pin, the likeliest first."""

    def applied_to(self, rule: KeyRule) -> KeyRule:
        """Return `rule` with the merged form, if it names rooms in another one."""
        if not rule.names_rooms or _form_of(rule) == self._merged_form:
            return rule
        return replace(rule, merged_form=self._merged_form)

    def spellings(self, name: bytes) -> Iterator[tuple[KeySource, str, bytes]]:
        """Yield the hash inputs that an earlier pin of `name` may have had, the likeliest first."""
        texts = dict.fromkeys((name, name.replace(b"+", b" "), name.replace(b" ", b"+")))
        if len(self._forms) > 1:  # With only one form, the room cannot have had another key.
            yield from dict.fromkeys(
                form.hash_inputs(text) for form in self._forms for text in texts
            )


def _form_of(rule: KeyRule) -> NameForm:
    source = rule.kind.recorded_as
    return NameForm(source, rule.token.decode(), rule.ignores_case, source is KeySource.QUERY)


def resolve_location(location: bytes, request_target: bytes) -> bytes:
    """Return the target to which `location` leads from `request_target`; empty if invalid."""
    try:
        # Only the path and the query are used, so any host will do.
        url = urlsplit(
            urljoin("http://site" + request_target.decode("latin-1"), location.decode("latin-1"))
        )
    except ValueError:
        return b""
    return f"{url.path or '/'}?{url.query}".encode("latin-1")
