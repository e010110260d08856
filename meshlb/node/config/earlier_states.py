"""Tells an operator who undoes a change from one who pushes a stale copy.

Both send content that an earlier push had. A block is lifted, for example, by deleting its line
again. That needs no `--force` if the operator has edited the node's own file, or goes back to a
numbered push, and if it lets no removed user or token in again.
"""

import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from meshlb.config import includes, paths
from meshlb.config.admin_tokens import AdminRole
from meshlb.config.attached_files import attachments_named_in, attachments_with_options
from meshlb.config.file import ConfigFile
from meshlb.config.kept_files import kept_path
from meshlb.config.loader import read_content, read_users
from meshlb.config.named_files import plain_path
from meshlb.core.configuration.common_file import MAIN_FILE_LABEL, PushedFile
from meshlb.node.config.inline_credentials import revived_inline

ADMITTING_FILES: Final = frozenset(
    ("users_file", "token_file", "password_file", "client_ca", "issuer_file")
)
"""The keys of the options whose attached files let somebody in."""

ADMITTING_OPTIONS: Final = ("cluster.secrets_file", "cluster.tls.ca", "admin.token_file")
"""Further options that name such a file."""

CLIENT_CHECK_TABLES: Final = ("listener.*.tls", "listener.*.tls.hosts.*", "admin.tls", "redis.tls")
"""The tables that may have a `client_ca` and a `client_crl`."""

Document = Mapping[str, Any]


def parse_push(
    content: bytes, attached: Mapping[str, bytes]
) -> tuple[list[str], list[dict[str, Any]]]:
    """Return the names of a push's included files, and all its parsed TOML, main file first."""
    included = includes.matching_names(attached, includes.pushed_patterns(content))
    contents = content, *(attached[name] for name in included)
    return included, [includes.parse_or_empty(text) for text in contents]


def _parse(file: PushedFile) -> tuple[list[str], list[dict[str, Any]]]:
    contents = {name: attached.content for name, attached in file.attachments.items()}
    return parse_push(file.content, contents)


def revived_credentials(file: PushedFile, last_push: PushedFile, config: ConfigFile) -> list[str]:
    """Return what would be accepted under `file`, but is not now. This blocks.

    A reload may have removed a credential since `last_push`, so `config` is consulted too.
    """
    _, documents = _parse(file)
    in_force = [includes.parse_or_empty(content) for content in config.contents.values()]
    _, last_documents = _parse(last_push)
    revived = set[str]()
    for current in filter(None, (last_documents, in_force)):
        revived |= _credentials_in(documents) - _credentials_in(current)
        if _secrets_in(documents) - _secrets_in(current):
            revived.add("a secret in cluster.secrets")
        revived |= _raised_roles(documents, current) | _lifted_revocations(documents, current)
    for current in filter(None, (last_documents, _shared_documents(config))):
        revived |= _replaced_certificates(documents, current)
        revived |= revived_inline(documents, current)
    return sorted(revived)


def _shared_documents(config: ConfigFile) -> list[dict[str, Any]]:
    """Return the parsed files in force, without those that no push carries or replaces."""
    folder = config.path.absolute().parent
    contents = {os.path.relpath(path, folder): content for path, content in config.contents.items()}
    return parse_push(contents[config.path.name], contents)[1] if contents else []


def _replaced_certificates(earlier: Sequence[Document], current: Sequence[Document]) -> set[str]:
    """Describe the certificates of `earlier` in whose place `current` names other files."""
    old, new = _files_of(earlier, "cert"), _files_of(current, "cert")
    return {f"the replaced certificate {name}" for name in old - new} if new - old else set()


def _raised_roles(earlier: Sequence[Document], current: Sequence[Document]) -> set[str]:
    """Describe the tokens that have more rights in `earlier` than in `current`."""
    roles_now = _roles_in(current)
    return {
        f"{name} with the role {role}"
        for name, role in _roles_in(earlier).items()
        if not roles_now.get(name, role).includes(role)
    }


