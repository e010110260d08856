"""An option gets no new choice that the code silently treats as one of the others."""

import typing
from collections.abc import Collection, Iterator
from typing import Any, Literal

from pydantic import BaseModel

from meshlb.config.certificates.tls_policy import TLS_VERSIONS
from meshlb.config.schema import Settings
from meshlb.core.affinity.keys.key_kinds import KINDS
from meshlb.core.membership.timings import PROFILES
from meshlb.core.upstream.balancing import _POLICIES
from meshlb.model import StickyBy
from meshlb.proxy.logs.access_line import FORMATTERS

HANDLED: dict[str, Collection[str]] = {
    # The code looks these up in a table.
    "access_log_format": FORMATTERS,
    "balance": _POLICIES,
    "min_version": TLS_VERSIONS,
    "profile": PROFILES,
    # The code compares these with some of their choices, and takes `else` for the last one.
    "AcmeDnsSettings.by": {"nodes", "rfc2136", "command"},
    "LimitSettings.by": {"client", "session", "header"},
    "RequestLimitSettings.by": {"client", "user"},
    "challenge": {"http-01", "tls-alpn-01", "dns-01"},
    "client_verify": {"required", "optional"},
    "flush": {"always", "second"},
    "hash_by": {"path", "target"},
    "login_host": {"host", "forwarded"},
    "mode": {"safe", "available", "strict"},
    "on_sickness": {"hand-over", "report"},
    "on_unusable_store": {"stop", "empty"},
    "HealthSettings.protocol": {"tcp", "grpc", "udp"},
    "ListenerSettings.protocol": {"http", "tcp", "udp", "forward"},
    "ListenerSettings.client_header": {"X-Forwarded-For", "Forwarded"},
    "OldProxySettings.hash": {"nginx", "nginx-consistent", "haproxy"},
    "OldProxySettings.hash_of": {"address", "binary-address", "key"},
    "OldProxySettings.part": {"whole", "prefix", "suffix"},
    "PoolSettings.protocol": {"http/1.1", "h2"},
    "TracingSettings.follow": {"trusted_proxies", "all", "none"},
    "same_site": {"lax", "strict", "none"},
    "scheme": {"http", "https"},
    "workers": {"auto"},
}
"""The choices that the code handles, by the name of the option, with its table if necessary."""


def choices_in(hint: Any, table: str = "", option: str = "") -> Iterator[tuple[str, str, str]]:
    """Yield the table, the option and the word of each choice within `hint`."""
    if typing.get_origin(hint) is Literal:
        yield from ((table, option, word) for word in typing.get_args(hint))
    elif arguments := typing.get_args(hint):
        for each in arguments:
            yield from choices_in(each, table, option)
    elif isinstance(hint, type) and issubclass(hint, BaseModel):
        for name, field in hint.model_fields.items():
            yield from choices_in(field.annotation, hint.__name__, name)


def test_the_code_handles_each_choice_of_each_option() -> None:
    found: dict[str, set[str]] = {}
    for table, option, word in choices_in(Settings):
        found.setdefault(option if option in HANDLED else f"{table}.{option}", set()).add(word)
    differing = [
        f"{option} = {word}"
        for option in sorted(found.keys() | HANDLED.keys())
        for word in sorted(found.get(option, set()) ^ set(HANDLED.get(option, ())))
    ]
    assert not differing, (
        f"only one of meshlb/config/schema/ and `HANDLED` has {differing}. If `HANDLED` in"
        " tests/unit/config/test_choices.py names a table for the option, add the choice there."
        " Otherwise check each place that reads the option, as an `else` there now gets the new"
        " choice too; then add it to `HANDLED`."
    )


def test_each_source_of_session_keys_has_its_rules() -> None:
    missing = [by.value for by in StickyBy if by not in KINDS]
    assert not missing, (
        f"add a row for {missing} to `KINDS` in meshlb/core/affinity/keys/key_kinds.py"
    )
