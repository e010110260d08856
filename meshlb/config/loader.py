"""Reads a configuration file into `Settings`, or reports all of its faults (errors) at once.

It parses the TOML, merges in included files and the node's `own_file`, validates the result, and
reads the named tokens and secrets. The `own_file` holds the options of one node, which override the
file that all nodes share. The loader opens no port, so it can run next to a live node.
"""

__lazy_modules__ = [
    "meshlb.config.certificates",
    "meshlb.config.checkout",
    "meshlb.config.faults.corrections",
]

import io
import os
import socket
import tomllib
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Final

from pydantic import ValidationError

from meshlb.config import checks, dns_command, includes, paths, required_lines
from meshlb.config.certificates import tls_faults
from meshlb.config.checkout import Checkout
from meshlb.config.faults import origins, wording
from meshlb.config.faults.corrections import explain_syntax
from meshlb.config.includes import IncludedFile
from meshlb.config.marked_lines import MARK, unmarked
from meshlb.config.own_file import OwnFile, keep_common_seeds, merge_own_document
from meshlb.config.read_once import once, remembering_files
from meshlb.config.schema import Inclusion, Settings
from meshlb.config.values.include_patterns import matches, patterns_in
from meshlb.config.values.kinds import SECRET
from meshlb.core.access.password_hashes import fault_of
from meshlb.core.configuration.common_file import FILE_BYTES_MAX
from meshlb.errors import ConfigError
from meshlb.files.foreign_paths import open_to_read
from meshlb.text.saved_files import text_of

TLS_OPTIONS: Final = (
    "admin.tls",
    "redis.tls",
    "cluster.tls",
    "listener.*.tls",
    "listener.*.sni",
    "pool.*.tls",
    "kubernetes.ca_file",
)
"""The tables and options that `tls_faults` checks."""

OpenFile = Callable[[Path], BinaryIO]
"""Opens a file for reading, or raises `OSError`."""

ExtraCheck = Callable[[checks.Document, Path], Iterator[str]]
"""A function that yields the faults of a document, given the base of its relative paths."""


def _open(path: Path) -> BinaryIO:
    return path.open("rb")


def load(
    path: Path | str,
    content: bytes | None = None,
    *,
    guard_foreign_paths: bool = False,
    extra_check: ExtraCheck | None = None,
    checkout: Checkout | None = None,
) -> Settings:
    """Return the settings in the file at `path`; relative paths in it start at its directory.

    Args:
        path: the path of the file. If it is a `DraftPath`, each file that has a staged new version
            is read from that version.
        content: the content to use instead of that of the file.
        guard_foreign_paths: whether to refuse a file that another user has chosen but may not read,
            for example through a symbolic link.
        extra_check: a function that finds further faults, which are reported together with the
            others.
        checkout: for a check away from the node, as in a Git checkout. It records missing files,
            and they are not reported as faults.

    Raises:
        ConfigError: the file has faults; the error has all of them, with their line numbers.
    """
    path = (Path(path) if isinstance(path, str) else path).absolute()
    open_file, open_merged = _openers(path, guard_foreign_paths=guard_foreign_paths)
    try:
        text = text_of(path, read_content(path, open_file) if content is None else content)
    except ValueError as error:
        raise ConfigError([str(error)]) from None

    document = _parse_toml(text)
    own_file = None
    included = _merge_included_files(document, path.parent, open_merged, main=path.name)
    files = list(included.values())
    try:
        own_file = _merge_own_file(document, path.parent, open_merged, checkout)
        _refuse_to_drop_routes(own_file, files)
        settings = _validate(document, path.parent, extra_check, checkout)
    except ConfigError as error:
        raise ConfigError(
            origins.with_files_and_lines(error.faults, text, own_file, files)
        ) from None

    if not settings.include:
        return settings
    # Record what the warnings about included files need; see `advice`.
    unmatched_patterns = tuple(
        pattern for pattern in settings.include if not includes.matching_names(included, [pattern])
    )
    empty_files = tuple(name for name, file in included.items() if not file.origins)
    return settings.with_inclusion(
        Inclusion(origins.origins_of(files), unmatched_patterns, empty_files)
    )


def parse(text: str, *, directory: Path) -> Settings:
    """Return the settings in `text`; relative paths in it start at `directory`.

    Raises:
        ConfigError: the text has faults; the error has a line for each.
    """
    document = _parse_toml(text)
    _merge_included_files(document, directory, _open)
    _merge_own_file(document, directory, _open)
    return _validate(document, directory)


