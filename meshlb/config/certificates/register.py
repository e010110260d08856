"""The register of all files with something that expires: certificates, CAs, lists and tokens.

It finds them in every table of the settings by the names of their options, so a new table is
covered at once. A test fails for a file option whose name is not listed here, and for a module that
loads certificates in another way.
"""

import os
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum, auto
from pathlib import Path
from typing import Final, NamedTuple

from meshlb.config.certificates.dates import Lifetime, lifetimes
from meshlb.config.certificates.tokens import tokens_in, tokens_in_file
from meshlb.config.certificates.trust import TrustFact
from meshlb.config.schema import Settings, Table

SERVICE_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")

Fact = Lifetime | TrustFact


class Content(Enum):
    """What a file holds."""

    CHAIN = auto()
    AUTHORITIES = auto()
    TOKEN = auto()


CONTENTS: Final[Mapping[str, Content | None]] = {
    "cert": Content.CHAIN,
    "issuer_file": Content.AUTHORITIES,
    "ca": Content.AUTHORITIES,
    "ca_file": Content.AUTHORITIES,
    "client_ca": Content.AUTHORITIES,
    "client_crl": None,  # It is read together with `client_ca`.
    "token_file": Content.TOKEN,
    "parent_credentials_file": Content.TOKEN,
    "credentials_file": Content.TOKEN,
    **dict.fromkeys(("account_key_file", "key", "password_file", "secrets_file", "users_file")),
    **dict.fromkeys(("dns_command", "key_file")),
    **dict.fromkeys(("authorization_file", "url_file"), Content.TOKEN),
    **dict.fromkeys(("access_log", "data_dir", "directory", "files", "own_file")),
}
"""What the file of each option holds; None if it has no dates, or another option covers them."""

_EXPIRING: Final = {option: content for option, content in CONTENTS.items() if content}
_OF_TRACING: Final = {"CERTIFICATE": Content.AUTHORITIES, "CLIENT_CERTIFICATE": Content.CHAIN}


class ExpiringFile(NamedTuple):
    """A file with something that may expire; `crl` has the revocation lists of its CAs."""

    content: Content
    path: Path
    crl: Path | None = None

    def read(self) -> list[Fact]:
        """Return its dates and faults; none if it cannot be read."""
        if self.content is Content.TOKEN:
            return [*tokens_in_file(self.path, is_renewed=self.path.parent == SERVICE_ACCOUNT)]
        from meshlb.config.certificates import trust_reading  # Many nodes never need it.

        if self.content is Content.CHAIN:
            return [*lifetimes([self.path]), *trust_reading.read_issuers(self.path)]
        return [*trust_reading.read_trust(self.path, self.crl)]


def files_in(table: Table) -> Iterator[ExpiringFile]:
    """Yield the files that `table` and all tables within it name."""
    options = vars(table)
    for option, value in options.items():
        if not value:
            continue
        if (content := _EXPIRING.get(option)) and isinstance(value, Path):
            if content is not Content.AUTHORITIES:
                yield ExpiringFile(content, value)
            elif options.get("verify", True):
                yield ExpiringFile(content, value, options.get("client_crl"))
        elif option != "admin":  # The node only compares that token, and ignores its date.
            many = value.values() if isinstance(value, Mapping) else (value,)
            for each in value if isinstance(value, tuple) else many:
                if isinstance(each, Table):
                    yield from files_in(each)


def files_of(settings: Settings) -> list[ExpiringFile]:
    """Return all files that a node with `settings` loads, including those of its environment."""
    found = list(files_in(settings))
    if settings.admin.tls is not None:
        found += files_in(settings.admin.tls)
    if (cluster := settings.cluster) is not None and cluster.tls is not None:
        found.append(ExpiringFile(Content.AUTHORITIES, cluster.tls.cert))  # Members need them all.
    if (kubernetes := settings.kubernetes) is not None:
        if kubernetes.token_file is None:
            found.append(ExpiringFile(Content.TOKEN, SERVICE_ACCOUNT / "token"))
        if kubernetes.ca_file is None and not kubernetes.api:
            found.append(ExpiringFile(Content.AUTHORITIES, SERVICE_ACCOUNT / "ca.crt"))
    for name, content in _OF_TRACING.items():
        found += [ExpiringFile(content, Path(path)) for _, path in _of_tracing(settings, name)]
    return list(dict.fromkeys(found))


def read_facts(settings: Settings, files: Iterable[ExpiringFile]) -> list[Fact]:
    """Read `files`, and the tokens in environment variables."""
    found = [fact for file in files for fact in file.read()]
    for variable, text in _of_tracing(settings, "HEADERS"):
        found += tokens_in(text, Path(variable))
    return found


def _of_tracing(settings: Settings, name: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the value of the variable that the exporter of traces uses, if any."""
    if any(each.tracing is not None for each in settings.listeners):
        for variable in (f"OTEL_EXPORTER_OTLP_TRACES_{name}", f"OTEL_EXPORTER_OTLP_{name}"):
            if value := os.environ.get(variable):
                yield variable, value
                return
