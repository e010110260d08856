"""The names of the pools that objects ask for, and which of these pools share their sessions.

Cookies and session keys are bound to the name of their pool, so a name must never change between
releases. If one Ingress names a port `80` and another `http`, two pools lead to the same pods. Each
then lists the other as *related*, and *follows* its sessions: it sends them to the same pod.

Pools are named `NAMESPACE_SERVICE_PORT`, plus the session key and protocol if there are any, and
`follows` if they only follow another object's cookie. A pool of that name in the file takes its
place, and its objects then follow no other object's affinity. Objects that share a pool get the
longest of their time-outs, and otherwise the settings of the oldest one, with a note if they ask
for others. All namespaces share the pool of an `ExternalName`.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

from meshlb.config.schema import PoolSettings
from meshlb.config.schema.pool import RemotePoolSettings
from meshlb.config.schema.table import shortened
from meshlb.kubernetes.kinds import Name
from meshlb.model import PoolName, StickyBy

RELATED_MAX: Final = 32
"""The most pools that one pool follows; it tries to open an unknown cookie for each of them.

The spellings of a port and the protocols make up to 18.
"""

Related = tuple[PoolName, str]
"""A pool, and the name in its sticky rule."""

_PROTOCOLS: Final = [[*h2, *tls] for h2 in ([], ["h2"]) for tls in ([], ["tls"], ["verified"])]


def name_of(place: Sequence[str], pool: RemotePoolSettings) -> PoolName:
    """Return a name that depends only on where a pool leads, and on how it keeps sessions."""
    follows = [] if pool.begins_sessions else ["follows"]
    return _joined(*place, *_key_of(pool), *_protocol_of(pool), *follows)


def other_names(service: Name, ports: Sequence[str], pool: PoolSettings) -> list[Related]:
    """Return the names that a sticky pool has with these spellings of its port."""
    rule = pool.sticky[0]
    key = _key_of(pool)
    # For keys other than cookies, each related pool costs a look-up per new session.
    protocols = _PROTOCOLS if rule.by is StickyBy.COOKIE else [_protocol_of(pool)]
    return [
        (_joined(*service, port, *key, *protocol), rule.key_name)
        for protocol in protocols
        for port in ports
    ]


def with_related(pool: PoolSettings, more: Iterable[Related]) -> PoolSettings:
    """Return `pool`, following the sessions of these pools too."""
    known = related_of(pool)
    related = tuple(dict.fromkeys((*known, *more)))[:RELATED_MAX]
    return pool if related == known else pool.model_copy(update={"related": related})


def related_of(pool: PoolSettings) -> tuple[Related, ...]:
    """Return the pools whose sessions `pool` follows."""
    return pool.related if isinstance(pool, RemotePoolSettings) else ()


def _key_of(pool: PoolSettings) -> list[str]:
    return [rule.key_name or rule.kind.recorded_as.value for rule in pool.sticky[:1]]


def _protocol_of(pool: PoolSettings) -> list[str]:
    tls = [] if pool.tls is None else ["verified" if pool.tls.verify else "tls"]
    return ["h2"] * (pool.protocol == "h2") + tls


def _joined(*words: str) -> PoolName:
    return PoolName(shortened(re.sub(r"[^A-Za-z0-9._-]", "-", "_".join(words))))
