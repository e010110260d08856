"""Compares two configurations, and says which differences a reload can apply to a running node.

A reload can add a backend, but cannot change `cluster.bind`. `RELOADABLE_OPTIONS` is an allow list,
so a reload refuses a new option until it is listed. Most other changes need an upgrade, in which a
new process takes over from the running one. Not even an upgrade can change the options in
`IDENTITY_OPTIONS`.
"""

from collections.abc import Iterator, Mapping
from itertools import product
from pathlib import Path
from typing import Any, Final

from meshlb.config import paths
from meshlb.config.paths import OptionPath
from meshlb.config.redaction import redact
from meshlb.config.schema import (
    BackendSettings,
    ListenerSettings,
    PoolSettings,
    Settings,
    Table,
    binds_of,
)
from meshlb.config.schema.listener import SCOPE_SEPARATOR
from meshlb.config.schema.node import AdminTokenSettings
from meshlb.config.schema.pool import NoHealthChecks
from meshlb.config.schema.sites import Site, Sites, apply_diff, diff_by_identity, split_key
from meshlb.config.values.kinds import ValueKind
from meshlb.config.values.pool_weights import PoolWeights
from meshlb.model import Address, PoolName
from meshlb.records import dataclass

RELOADABLE_OPTIONS: Final[tuple[OptionPath, ...]] = (
    ("include",),
    ("node", "shutdown_timeout"),
    ("node", "linger_timeout"),
    ("node", "own_file"),
    ("node", "dns_command"),
    ("node", "buffers"),
    ("node", "watch_certificates"),
    ("cluster", "join"),
    ("cluster", "size"),
    ("cluster", "on_sickness"),
    ("cluster", "preempt"),
    ("cluster", "rebalance"),
    ("cluster", "secrets"),
    ("cluster", "secrets_file"),
    ("cluster", "tls", "cert"),
    ("cluster", "tls", "key"),
    ("cluster", "tls", "ca"),
    ("cluster", "tls", "verify_names"),
    ("dns", "names"),
    ("dns", "nameservers"),
    ("dns", "addresses"),
    ("dns", "ttl"),
    *product(("redis",), ("from", "not_from", "limit")),
    *product(("redis",), ("access_log", "access_log_format", "access_log_only")),
    ("admin", "tokens"),
    *product(("admin", "redis"), ("tls",)),
    ("webhook",),
    ("listener",),
    ("pool",),
)
"""Option paths at which a reload can change all options, including those below."""

IDENTITY_OPTIONS: Final[tuple[OptionPath, ...]] = (
    ("node", "name"),
    ("node", "data_dir"),
    ("cluster", "name"),
)
"""The options that identify a node: a new process must keep them to be the same node."""

RESTART_STEPS: Final[Mapping[OptionPath, str]] = {
    ("node", "name"): "stop this node, set the name in its own file, and start it",
    ("node", "data_dir"): (
        "on one node after the other, stop it, move the folder, edit its file, and start it"
    ),
    ("cluster",): "stop this node, edit its file, and start it",
    ("cluster", "name"): (
        "run `meshlb backup`, and stop all nodes. On each, edit the file and move the content of"
        " `data_dir` away. Then start them, and run `meshlb restore`"
    ),
    ("cluster", "tls"): (
        "members with and without TLS cannot connect, so run `meshlb push --for-upgrade`, edit the"
        " files of witnesses, stop all nodes, and start them"
    ),
}
"""Instructions for the changes that a rolling upgrade cannot apply."""

PER_NODE_OPTIONS: Final[tuple[OptionPath, ...]] = (
    ("node", "name"),
    ("node", "zone"),
    ("cluster", "bind"),
    ("cluster", "advertise"),
    ("admin", "bind"),
)
"""The options that always differ between the nodes of a cluster."""

OPTIONS_COPIED_TO_WITNESS: Final = (
    "name",
    "secrets",
    "secrets_file",
    "tls",
    "mode",
    "profile",
    "on_sickness",
)
"""The options of `[cluster]` that a witness copies from a member, in addition to `join`.
"""

NAMED_TABLE_CLASSES: Final = (ListenerSettings, BackendSettings, AdminTokenSettings)
"""The classes of tables that are items of a list, and are identified by their `name`."""


