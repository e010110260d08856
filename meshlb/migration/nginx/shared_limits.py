"""Chooses one limit for a pool or a listener, where nginx had one for each location or server.

No location or server may end up with a lower limit because of another one: a `proxy_read_timeout`
of one second for a health page must not become the `response_timeout` of the whole pool. So the
highest limit wins.
"""

from collections.abc import Iterable

from meshlb.config.schema.auth import AuthSettings
from meshlb.config.schema.pool import PoolSettings
from meshlb.migration.draft import Draft, Options
from meshlb.migration.nginx.pools import seconds_of
from meshlb.migration.nginx.syntax import Scope


def shared_limit(limits: Iterable[float | None], default: float) -> float | None:
    """Return the highest limit, where None stands for meshlb's `default`; None if none is set."""
    distinct = set(limits)
    if distinct <= {None}:
        return None
    return max(default if limit is None else limit for limit in distinct)


class PoolTimeouts:
    """The timeouts that locations or servers need from their pools."""

    def __init__(self, draft: Draft) -> None:
        self._draft = draft
        self._requested_s: dict[tuple[str, str], set[float | None]] = {}
        """The seconds that the blocks have set, by (pool, option); None stands for the default."""

    def read(self, scope: Scope, pool: str, module: str = "proxy_") -> None:
        """Make the timeouts of `pool` at least as long as those in `scope`.

        `module` is the prefix of the directives, `proxy_` or `grpc_`.
        """
        self.raise_to(pool, "connect_timeout", scope.use_value(f"{module}connect_timeout"))
        self.raise_to(pool, "response_timeout", scope.use_value(f"{module}read_timeout"))

    def raise_to(self, pool: str, option: str, time: str) -> None:
        """Make the timeout `option` of `pool` at least `time`, or the default if that is empty."""
        requested_s = self._requested_s.setdefault((pool, option), set())
        requested_s.add(seconds_of(time) or None)
        # In the schema, the field of a duration has the option's name plus `_s`.
        if longest_s := shared_limit(requested_s, PoolSettings.model_fields[f"{option}_s"].default):
            self._draft.pools[pool].options[option] = longest_s

    def read_login(self, location: Scope, auth: Options) -> None:
        """Give a login service the timeouts that its `location` sets.

        `auth` has the options for that service. Its `timeout` covers connecting and reading
        together.
        """
        self.read(location, auth["pool"])
        names = ("proxy_connect_timeout", "proxy_read_timeout")
        total_s = sum(seconds_of(location.use_value(name)) or 0 for name in names)
        if total_s > AuthSettings.model_fields["timeout_s"].default:
            auth["timeout"] = total_s
