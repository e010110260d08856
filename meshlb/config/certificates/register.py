"""Finds all files of a configuration that can expire: certificates, CAs, CRLs and tokens.

The warnings about expiry are made from these files. They are recognised in every table of the
settings by the names of their options, so a new table is covered automatically. A test fails if a
file option's name is not listed here, or if a module loads certificates in another way.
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
lazy from meshlb.config.certificates import trust_reading

SERVICE_ACCOUNT_DIR: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
"""The directory in which Kubernetes gives a pod its API token and the API server's CA."""

ExpiryFact = Lifetime | TrustFact
"""A validity period or a defect that was read from a file; warnings are made from it."""


class FileContent(Enum):
    """What a file holds."""

    CHAIN = auto()
    AUTHORITIES = auto()
    TOKEN = auto()


CONTENT_BY_OPTION: Final[Mapping[str, FileContent | None]] = {
    "cert": FileContent.CHAIN,
    "issuer_file": FileContent.AUTHORITIES,
    "ca": FileContent.AUTHORITIES,
    "ca_file": FileContent.AUTHORITIES,
    "client_ca": FileContent.AUTHORITIES,
    "client_crl": None,  # It is read together with `client_ca`.
    "token_file": FileContent.TOKEN,
    "parent_credentials_file": FileContent.TOKEN,
    "credentials_file": FileContent.TOKEN,
    # In the following groups, `fromkeys` without a second argument maps each option to None.
    **dict.fromkeys(("account_key_file", "key", "password_file", "secrets_file", "users_file")),
    **dict.fromkeys(("dns_command", "key_file")),
    **dict.fromkeys(("authorization_file", "url_file"), FileContent.TOKEN),
    **dict.fromkeys(("access_log", "data_dir", "directory", "files", "own_file")),
}
"""What each file option's file holds; None if it has no dates, or another option covers them."""

_EXPIRING_CONTENT_BY_OPTION: Final = {
    option: content for option, content in CONTENT_BY_OPTION.items() if content
}
_CONTENT_BY_OTLP_SUFFIX: Final = {
    "CERTIFICATE": FileContent.AUTHORITIES,
    "CLIENT_CERTIFICATE": FileContent.CHAIN,
}
"""What the files in the variables `OTEL_EXPORTER_OTLP_*` hold, by the end of the name."""


class ExpiringFile(NamedTuple):
    """A file with something that may expire. For a file of CAs, `crl` is their CRL file, if any."""

    content: FileContent
    path: Path
    crl: Path | None = None

    def read(self) -> list[ExpiryFact]:
        """Return the dates and defects in the file; an empty list if it cannot be read."""
        if self.content is FileContent.TOKEN:
            # Kubernetes renews the token of a service account regularly.
            return [*tokens_in_file(self.path, is_renewed=self.path.parent == SERVICE_ACCOUNT_DIR)]

        if self.content is FileContent.CHAIN:
            return [*lifetimes([self.path]), *trust_reading.read_chain_facts(self.path)]
        return [*trust_reading.read_ca_facts(self.path, self.crl)]


def expiring_files_in(table: Table) -> Iterator[ExpiringFile]:
    """Yield the expiring files that `table` and all tables within it name, except in `[admin]`."""
    options = vars(table)
    for option, value in options.items():
        if not value:
            continue
        if (content := _EXPIRING_CONTENT_BY_OPTION.get(option)) and isinstance(value, Path):
            if content is not FileContent.AUTHORITIES:
                yield ExpiringFile(content, value)
            elif options.get("verify", True):  # With `verify = false`, a pool's CAs do not matter.
                # The table may also have an `issuer_file`, to which the CRLs do not apply.
                crl = options.get("client_crl") if option == "client_ca" else None
                yield ExpiringFile(content, value, crl)
        elif option != "admin":  # The node only compares admin tokens, and ignores their dates.
            # The value may be a table, a list of tables, or a mapping of tables by name.
            items = value.values() if isinstance(value, Mapping) else (value,)
            for item in value if isinstance(value, tuple) else items:
                if isinstance(item, Table):
                    yield from expiring_files_in(item)


def all_expiring_files(settings: Settings) -> list[ExpiringFile]:
    """Return all expiring files that a node loads, including those that its environment names."""
    files = list(expiring_files_in(settings))
    if settings.admin.tls is not None:  # The search above has skipped `[admin]`.
        files += expiring_files_in(settings.admin.tls)
    if (cluster := settings.cluster) is not None and cluster.tls is not None:
        # Other members need every CA in this node's chain, so watch the chain as a CA file too.
        files.append(ExpiringFile(FileContent.AUTHORITIES, cluster.tls.cert))

    # By default, a node in a pod uses the files of its service account.
    if (kubernetes := settings.kubernetes) is not None:
        if kubernetes.token_file is None:
            files.append(ExpiringFile(FileContent.TOKEN, SERVICE_ACCOUNT_DIR / "token"))
        # `api` is the API server's URL, which is set for a node outside of a pod.
        if kubernetes.ca_file is None and not kubernetes.api:
            files.append(ExpiringFile(FileContent.AUTHORITIES, SERVICE_ACCOUNT_DIR / "ca.crt"))

    for suffix, content in _CONTENT_BY_OTLP_SUFFIX.items():
        files += [ExpiringFile(content, Path(path)) for _, path in _otlp_variable(settings, suffix)]
    return list(dict.fromkeys(files))


def read_expiry_facts(settings: Settings, files: Iterable[ExpiringFile]) -> list[ExpiryFact]:
    """Return the dates and defects in `files`, and those of the tokens in the OTLP headers."""
    facts = [fact for file in files for fact in file.read()]
    for variable, text in _otlp_variable(settings, "HEADERS"):
        facts += tokens_in(text, Path(variable))
    return facts


def _otlp_variable(settings: Settings, suffix: str) -> Iterator[tuple[str, str]]:
    """Yield the name and value of the OTLP environment variable with the given suffix.

    The variable for traces takes precedence over the general one. Nothing is yielded if neither is
    set, or if no listener exports traces.
    """
    if any(listener.tracing is not None for listener in settings.listeners):
        for variable in (f"OTEL_EXPORTER_OTLP_TRACES_{suffix}", f"OTEL_EXPORTER_OTLP_{suffix}"):
            if value := os.environ.get(variable):
                yield variable, value
                return
