"""Converts the file of another proxy into the text of a configuration for meshlb.

It detects the proxy, and lets that proxy's reader fill a `Draft`, the new configuration under
construction. It then writes the draft as TOML, and validates the result as `meshlb check` would.
"""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePath
from typing import Final

from meshlb.config.loader import parse
from meshlb.core.configuration.common_file import FILE_BYTES_MAX
from meshlb.errors import ConfigError
from meshlb.foreign_syntax.source import (
    STDIN,
    SourceKind,
    SourceLine,
    UnreadableError,
    kind_of,
    read_text,
)
from meshlb.migration import keepalived, toml_text
from meshlb.migration.closing import add_refusals_for_lost_rules
from meshlb.migration.draft import Draft
from meshlb.migration.haproxy import sections as haproxy
from meshlb.migration.ingress import objects as ingress
from meshlb.migration.nginx import http as nginx
from meshlb.migration.notes import Notes
from meshlb.migration.shared_sessions import share_sessions
from meshlb.migration.squid import ports as squid
from meshlb.migration.value_ranges import note_clamped_values
from meshlb.records import dataclass

_OPTION_PATH: Final = re.compile(
    r"(?:listener\[(?P<listener>\d+)\](?:\.routes\[(?P<route>\d+)\])?"
    r'|pool\."?(?P<pool>[\w.-]+?)"?(?:\.backend\[(?P<backend>\d+)\])?)(?=[.: ])',
    re.ASCII,
)
"""Matches the option that a validation error begins with, such as `listener[0].routes[2]`."""


@dataclass(frozen=True, slots=True)
class Conversion:
    """A new configuration, which `meshlb check` accepts, and notes on what it lacks.

    Attributes:
        files: the names and texts of other files that it needs in its folder.
        defaults: the advice for each default of the old proxy that meshlb does not share.
        listeners_without_trusted_proxies: the names of the HTTP listeners that would mistake a
            proxy in front of them for the client.
    """

    text: str
    notes: Notes
    files: Mapping[str, str]
    defaults: Mapping[str, str]
    listeners_without_trusted_proxies: Sequence[str] = ()


def convert(
    path: Path,
    kind: SourceKind | None = None,
    *,
    directory: Path,
    secrets: PurePath = ingress.SECRETS_DIRECTORY,
    more: Sequence[Path] = (),
    has_files: bool = False,
    leave_open: bool = False,
    ingress_class: str = "",
) -> Conversion:
    """Convert the file at `path` into a configuration that will be saved in `directory`.

    Args:
        path: the old file; `-` is standard input. A folder stands for its `*.cfg`, as in HAProxy.
        kind: the proxy that it is for; None: recognise it by its content.
        directory: the folder to which relative paths in the new file refer.
        secrets: the folder in which the Secrets of Ingress objects are mounted, each in a subfolder
            of its name.
        more: further files that HAProxy reads after the first one; a `keepalived.conf` may
            accompany any file.
        has_files: whether other files can be written into `directory`.
        leave_open: whether routes and listeners still admit clients if their access rules could
            not be converted. By default they refuse everybody.
        ingress_class: the class of Ingress objects that the listeners serve; others are closed.

    Raises:
        UnreadableError: the file is of no known kind, or meshlb can serve nothing in it; the
            message names the lines that are the reason.
    """
    files = [file for argument in (path, *more) for file in _files_in(argument)]
    (name, text), *other_files = [
        ("stdin" if file == STDIN else str(file), read_text(file)) for file in files
    ]
    return convert_text(
        text,
        name,
        kind,
        directory=directory,
        secrets=secrets,
        more=[*other_files],
        has_files=has_files,
        leave_open=leave_open,
        ingress_class=ingress_class,
    )


def _files_in(path: Path) -> list[Path]:
    """Return the files that HAProxy would read for `-f path`: a folder means its `*.cfg`."""
    if path == STDIN or not os.path.isdir(path):
        return [path]
    files = sorted(path.glob("*.cfg"))
    if not files:
        raise UnreadableError(f"{path}: expected files named *.cfg in this folder, and found none")
    return files


