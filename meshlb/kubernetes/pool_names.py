"""Names the pools that are made for Kubernetes objects, and finds those that share their sessions.

Cookies and session keys are bound to the name of their pool, so a name must never change between
releases. If one Ingress calls a port `80` and another calls it `http`, two pools lead to the same
pods. Each then lists the other in its option `related`, and follows the other's sessions: it sends
their requests to the same pod.

Pools are named `NAMESPACE_SERVICE_PORT`, plus the session key and protocol if there are any, and
`follows` if they only honour another object's cookie without setting it. A pool of that name in the
configuration file replaces the generated one, and its objects then inherit no other object's
affinity. Objects that share a pool get the longest of their time-outs, and otherwise the settings
of the oldest object, with a warning if they ask for others. All namespaces share the pool of an
`ExternalName` Service.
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
"""The most related pools of one pool, which tries to unseal an unknown cookie for each of them.

Three spellings of a port (number, name and `targetPort`) and six protocols make up to 18.
"""

Related = tuple[PoolName, str]
"""The name of a pool, and the name of its session key, such as that of its cookie."""

_PROTOCOLS: Final = [[*h2, *tls] for h2 in ([], ["h2"]) for tls in ([], ["tls"], ["verified"])]
"""Each combination of words that `_protocol_of` can add to a pool's name."""


def name_of(target: Sequence[str], pool: RemotePoolSettings) -> PoolName:
    """Return a name that depends only on where a pool leads, and on how it keeps sessions.

    `target` has the first words of the name, such as [namespace, Service, port].
    """
    follows = [] if pool.begins_sessions else ["follows"]
    return _joined(*target, *_key_of(pool), *_protocol_of(pool), *follows)


def other_names(service: Name, ports: Sequence[str], pool: PoolSettings) -> list[Related]:
    """Return the names that a sticky pool would have with each of these spellings of its port."""
    rule = pool.sticky[0]
    key_words = _key_of(pool)
    # For session keys other than cookies, each related pool costs a look-up for each new session,
    # so the pools with other protocols are left out.
    protocols = _PROTOCOLS if rule.by is StickyBy.COOKIE else [_protocol_of(pool)]
    return [
        (_joined(*service, port, *key_words, *protocol), rule.key_name)
        for protocol in protocols
        for port in ports
    ]


def with_related(pool: PoolSettings, more: Iterable[Related]) -> PoolSettings:
    """Return `pool` with `additional` appended to its related pools, up to `RELATED_MAX`."""
    old_related = related_of(pool)
    related = tuple(dict.fromkeys((*old_related, *more)))[:RELATED_MAX]
    return pool if related == old_related else pool.model_copy(update={"related": related})


def related_of(pool: PoolSettings) -> tuple[Related, ...]:
    """Return the pools whose sessions `pool` follows."""
    return pool.related if isinstance(pool, RemotePoolSettings) else ()


def _key_of(pool: PoolSettings) -> list[str]:
    """Return the word for a pool's session key, such as its cookie's name; none if not sticky."""
    return [rule.key_name or rule.kind.recorded_as.value for rule in pool.sticky[:1]]


def _protocol_of(pool: PoolSettings) -> list[str]:
    """Return the words for a pool's backend protocol; none for plain HTTP/1.1."""
    tls = [] if pool.tls is None else ["verified" if pool.tls.verify else "tls"]
    h2 = ["h2"] if pool.protocol == "h2" else []
    return h2 + tls


def _joined(*words: str) -> PoolName:
    return PoolName(shortened(re.sub(r"[^A-Za-z0-9._-]", "-", "_".join(words))))