def read_merged_document(path: Path, *, guard_foreign_paths: bool = False) -> dict[str, Any]:
    """Return the TOML at `path`, merged with included files and the `own_file`, but not validated.

    Raises:
        ConfigError: one of the files cannot be read.
    """
    return _merged_document(path, *_openers(path, guard_foreign_paths=guard_foreign_paths))


def read_without_marked_lines(path: Path) -> tuple[dict[str, Any], dict[Path, str]]:
    """Like `read_merged_document`, but take `marked_lines` for comments, as 0.10.0 does.

    Also return the text of each file that was read.
    """
    texts: dict[Path, str] = {}

    def open_without_marks(file: Path) -> BinaryIO:
        texts[file] = _read_text(file).replace(MARK, "#")
        return io.BytesIO(texts[file].encode())

    return _merged_document(path, open_without_marks, open_without_marks), texts


def _merged_document(path: Path, open_file: OpenFile, open_merged: OpenFile) -> dict[str, Any]:
    try:
        document = _parse_toml(_read_text(path, open_file))
    except ValueError as error:
        raise ConfigError([str(error)]) from None
    _merge_included_files(document, path.absolute().parent, open_merged)
    _merge_own_file(document, path.absolute().parent, open_merged)
    return document


def _openers(path: Path, *, guard_foreign_paths: bool) -> tuple[OpenFile, OpenFile]:
    """Return two functions that open files.

    The first is for the main file at `path`, and the second for the files that are merged into it.
    """
    return (
        (open_to_read, partial(open_to_read, named_in=path))
        if guard_foreign_paths
        else (_open, _open)
    )


def _parse_toml(text: str) -> dict[str, Any]:
    text = unmarked(text)
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError([explain_syntax(error)]) from None


def _merge_included_files(
    document: dict[str, Any], directory: Path, open_file: OpenFile, *, main: str = ""
) -> dict[str, IncludedFile]:
    """Merge the files that `document` includes into it, and return them by their names.

    `main` is the name of the main file, which no `include` pattern may match.

    Raises:
        ConfigError: some files cannot be added. Loading stops then, because further checks would
            only report what those files should have defined.
    """
    patterns = patterns_in(document)
    # Neither the main file nor the `own_file` may be included, by a relative or an absolute path.
    for reserved_name in (main, *(str(name) for _, name in paths.find(document, "node.own_file"))):
        spellings = (
            os.path.relpath(str(directory / reserved_name), directory),
            str(directory / reserved_name),
        )
        if any(matches(pattern, name) for pattern in patterns for name in spellings):
            raise ConfigError([f"include: must not match {reserved_name}; use a separate folder"])
    try:
        names = includes.find(patterns, directory)
    except ValueError as error:
        raise ConfigError([f"include: {error}"]) from None

    merger = includes.Merger(document)
    read = partial(read_content, open_file=open_file)
    files = dict[str, IncludedFile]()
    faults = list[str]()
    for name in names:
        path = directory / name
        try:
            text = text_of(path, includes.read_file(path, read))
            files[name] = file = IncludedFile(path, text, origins={})
            faults += origins.in_file(file, merger.add(file, _parse_toml(file.text)))
        except ConfigError as error:
            faults += [f"{path}, {fault}" for fault in error.faults]
        except ValueError as error:
            faults.append(f"include: {error}")
    if faults:
        raise ConfigError(faults)
    return files


def _refuse_to_drop_routes(own_file: OwnFile | None, files: list[IncludedFile]) -> None:
    """Raise `ConfigError` if the `own_file` replaces a list of routes that has included ones."""
    for option_path, (path, _) in origins.origins_of(files).items():
        # Without its index, the path of a route is that of its list: `listener[0].routes`.
        if (
            own_file is not None
            and (list_path := option_path.rpartition("[")[0]) in own_file.origins
        ):
            remedy = "move these routes to a file that is included by an absolute path"
            raise ConfigError([f"{list_path}: would replace the routes of {path}; {remedy}"])


