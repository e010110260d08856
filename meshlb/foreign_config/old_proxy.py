"""Writes a pool's `old_proxy`, so that sessions keep their backends after a migration to meshlb.

With it, a client that still has the old proxy's cookie `SERVERID=web1` is sent to `web1`.
"""

from collections.abc import Sequence
from typing import Final

from meshlb.foreign_config.draft import Options, PoolDraft, fits

NOT_KEPT: Final = (
    "meshlb cannot tell where the old proxy has these clients: most of them get another backend "
    "when they change proxies, so switch all at once"
)
SEVERAL_ADDRESSES: Final = (
    "if this name has several addresses, clients get another backend when they change proxies: "
    "list each address as a server, in the old proxy's order, and import again"
)


def follow_cookie(
    pool: PoolDraft, rule: Options, values: Sequence[str], *, part: str, attributes: str = "Path=/"
) -> bool:
    """Record the cookie of `rule` in the pool's `old_proxy`; return False if it is invalid.

    Either way, meshlb's own cookie is renamed to `NAME-meshlb`, so it cannot overwrite the old one.
    """
    old = {"cookie": rule["name"], "part": part, "attributes": attributes}
    if rule["by"] == "cookie":
        rule["name"] += "-meshlb"
    if not (
        values
        and all(fits("pool.*.old_proxy.server.*.cookie", value) for value in values)
        and all(fits(f"pool.*.old_proxy.{key}", old[key]) for key in ("cookie", "attributes"))
    ):
        return False
    pool.options.setdefault("old_proxy", {}).update(old)
    return True


def list_servers(pool: PoolDraft, servers: Sequence[Options]) -> None:
    """Set `old_proxy.server`, unless the list would only repeat the pool's backends."""
    old = pool.options.get("old_proxy", {})
    listed = [{"name": server["name"]} for server in servers]
    for row, server in zip(listed, servers, strict=True):
        if "cookie" in old and server.get("cookie") not in (None, "", row["name"]):
            row["cookie"] = server["cookie"]
        if old.get("hash") == "nginx-consistent" and server.get("spelled") != server.get("address"):
            row["address"] = server["spelled"]
    if old and listed != [{"name": row.options["name"]} for row in pool.backends]:
        for row, server in zip(listed, servers, strict=True):
            if "hash" in old:
                row["weight"] = server.get("weight", 1)
        old["server"] = listed
