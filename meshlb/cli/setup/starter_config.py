"""The listener and the pool that `meshlb init` and `meshlb proxy` write into a configuration."""

import json
import re
from collections.abc import Sequence

COOKIE_RULE = '{ by = "cookie" }'
"""The sticky rule that keeps each client on its backend with a cookie."""
ROOM_RULE = '{ by = "url-path", shared = true, ttl = "1d" }'
"""The sticky rule that sends all clients of a URL path (a "room") to the same backend."""


def listener_and_pool(
    bind: str,
    backends: Sequence[str],
    *,
    rule: str = COOKIE_RULE,
    listener_lines: Sequence[str] = (),
    pool_lines: Sequence[str] = (),
) -> str:
    """Return the TOML for a listener and its pool, whose backends are named `s1`, `s2` and so on.

    Args:
        bind: the address and port for clients.
        backends: the backends' addresses, in the configuration's format.
        rule: the sticky rule, `COOKIE_RULE` or `ROOM_RULE`.
        listener_lines: further options of the listener, as lines of TOML.
        pool_lines: further options of the pool.
    """
    effect = "a cookie keeps each client on its backend"
    if rule == ROOM_RULE:
        effect = "all clients of a path meet at one backend"
    return "\n".join(
        [
            "[[listener]]",
            'name = "web"',
            f"bind = {json.dumps(bind)}",
            'pool = "app"',
            *listener_lines,
            "",
            "[pool.app]",
            f"sticky = [{rule}]    # {effect}",
            *pool_lines,
            "backend = [",
            *(
                f'    {{ name = "s{number}", address = {toml_string(backend)} }},'
                for number, backend in enumerate(backends, 1)
            ),
            "]",
            "",
        ]
    )


def toml_string(text: str) -> str:
    """Return `text` as a TOML string in ASCII, which is printed alike in every locale."""
    # JSON would escape an emoji as a surrogate pair, which TOML forbids.
    quoted = json.dumps(text, ensure_ascii=False)
    return re.sub("[^ -~]", lambda match: f"\\U{ord(match[0]):08x}", quoted)
