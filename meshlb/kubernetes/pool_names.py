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
from meshlb.config.schema.table import shorten_to_label
from meshlb.kubernetes.kinds import Name
from meshlb.model import PoolName, StickyBy

RELATED_MAX: Final = 32
"""The most related pools of one pool, which tries to unseal an unknown cookie for each of them.

Three spellings of a port (number, name and `targetPort`) and six protocols make up to 18.
"""

RelatedPool = tuple[PoolName, str]
"""The name of a pool, and the name of its session key, such as that of its cookie."""

_PROTOCOL_SUFFIXES: Final = [
    [*h2, *tls] for h2 in ([], ["h2"]) for tls in ([], ["tls"], ["verified"])
]
"""Each combination of words that `_protocol_words` can add to a pool's name."""


def pool_name_of(target: Sequence[str], pool: RemotePoolSettings) -> PoolName:
    """Return a name that depends only on where a pool leads, and on how it keeps sessions.

    `target` has the first words of the name, such as [namespace, Service, port].
    """
    follows = [] if pool.begins_sessions else ["follows"]
    return _join_name(*target, *_session_key_words(pool), *_protocol_words(pool), *follows)


def related_pool_names(
    service: Name, ports: Sequence[str], pool: PoolSettings
) -> list[RelatedPool]:
    """Return the names that a sticky pool would have with each of these spellings of its port."""
    rule = pool.sticky[0]
    key_words = _session_key_words(pool)
    # For session keys other than cookies, each related pool costs a look-up for each new session,
    # so the pools with other protocols are left out.
    protocols = _PROTOCOL_SUFFIXES if rule.by is StickyBy.COOKIE else [_protocol_words(pool)]
    return [
        (_join_name(*service, port, *key_words, *protocol), rule.key_name)
        for protocol in protocols
        for port in ports
    ]


def with_related(pool: PoolSettings, additional: Iterable[RelatedPool]) -> PoolSettings:
    """Return `pool` with `additional` appended to its related pools, up to `RELATED_MAX`."""
    old_related = related_of(pool)
    related = tuple(dict.fromkeys((*old_related, *additional)))[:RELATED_MAX]
    return pool if related == old_related else pool.model_copy(update={"related": related})


def related_of(pool: PoolSettings) -> tuple[RelatedPool, ...]:
    """Return the pools whose sessions `pool` follows."""
    return pool.related if isinstance(pool, RemotePoolSettings) else ()


def _session_key_words(pool: PoolSettings) -> list[str]:
    """Return the word for a pool's session key, such as its cookie's name; none if not sticky."""
    return [rule.key_name or rule.kind.recorded_as.value for rule in pool.sticky[:1]]


def _protocol_words(pool: PoolSettings) -> list[str]:
    """Return the words for a pool's backend protocol; none for plain HTTP/1.1."""
    tls = [] if pool.tls is None else ["verified" if pool.tls.verify else "tls"]
    h2 = ["h2"] if pool.protocol == "h2" else []
    return h2 + tls


def _join_name(*words: str) -> PoolName:
    # A name that is too long is cut, and then ends in its hash.
    return PoolName(shorten_to_label(re.sub(r"[^A-Za-z0-9._-]", "-", "_".join(words))))