def _merge_own_file(
    document: dict[str, Any],
    directory: Path,
    open_file: OpenFile,
    checkout: Checkout | None = None,
) -> OwnFile | None:
    """Merge the file that `node.own_file` names into `document`, and return that file.

    Return None if the document names none, or if a `checkout` lacks it.
    """
    # `node.dns_command` runs a program, so only the `own_file` may set it; check before the merge.
    dns_command.refuse_in_shared_file(document)
    node = document.get("node")
    file_name = node.get("own_file") if isinstance(node, dict) else None
    if not isinstance(file_name, str):
        return None  # It is not set, or the schema reports its wrong type.
    path = directory / file_name
    if checkout is not None and not os.path.exists(path):
        checkout.fill_in_per_node_options(document, path)
        return None

    try:
        text = _read_text(path, open_file)
    except ValueError as error:
        raise ConfigError([f"node.own_file: {error}"]) from None
    try:
        own_document = _parse_toml(text)
    except ConfigError as error:
        raise ConfigError([f"{path}, {fault}" for fault in error.faults]) from None

    # If a command has written the own file's `cluster.join`, add the shared entries to it.
    keep_common_seeds(document, own_document, text)
    own_file = OwnFile(path, text, merge_own_document(document, own_document))
    if "node.own_file" in own_file.origins:
        raise ConfigError([f"{path}: sets `own_file`, which only the common file may do"])
    if "include" in own_document:
        raise ConfigError([f"{path}: sets `include`, which only the common file may do"])
    return own_file


@remembering_files()
def _validate(
    document: dict[str, Any],
    directory: Path,
    extra_check: ExtraCheck | None = None,
    checkout: Checkout | None = None,
) -> Settings:
    """Return the settings in a merged document, or raise `ConfigError` with all of its faults."""
    for name in ("node", "admin"):
        document.setdefault(name, {})

    faults = [*checks.faults(document), *required_lines.faults(document)]
    faults += dns_command.faults(document, directory)
    faults += _read_named_files(document, directory)
    if extra_check is not None:
        faults += extra_check(document, directory)
    # A node without a configured name is named after its machine.
    configured_names = [str(name) for _, name in paths.find(document, "node.name")]
    node_name = (configured_names or [socket.gethostname()])[0]
    if any(True for pattern in TLS_OPTIONS for _ in paths.find(document, pattern)):
        faults += tls_faults.faults(document, directory, node_name=node_name)
    if checkout is not None:
        faults = checkout.without_absent_file_faults(faults, document, directory)

    # The schema is applied even if there are faults already, so that all are reported at once.
    try:
        settings = Settings.model_validate(document, context={"directory": directory})
    except ValidationError as error:
        details = error.errors(include_url=False, include_context=False)
        raise ConfigError(wording.in_order(wording.combined(faults, details))) from None
    if faults:
        raise ConfigError(wording.in_order(faults))
    return settings


BLOCKED_HASH_STARTS: Final = (b"", b"!", b"*")
"""The first byte of a blocked user's hash, as in shadow(5); an empty hash blocks too."""


def read_token(path: Path, open_file: OpenFile = _open) -> str:
    """Return the token or password in a file, without the white space around it.

    Raises:
        ValueError: the file cannot be read, is empty, or has more than a token.
    """
    token = _read_text(path, open_file).strip()
    if not token.isascii() or not token.isprintable() or not token or " " in token:
        raise ValueError(f"{path}: expected one token of printable ASCII")
    return token


def read_secrets(path: Path) -> list[bytes]:
    """Return the secrets in a `secrets_file`, in order.

    Raises:
        ValueError: the file cannot be read, or a line is not a secret. The message gives the line's
            number, and not its content.
    """
    secrets: list[bytes] = []
    for number, line in enumerate(_read_text(path).splitlines(), start=1):
        if line.strip() and not line.startswith("#"):
            try:
                secrets.append(SECRET.read(line.strip(), path.parent))
            except ValueError:
                allowed = SECRET.allowed
                raise ValueError(f"{path}, line {number}: expected {allowed}") from None
    if not 1 <= len(secrets) <= checks.SECRETS_MAX:
        raise ValueError(f"{path}: has {len(secrets)} secrets, expected 1 to {checks.SECRETS_MAX}")
    return secrets


def read_users(path: Path) -> dict[str, bytes]:
    """Return the password hash of each user in a file in `htpasswd` format.

    As with Apache and nginx, the first line of a user applies: so a new line above the old one
    changes a password, or blocks a user (`NAME:!`). The result omits blocked users. See
    `password_hashes` for the formats of hashes.

    Raises:
        ValueError: the file cannot be read, or a line is malformed. The message gives the line's
            number, and not its content.
    """
    users: dict[str, bytes] = {}
    for number, line in enumerate(map(str.strip, _read_text(path).splitlines()), start=1):
        name, colon, after_name = line.partition(":")
        if not line or line.startswith("#") or name in users:
            continue
        password_hash = after_name.partition(":")[0].strip().encode()  # A comment may follow.
        if colon and name and password_hash[:1] in BLOCKED_HASH_STARTS:
            users[name] = b""  # Recorded, so that later lines for this user are ignored.
            continue
        # A line without a valid name is reported like one without a hash.
        if fault := fault_of(password_hash if name and name.isprintable() else b""):
            raise ValueError(f"{path}, line {number}: {fault}")
        users[name] = password_hash
    if not users:
        raise ValueError(f"{path}: has no users; to admit nobody, add a line NAME:!")
    return {name: password_hash for name, password_hash in users.items() if password_hash}