@dataclass(frozen=True, slots=True)
class Difference:
    """One option path at which two configurations differ.

    Tables in lists are identified by their names.
    """

    option_path: OptionPath
    description: str
    """The change in words: `added`, `removed`, or a text such as `5s → 10s`.

    For a value that may be a secret, it is only `changed`.
    """

    def __str__(self) -> str:
        return f"{paths.show(self.option_path)}: {self.description}"

    @property
    def needs_restart(self) -> bool:
        """Whether a reload cannot apply the change."""
        return not any(self.option_path[: len(prefix)] == prefix for prefix in RELOADABLE_OPTIONS)

    @property
    def restart_steps(self) -> str:
        """The operator's instructions if not even an upgrade can apply the change; else empty."""
        steps = RESTART_STEPS.get(self.option_path)
        return f"this needs a restart: {steps}" if steps else ""

    @property
    def is_per_node(self) -> bool:
        """Whether each node needs its own value, so that a shared file cannot set the option."""
        return self.option_path in PER_NODE_OPTIONS

    @property
    def changes_identity(self) -> bool:
        """Whether not even an upgrade can apply the change, as the result would be another node."""
        # Adding or removing a whole table, such as `[cluster]`, also changes the options in it.
        return any(
            identity_path[: len(self.option_path)] == self.option_path
            for identity_path in IDENTITY_OPTIONS
        )


@dataclass(frozen=True, slots=True)
class SitesChange:
    """The difference between two settings that differ only in what Kubernetes objects define.

    A site is the routes and certificates that Ingress or Gateway objects give one host. Each
    listener serves the sites of one scope: listeners from the file have the empty scope, and each
    port of a Gateway with its own address has another one. Both settings were made from the same
    reading of the configuration file.

    Attributes:
        hosts: the sites that are new or have changed, by a key of scope and host; None for a site
            that was removed.
        pools: the pools that are new or have changed; None for a pool that was removed.
        toggled_site_pools: the names that were added to `Sites.pools`, or removed from it.
        listeners: the listeners with a scope that are new or have changed, by their names; None
            for a listener that was removed.
    """

    hosts: Mapping[str, Site | None]
    pools: Mapping[PoolName, PoolSettings | None]
    toggled_site_pools: frozenset[PoolName]
    default_certificate: Path | None
    listeners: Mapping[str, ListenerSettings | None]

    @classmethod
    def between(cls, old: Settings, new: Settings) -> SitesChange | None:
        """Return the change; None if the file, or a file that it names, may have changed."""
        old_sites = old.sites
        new_sites = new.sites
        changed_listeners = diff_by_identity(_listeners_by_name(old), _listeners_by_name(new))
        # A listener without `SCOPE_SEPARATOR` in its name comes from the file. And if neither sites
        # nor listeners differ, the new settings have another cause than Kubernetes.
        if any(SCOPE_SEPARATOR not in name for name in changed_listeners) or (
            old_sites is new_sites and not changed_listeners
        ):
            return None
        if any(listener.tls for listener in old.listeners) != any(
            listener.tls for listener in new.listeners
        ):
            return None  # The cookies of all pools depend on whether any listener has TLS.
        return cls(
            diff_by_identity(old_sites.hosts, new_sites.hosts),
            diff_by_identity(old.pools, new.pools),
            old_sites.pools ^ new_sites.pools,
            new_sites.default_certificate,
            changed_listeners,
        )

    def applied_to(self, old: Settings) -> Settings:
        """Return the new settings, for a process that has its own copy of the old ones."""
        hosts = apply_diff(old.sites.hosts, self.hosts)
        site_pool_names = old.sites.pools ^ self.toggled_site_pools
        sites = Sites(hosts, site_pool_names, self.default_certificate)
        if self.listeners:
            listeners = tuple(apply_diff(_listeners_by_name(old), self.listeners).values())
            old = old.model_copy(update={"listeners": listeners})
        return old.with_sites(sites, apply_diff(old.pools, self.pools))

    def hosts_in(self, scope: str) -> list[str]:
        """Return the hosts of one scope whose sites have changed."""
        return [host for host_scope, host in map(split_key, self.hosts) if host_scope == scope]


def _listeners_by_name(settings: Settings) -> dict[str, ListenerSettings]:
    return {listener.name: listener for listener in settings.listeners}


def differences(old: Settings, new: Settings) -> tuple[Difference, ...]:
    """Return every difference, in the order of the schema."""
    return tuple(_diff_tables(old, new, ()))


