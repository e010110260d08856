"""Rewrites the version pins that releases up to 0.9.0 stored with too long a name.

No message can carry them, so each attempt to send them would close a link.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace

from meshlb.core.affinity.pins.version_pins import pool_named_by, version_name
from meshlb.core.pins.pin import Pin
from meshlb.model import BackendName, SessionKey
from meshlb.store.pins.expiry import SWEEP_PINS_MAX
from meshlb.store.pins.names import NAMES_MAX, NameNumbers
from meshlb.wire.limits import NAME_BYTES_MAX

type _Page = list[tuple[SessionKey, Pin]]
type _Search = Callable[[BackendName, SessionKey | None, int], tuple[_Page, SessionKey | None]]


def rewritten_version_pins(names: NameNumbers, search: _Search) -> Iterator[_Page]:
    """Yield pages of the pins to store in their place; `search` is that of `LmdbPins`."""
    for name in map(BackendName, names.names_from(0, NAMES_MAX)):
        if len(name) <= NAME_BYTES_MAX or not (pool := pool_named_by(name)):
            continue
        after = None
        while True:
            found, after = search(name, after, SWEEP_PINS_MAX)
            yield [(key, replace(pin, backend=version_name(pool))) for key, pin in found]
            if after is None:
                break
