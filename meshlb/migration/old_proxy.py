"""Writes a pool's `old_proxy` table, so that sessions keep their backends after a migration.

That table tells meshlb how the proxy that it replaces chose backends, by a cookie or a hash. With
it, a client that still has the old proxy's cookie `SERVERID=web1` is sent to `web1`.
"""

from collections.abc import Sequence
from typing import Final

from meshlb.migration.draft import Options, PoolDraft, is_valid_option

SESSIONS_MOVE_ADVICE: Final = (
    "meshlb cannot tell where the old proxy has these clients: most of them get another backend "
    "when they change proxies, so switch all at once"
)
SEVERAL_ADDRESSES_ADVICE: Final = (
    "if this name has several addresses, clients get another backend when they change proxies: "
    "list each address as a server, in the old proxy's order, and import again"
)


def adopt_old_cookie(
    pool: PoolDraft, rule: Options, values: Sequence[str], *, part: str, attributes: str = "Path=/"
) -> bool:
    """Record the old proxy's cookie in the pool's `old_proxy`; return False if it is invalid.

    Args:
        pool: the pool whose sessions have the cookie.
        rule: the sticky rule that was made from the cookie. If the rule sets a cookie itself, that
            is renamed to `NAME-meshlb`, so that it cannot overwrite the old one. This also happens
            if the result is False.
        values: the values by which the cookie names the servers.
        part: the part of the cookie that has such a value: `whole`, `prefix` or `suffix`.
        attributes: the attributes with which the old proxy set the cookie.
    """
    cookie_options = {"cookie": rule["name"], "part": part, "attributes": attributes}
    if rule["by"] == "cookie":
        rule["name"] += "-meshlb"
    if not (
        values
        and all(is_valid_option("pool.*.old_proxy.server.*.cookie", value) for value in values)
        and all(
            is_valid_option(f"pool.*.old_proxy.{key}", cookie_options[key])
            for key in ("cookie", "attributes")
        )
    ):
        return False
    pool.options.setdefault("old_proxy", {}).update(cookie_options)
    return True


def set_old_servers(pool: PoolDraft, servers: Sequence[Options]) -> None:
    """Set `old_proxy.server`, unless the list would only repeat the pool's backends.

    Each of `servers` has the options of a backend. It may also have `cookie`, the server's value in
    the old cookie, and `spelled`, its address as the old file spells it.
    """
    old_proxy = pool.options.get("old_proxy", {})
    server_rows = [{"name": server["name"]} for server in servers]
    for row, server in zip(server_rows, servers, strict=True):
        # By default, the cookie names a server by its name.
        if "cookie" in old_proxy and server.get("cookie") not in (None, "", row["name"]):
            row["cookie"] = server["cookie"]
        # nginx's consistent hash depends on how the address is spelt.
        hashes_spelling = old_proxy.get("hash") == "nginx-consistent"
        if hashes_spelling and server.get("spelled") != server.get("address"):
            row["address"] = server["spelled"]
    if old_proxy and server_rows != [{"name": row.options["name"]} for row in pool.backends]:
        for row, server in zip(server_rows, servers, strict=True):
            # The old proxy's hash depends on the weights.
            if "hash" in old_proxy:
                row["weight"] = server.get("weight", 1)
        old_proxy["server"] = server_rows