def _diff_tables(old: Table, new: Table, option_path: OptionPath) -> Iterator[Difference]:
    """Yield the differences between two tables of the same class, option by option."""
    for name, field in type(new).model_fields.items():
        field_path = (*option_path, paths.toml_key(name, field))
        before = getattr(old, name)
        after = getattr(new, name)
        if before == after:
            continue
        if _may_be_secret(paths.option(field)):
            yield Difference(field_path, "changed")
        else:
            yield from _diff_values(name, before, after, field_path)


def _may_be_secret(option: object) -> bool:
    return isinstance(option, ValueKind) and not option.is_public


def _diff_values(
    field_name: str, old: Any, new: Any, option_path: OptionPath
) -> Iterator[Difference]:
    """Yield the differences between two unequal values of the field `field_name`."""
    if isinstance(old, NoHealthChecks) != isinstance(new, NoHealthChecks):
        yield Difference(
            option_path, "turned off" if isinstance(new, NoHealthChecks) else "turned on"
        )
    elif isinstance(old, Table) and isinstance(new, Table):
        yield from _diff_tables(old, new, option_path)
    elif isinstance(old, Table) or isinstance(new, Table):
        yield Difference(option_path, "removed" if new is None else "added")
    elif (before := _by_name(old)) is not None and (after := _by_name(new)) is not None:
        yield from _diff_named_tables(before, after, option_path)
    elif _are_table_lists_of_equal_length(old, new):
        for index, (before, after) in enumerate(zip(old, new, strict=True)):
            yield from _diff_tables(before, after, (*option_path, index))
    else:
        old_text = _format_value(field_name, old)
        new_text = _format_value(field_name, new)
        # The content of a file may have changed, but only its name is shown.
        yield Difference(
            option_path, "changed" if old_text == new_text else f"{old_text} → {new_text}"
        )


def _diff_named_tables(
    old: Mapping[str, Table], new: Mapping[str, Table], option_path: OptionPath
) -> Iterator[Difference]:
    """Yield the differences between two collections of tables, which are matched by name."""
    for name in old:
        if name not in new:
            yield Difference((*option_path, name), "removed")
    for name, table in new.items():
        if name not in old:
            yield Difference((*option_path, name), "added")
        elif old[name] != table:
            yield from _diff_tables(old[name], table, (*option_path, name))
    if list(old) != list(new) and old.keys() == new.keys():
        yield Difference(option_path, "order changed")


def _by_name(value: Any) -> Mapping[str, Table] | None:
    """Return the tables of a collection by their names; None if the tables have no names."""
    if isinstance(value, Mapping):
        return value
    if isinstance(value, tuple) and all(isinstance(item, NAMED_TABLE_CLASSES) for item in value):
        return {item.name: item for item in value}
    return None


def _are_table_lists_of_equal_length(old: Any, new: Any) -> bool:
    """Return whether both are lists of equally many unnamed tables, to be compared one by one."""
    return (
        isinstance(old, tuple)
        and isinstance(new, tuple)
        and len(old) == len(new)
        and all(isinstance(item, Table) for item in (*old, *new))
    )


def _format_value(name: str, value: Any) -> str:
    """Format a value for people. The suffix of `name`, the field's name, gives the unit."""
    match value:
        case None:
            return "nothing"
        case bool():
            return str(value).lower()
        case PoolWeights():
            return str(value)
        case tuple():
            return f"[{', '.join(_format_value(name, item) for item in value)}]"
        case Table():
            # The first option that is set identifies the table: a source, a host, a path.
            fields = type(value).model_fields.items()
            first_name, field = min(fields, key=lambda item: item[0] not in value.model_fields_set)
            return (
                "…"
                if _may_be_secret(paths.option(field))
                else _format_value(first_name, getattr(value, first_name))
            )
        case float() if name.endswith("_s"):
            return f"{value:g}s"
        case int() if name.endswith("_bytes"):
            return f"{value}B"
        case _:
            return redact(str(value))


def may_be_absent(address: Address, old: Settings, new: Settings) -> bool:
    """Return whether a reload may bind `address` even if the machine does not have its IP now.

    That is so for a floating address, and for an IP that the old settings already bind as a
    permanent one. Any other absent address is probably a typo.
    """
    return new.is_floating(address) or any(
        bound.host == address.host and not old.is_floating(bound) for bound, _ in binds_of(old)
    )