def read_credentials(path: Path) -> bytes:
    """Return the `NAME:PASSWORD` in a file.

    Raises:
        ValueError: the file cannot be read, or has other content.
    """
    lines = _read_text(path).splitlines()
    if len(lines) != 1 or ":" not in lines[0].strip(":"):
        raise ValueError(f"{path}: expected one line, NAME:PASSWORD")
    return lines[0].encode()


def check_folder(path: Path) -> None:
    """Make sure that a folder can be served.

    Raises:
        ValueError: it is not a folder, or cannot be entered.
    """
    try:
        # Looking up "." fails unless the folder can be entered. `pathlib` would drop the dot.
        os.stat(f"{path}/.")
    except OSError as error:
        raise ValueError(f"{path}: expected a folder: {error.strerror or error}") from None


def _read_text(path: Path, open_file: OpenFile = _open) -> str:
    return text_of(path, read_content(path, open_file))


def read_content(path: Path, open_file: OpenFile = _open) -> bytes:
    """Return the bytes of a small file.

    Raises:
        ValueError: the file cannot be read, or is larger than `FILE_BYTES_MAX`.
    """
    try:
        with open_file(path) as file:
            content = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror or error}") from None
    if len(content) > FILE_BYTES_MAX:
        raise ValueError(f"{path}: larger than {FILE_BYTES_MAX >> 20} MiB")
    return content


def _read_named_files(document: dict[str, Any], directory: Path) -> Iterator[str]:
    """Check that the files which `document` names can be read; yield a message for each fault.

    This also copies the secrets of `cluster.secrets_file` into the document's `cluster.secrets`.
    """
    for pattern, reader in FILE_READERS.items():
        for option_path, raw in paths.find(document, pattern):
            if isinstance(raw, str):
                try:
                    once(reader)(directory / raw)
                except ValueError as error:
                    yield f"{paths.show(option_path)}: {error}"
    yield from _repeated_tokens(document, directory)
    for option_path, raw in paths.find(document, "cluster.secrets_file"):
        if isinstance(raw, str) and "secrets" not in document["cluster"]:
            try:
                document["cluster"]["secrets"] = read_secrets(directory / raw)
            except ValueError as error:
                yield f"{paths.show(option_path)}: {error}"
    for option_path, raw in paths.find(document, "node.data_dir"):
        if isinstance(raw, str) and os.path.exists(path := directory / raw) and not path.is_dir():
            yield f"{paths.show(option_path)}: {path} is not a directory"


def _repeated_tokens(document: dict[str, Any], directory: Path) -> Iterator[str]:
    """Find admin tokens that are equal, so that a node could not tell their holders apart."""
    option_by_token: dict[str, str] = {}
    for pattern in ("admin.token_file", "admin.tokens.*.token_file"):
        for option_path, raw in paths.find(document, pattern):
            option = paths.show(option_path)
            try:
                first_option = option_by_token.setdefault(once(read_token)(directory / raw), option)
            except ValueError, TypeError:
                continue  # Other checks report this.
            if first_option != option:
                yield (
                    f"{option}: has the same token as {first_option};"
                    " `meshlb keygen` prints a new one"
                )


FILE_READERS: Final[Mapping[str, Callable[[Path], object]]] = {
    "admin.token_file": read_token,
    "admin.tokens.*.token_file": read_token,
    "kubernetes.token_file": read_token,
    "redis.password_file": read_token,
    "listener.*.tls.acme.account_key_file": read_token,
    "listener.*.users_file": read_users,
    "listener.*.routes.*.users_file": read_users,
    "listener.*.parent_credentials_file": read_credentials,
    "listener.*.parents.*.credentials_file": read_credentials,
    "listener.*.routes.*.files": check_folder,
}
"""For each option that names a file, the function that checks it.

The results are discarded: the node reads the files again when it needs them.
"""
