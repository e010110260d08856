"""Every file that can be in a `data_dir`, and what a power cut may make of it."""

from collections.abc import Callable
from fnmatch import fnmatch

DAMAGES: dict[str, Callable[[bytes], bytes]] = {
    "empty": lambda content: b"",
    "cut": lambda content: content[: len(content) // 2],
    "zeros": lambda content: bytes(len(content)),
}

NEEDED = (
    *("cookie.secret", "data.mdb", "journal", "keyring", "overrides"),
    *("values/data.mdb", "values/journal", "values/key"),
)
"""Files whose damage stops a node, unless it may move them aside."""

DISPENSABLE = ("certificates", "members", "owner", "pushed", "pushed-files", "values/owner")
"""Files without which a node always starts, and says so."""


WRITTEN_AGAIN = (
    "address-ages",
    "move-reasons",
    "forwarded-proxies",
    "address-leases",
    "address-sites",
    "addresses-permanent",
    "*clean",
    "*lock.mdb",
    "*release",
    "journal.bridge",  # It is needed like `journal`, but only for a moment after each batch.
    "values/suspect",
    "kubernetes/*",
    "events",
    "moves",
    "blocks*",
    "override-ages*",
    "revoked",
    "served",
    "webhook",
)

NEVER_READ = (
    "*.new",
    "*meshlb.lock",
    "*.unusable",
    "*.before-push-*",
    "given-up/*",
    "retired-secrets.*/*",
    "values/*behind",
    "values/ahead",
)

OF_OTHER_CLUSTERS = ("keyring.*", "members.*", "overrides.*", "pushed.*", "pushed-files.*")
"""They get their usual names again before they are read."""


def is_listed(name: str) -> bool:
    patterns = (*NEEDED, *DISPENSABLE, *WRITTEN_AGAIN, *NEVER_READ, *OF_OTHER_CLUSTERS)
    return any(fnmatch(name, pattern) for pattern in patterns)