def convert_text(
    text: str,
    name: str,
    kind: SourceKind | None,
    *,
    directory: Path,
    secrets: PurePath,
    more: Sequence[tuple[str, str]] = (),
    has_files: bool = False,
    leave_open: bool = False,
    ingress_class: str = "",
) -> Conversion:
    """Convert `text`, the content of the file called `name`, as `convert` does.

    `more` has the names and texts of further files.
    """
    kind = kind or kind_of(text)
    if kind is None:
        raise UnreadableError(
            f"{name}: expected a haproxy.cfg, an nginx configuration, Ingress objects, a "
            "squid.conf or a keepalived.conf; if it is one of these, name its kind with --from"
        )

    keepalived_files = [
        (file_name, file_text)
        for file_name, file_text in more
        if kind_of(file_text) is SourceKind.KEEPALIVED
    ]
    more = [file for file in more if file not in keepalived_files]
    if more and kind is not SourceKind.HAPROXY:
        raise UnreadableError(
            f"{more[0][0]}: several files can be imported together for HAProxy only. nginx's own "
            "includes are followed; put Ingress objects into one file, separated by ---"
        )

    if ingress_class and kind is not SourceKind.INGRESS:
        raise UnreadableError(f"{name}: --ingress-class is only for Ingress objects; leave it out")

    draft = Draft(has_files)
    try:
        _run_reader(kind, [(name, text), *more], draft, directory / secrets, ingress_class)
        for file_name, file_text in keepalived_files:
            keepalived.read(file_text, SourceLine(file_name, 1), draft)
    except RecursionError:
        raise UnreadableError(f"{name}: its blocks are nested too deeply") from None

    # This repairs or leaves out whatever would be invalid, with a note for each omission.
    draft.finish(directory)
    # Pools in which the old proxy kept a client at the same machine get common sessions.
    share_sessions(draft)
    note_clamped_values(draft)
    # Fail closed: refuse clients wherever an access rule could not be converted.
    add_refusals_for_lost_rules(draft, leave_open=leave_open)
    return _write_and_validate(draft, text, name, directory)


def _write_and_validate(draft: Draft, text: str, name: str, directory: Path) -> Conversion:
    """Write a finished draft as TOML, and validate it as a node would.

    `text` and `name` are those of the old file, and are needed for messages.
    """
    if not draft.listeners:
        hint = "; it looks like a template: render it first" if "{{" in text else ""
        reasons = "".join(f"\n{line}" for line in draft.notes.lines())
        if options := ", ".join(toml_text.cluster_options(draft)):
            raise UnreadableError(
                f"{name}: has only floating addresses; import it together with the file of your "
                f"proxy, or add them to [cluster] of each node: {options}{reasons}"
            )
        raise UnreadableError(f"{name}: found nothing in it that meshlb can serve{hint}{reasons}")
    # `waits_for` names what a listener lacks in order to start.
    if all(listener.waits_for for listener in draft.listeners):
        reasons = "".join(f"\n{line}" for line in draft.notes.lines())
        raise UnreadableError(f"{name}: no listener can start without its certificates{reasons}")

    new_text = toml_text.render(draft, source=name)
    if len(new_text.encode()) > FILE_BYTES_MAX:
        raise UnreadableError(
            f"{name}: the new file would be larger than a node accepts; import it in parts"
        )
    try:
        parse(new_text, directory=directory)
    except ConfigError as error:
        if faults := list(_locate_faults(error, draft, name, directory)):
            raise UnreadableError("\n".join(faults)) from None
    listener_names = list(_listeners_without_trusted_proxies(draft))
    return Conversion(new_text, draft.notes, draft.files, draft.defaults, listener_names)


def _listeners_without_trusted_proxies(draft: Draft) -> Iterator[str]:
    """Yield the HTTP listeners that ignore what a proxy in front says about its clients."""
    for listener in draft.listeners:
        trusts_proxy = listener.options.keys() & {"proxy_protocol", "trusted_proxies"}
        if listener.is_open and listener.protocol == "http" and not trusts_proxy:
            yield listener.name


def _run_reader(
    kind: SourceKind,
    files: Sequence[tuple[str, str]],
    draft: Draft,
    secrets: PurePath,
    ingress_class: str,
) -> None:
    """Fill `draft` with the reader for `kind`; `files` are pairs of a name and a text."""
    (name, text), *_ = files
    start = SourceLine(name, 1)
    match kind:
        case SourceKind.INGRESS:
            ingress.read(text, start, draft, secrets=secrets, ingress_class=ingress_class)
        case SourceKind.HAPROXY:
            haproxy.read(
                [(file_text, SourceLine(file_name, 1)) for file_name, file_text in files], draft
            )
        case SourceKind.KEEPALIVED:
            keepalived.read(text, start, draft)
        case SourceKind.SQUID:
            squid.read(text, start, draft)
        case SourceKind.NGINX:
            nginx.read(text, start, draft)


def _locate_faults(error: ConfigError, draft: Draft, name: str, directory: Path) -> Iterator[str]:
    """Yield each validation error of the new file, with the old file's line that caused it."""
    # A listener that lacks something is written as a comment, so it has no index in the new file.
    listeners = [listener for listener in draft.listeners if not listener.waits_for]
    for fault in error.faults:
        if any(f"_file: {directory / file_name}" in fault for file_name in draft.files):
            continue  # This file will be written together with the new configuration.
        match = _OPTION_PATH.match(fault)
        source_line = SourceLine(name, 1)
        if match and match["listener"]:
            listener = listeners[int(match["listener"])]
            source_line = listener.place
            if match["route"]:
                source_line = listener.routes[int(match["route"])].place
        elif match and match["pool"] in draft.pools:
            pool = draft.pools[match["pool"]]
            source_line = (
                pool.backends[int(match["backend"])].place if match["backend"] else pool.place
            )
        yield f"{source_line}: meshlb does not accept what this line became: {fault}"