def _roles_in(documents: Iterable[Document]) -> dict[str, AdminRole]:
    return {
        str(token.get("token_file")): AdminRole(token["role"])
        for token in _tables_at(documents, "admin.tokens.*")
        if token.get("role") in AdminRole
    }


def _lifted_revocations(earlier: Sequence[Document], current: Sequence[Document]) -> set[str]:
    """Describe the revocation lists of `current` that a table of `earlier` does not consult."""
    checks_now = _client_checks_in(current)
    return {
        f"the certificates that {crl_now} revokes"
        for ca, crl in _client_checks_in(earlier) - checks_now
        for ca_now, crl_now in checks_now
        if ca_now == ca and crl_now not in ("", crl)
    }


def _client_checks_in(documents: Iterable[Document]) -> Counter[tuple[str, str]]:
    """Count the tables that verify clients, by (CA, revocation list or an empty text)."""
    return Counter(
        (str(ca), str(table.get("client_crl", "")))
        for table in _tables_at(documents, *CLIENT_CHECK_TABLES)
        if (ca := table.get("client_ca") or table.get("issuer_file"))
    )


def _credentials_in(documents: list[dict[str, Any]]) -> set[str]:
    return _files_of(documents, *ADMITTING_FILES) | {*_texts_at(documents, *ADMITTING_OPTIONS)}


def _secrets_in(documents: Iterable[Document]) -> set[str]:
    return set(_texts_at(documents, "cluster.secrets"))


def _values_at(documents: Iterable[Document], *options: str) -> list[Any]:
    return [
        value
        for document in documents
        for option in options
        for _, value in paths.find(document, option)
    ]


def _texts_at(documents: Iterable[Document], *options: str) -> Iterator[str]:
    return paths.texts(_values_at(documents, *options))


def _tables_at(documents: Iterable[Document], *options: str) -> list[Document]:
    return [value for value in _values_at(documents, *options) if isinstance(value, Mapping)]


def _files_of(documents: Iterable[Document], *keys: str) -> set[str]:
    return {name for key, name in attachments_with_options(*documents) if key in keys}


def deliberate_reverts(file: PushedFile, last_push: PushedFile, config: ConfigFile) -> set[Path]:
    """Return the names of the files in `file` that may have an earlier content. This blocks.

    The node with `config` must have applied `last_push`.
    """
    included, documents = _parse(file)
    allowed = set[str]()
    if file.goes_back_to or file.digest == config.digest_on_disk():
        allowed |= {MAIN_FILE_LABEL, *included}

    attachments = file.attachments
    previous = last_push.attachments
    harmless = _files_of(documents, "error_pages") | {
        name
        for name in _files_of(documents, "users_file") & attachments.keys() & previous.keys()
        if only_removes_users(previous[name].content, attachments[name].content)
    }
    # A file that the last push lacks is only unused; a member with a later content objects.
    harmless |= attachments.keys() - previous.keys() - {*included}
    for name in harmless & attachments.keys():
        with suppress(ValueError):
            if read_content(config.path.absolute().parent / name) == attachments[name].content:
                allowed.add(name)
    return {plain_path(Path(name)) for name in allowed}


def error_pages_of(file: PushedFile) -> set[str]:
    """Return the names of the error pages that `file` refers to. This blocks."""
    return _files_of(_parse(file)[1], "error_pages")


def named_but_lacking(file: PushedFile) -> list[str]:
    """Return the files that `file` refers to, but has no content for. This blocks."""
    return sorted(attachments_named_in(*_parse(file)[1]) - file.attachments.keys())


def only_removes_users(old: bytes, new: bytes) -> bool:
    """Return whether both are user lists, and `new` admits fewer users and no other password."""
    try:
        old_users, new_users = (read_users(kept_path("users", content)) for content in (old, new))
    except ValueError:
        return False
    return new_users.items() < old_users.items()
