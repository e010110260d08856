"""Tells an operator who undoes a change from one who pushes a stale copy.

Both send content that an earlier push had. A block is lifted, for example, by deleting its line
again. That needs no `--force` if the operator has edited the node's own file, or goes back to a
numbered push, and if it lets no removed user or token in again.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from meshlb.config import includes, paths
from meshlb.config.attached_files import attachments_with_options
from meshlb.config.file import ConfigFile
from meshlb.config.kept_files import kept_path
from meshlb.config.loader import read_content, read_users
from meshlb.config.named_files import plain_path
from meshlb.core.configuration.common_file import MAIN_FILE_LABEL, PushedFile

ADMITTING_FILES: Final = frozenset(
    ("users_file", "token_file", "password_file", "client_ca", "issuer_file")
)
"""The keys of the options whose attached files let somebody in."""

ADMITTING_OPTIONS: Final = ("cluster.secrets_file", "cluster.tls.ca", "admin.token_file")
"""Further options that name such a file."""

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
    """Return what would admit somebody under `file`, but does not now. This blocks.

    A reload may have removed a credential since `last_push`, so `config` is consulted too.
    """
    _, documents = _parse(file)
    in_force = [includes.parse_or_empty(content) for content in config.contents.values()]
    revived = set[str]()
    for current in filter(None, (_parse(last_push)[1], in_force)):
        revived |= _credentials_in(documents) - _credentials_in(current)
        if _secrets_in(documents) - _secrets_in(current):
            revived.add("a secret in cluster.secrets")
        if _files_of(documents, "client_ca"):
            dropped = _files_of(current, "client_crl") - _files_of(documents, "client_crl")
            revived |= {f"the certificates that {name} revokes" for name in dropped}
    return sorted(revived)


def _credentials_in(documents: list[dict[str, Any]]) -> set[str]:
    return _files_of(documents, *ADMITTING_FILES) | {*_texts_at(documents, *ADMITTING_OPTIONS)}


def _secrets_in(documents: Iterable[Document]) -> set[str]:
    return set(_texts_at(documents, "cluster.secrets"))


def _texts_at(documents: Iterable[Document], *options: str) -> Iterator[str]:
    for document in documents:
        for option in options:
            for _, value in paths.find(document, option):
                yield from paths.texts(value)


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
    for name in harmless & attachments.keys():
        with suppress(ValueError):
            if read_content(config.path.absolute().parent / name) == attachments[name].content:
                allowed.add(name)
    return {plain_path(Path(name)) for name in allowed}


def only_removes_users(old: bytes, new: bytes) -> bool:
    """Return whether both are user lists, and `new` admits fewer users and no other password."""
    try:
        old_users, new_users = (read_users(kept_path("users", content)) for content in (old, new))
    except ValueError:
        return False
    return new_users.items() < old_users.items()
