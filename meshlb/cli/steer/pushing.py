"""`meshlb push`: applies one configuration on all nodes, or on none; and `meshlb history`.

This module collects the configuration and the files that it names, sends them to one node's admin
API, and prints the result. `meshlb.node.config.pushing` is the nodes' side.
"""

import base64
import getpass
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import click

from meshlb.cli import json_result, plain_text
from meshlb.cli.client import PREVIEW_PATH, AdminClient
from meshlb.cli.exit_codes import (
    FAULTY_CONFIGURATION,
    CommandUsageError,
    IncompleteChangeError,
    NodeRefusedError,
    advise_rerun_if_interrupted,
    echo,
)
from meshlb.cli.options import admin_options, take_addresses_option
from meshlb.cli.queries import fetch_members, fetch_status
from meshlb.cli.setup.node_files import letting_node_read
from meshlb.cli.steer.rolling_upgrade import (
    RollingUpgrade,
    group_nodes_by_line,
    refuse_if_any,
)
from meshlb.core.configuration.common_file import FILE_BYTES_MAX
from meshlb.files.foreign_paths import open_to_read
from meshlb.monitoring.decoded_views import decode, decode_each
from meshlb.views import EarlierPushView, PushPreviewView, PushView
lazy from meshlb.config import includes
lazy from meshlb.config.attached_files import attachments_named_in, read_attachments
lazy from meshlb.config.includes import parse_or_empty
lazy from meshlb.config.loader import read_content
lazy from meshlb.config.values.include_patterns import is_pushed, patterns_in

PUSH_TIMEOUT_S: Final = 130.0
"""The time-out of a push. Every node probes new backends first, which may take a minute."""

POLL_S: Final = 2.0
"""How often to check which nodes a push waits for; most pushes finish sooner."""

NEEDS_TEXTS: Final = {
    "nothing": "no change",
    "reload": "needs a reload, which `meshlb push` does",
    "upgrade": "needs an upgrade, which `meshlb push --upgrade` does",
    "restart": "needs a restart",
}
"""The dry run's text for what a node needs in order to apply the file."""


@click.command()
@admin_options
@click.option(
    "--force",
    is_flag=True,
    help="Also replace files that were changed by hand or a later push, and remove included files.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Only have every node check FILE, and show what would change.",
)
@click.option(
    "--upgrade",
    is_flag=True,
    help="Also apply settings that need an upgrade: upgrade those nodes, one after the other.",
)
@click.option(
    "--for-upgrade",
    is_flag=True,
    help="Only save a file that needs an upgrade; a node applies it at its next upgrade or start.",
)
@click.option(
    "--without-files",
    "is_alone",
    is_flag=True,
    help="Send only FILE and its `include`: each node uses its own certificates and other files.",
)
@click.option(
    "--back-to",
    type=click.IntRange(min=1),
    metavar="NUMBER",
    help="Instead of FILE, apply the configuration of an earlier push; see `meshlb history`.",
)
@take_addresses_option
@click.argument(
    "file", required=False, type=click.Path(exists=True, dir_okay=False, allow_dash=True)
)
def push(
    client: AdminClient,
    *,
    as_json: bool,
    force: bool,
    dry_run: bool,
    upgrade: bool,
    for_upgrade: bool,
    is_alone: bool,
    back_to: int | None,
    take_addresses: bool,
    file: str | None,
) -> None:
    """Apply the configuration FILE on all nodes, or on none.

    The included files, certificates, keys, user lists and pages that FILE names are sent with it,
    if they are in its folder or below. Every node checks everything first. If one refuses, none
    applies it, and each error is listed with the name of its node. A node that is away applies it
    when it comes back. Settings that differ from node to node belong in each node's `own_file`.

    Copy these to each node yourself: files in other folders, the folders of `files`, each node's
    own certificates, and all files if they exceed some 500 kB when compressed. A push cannot write
    into `data_dir`, or replace the `secrets_file` or `admin.token_file`. It adds an access log to a
    file with content, or in a hidden folder, only if the name ends in `.log`, `_log`, `-log`,
    `.jsonl` or `.ndjson`, or the file is below a folder `log` or `logs`.

    Without --force, a push does not overwrite an edit on a node, or replace a certificate by one
    with none of its names. Nor does it bring back one of the last 1,024 contents that pushes have
    replaced, unless you have edited the node's own file, and no removed credential returns. An old
    copy that you have also edited is not recognized. With --force, edited and removed files are
    kept as NAME.before-push-NUMBER.

    --back-to restores only the main file and those that it includes. Certificates, user lists and
    credentials stay as they are now.

    `-` reads FILE from standard input.
    """
    if upgrade and for_upgrade:
        raise CommandUsageError("use either --upgrade or --for-upgrade")
    if (file is None) == (back_to is None):
        raise CommandUsageError("name either the FILE to push, or an earlier push with --back-to")
    body = b"" if file is None else _request_body(client, file, without_files=is_alone)

    def send(method: str, path: str, **query: str) -> Any:
        query |= {"force": str(force).lower(), "by": _user_at_host()}
        if take_addresses:
            query["take_addresses"] = "true"
        if back_to is not None:
            query["back_to"] = str(back_to)
        with _printing_progress(client):
            return client.send(
                method, path, body=body, timeout_s=PUSH_TIMEOUT_S, is_interim=False, **query
            )

    # Editors often leave files that only root can read, so give the local node access first.
    path = Path(file) if file is not None and file != "-" and Path(file).is_file() else None
    with letting_node_read(client, path):
        if dry_run:
            _show_preview(decode(PushPreviewView, send("POST", PREVIEW_PATH)), as_json=as_json)
        else:
            _apply(client, send, as_json=as_json, upgrade=upgrade, for_upgrade=for_upgrade)


@click.command()
@admin_options
def history(client: AdminClient, as_json: bool) -> None:
    """List the last ten pushes, and what each has changed.

    Secrets are left out. `meshlb push --back-to NUMBER` restores one of these configurations.
    """
    response = client.get("/v1/configuration/history")
    if as_json:
        json_result.add_fields(response)
        return
    pushes = decode_each(EarlierPushView, response["pushes"])
    if not pushes:
        plain_text.print_line("nothing has been pushed yet")
    for earlier in pushes:
        heading = f"push {earlier.number} by {earlier.by}, {plain_text.format_time(earlier.at)}"
        if earlier.goes_back_to:
            heading += f", back to push {earlier.goes_back_to}"
        plain_text.print_line(heading)
        changes = ("its changes were not recorded",) if earlier.changes is None else earlier.changes
        for line in changes or ("no change",):
            plain_text.print_line(f"  {line}")
        for name, node in earlier.superseded.items():
            plain_text.print_line(f"  since then, a reload at {node} has superseded {name}")


@advise_rerun_if_interrupted()
def _apply(
    client: AdminClient,
    send: Callable[..., Any],
    *,
    as_json: bool,
    upgrade: bool,
    for_upgrade: bool,
) -> None:
    """Push the file. With `upgrade`, first check that nodes can upgrade, then upgrade them.

    `send(method, path, **query)` sends a request whose body is the configuration. With
    `for_upgrade`, a node that needs an upgrade for the file only saves it.
    """
    rolling = RollingUpgrade(client, as_json=as_json)
    to_upgrade = set[str]()
    if upgrade:
        preview = decode(PushPreviewView, send("POST", PREVIEW_PATH))
        refuse_if_any(
            "not pushed, and nothing was changed", preview.faults, code=FAULTY_CONFIGURATION
        )
        to_upgrade = {name for name, node in preview.nodes.items() if node.needs == "upgrade"}
        if to_upgrade:
            rolling.require_upgradable(to_upgrade)

    raw_answer = send("PUT", "/v1/configuration", for_upgrade=str(upgrade or for_upgrade).lower())
    answer = decode(PushView, raw_answer)
    if upgrade:
        to_upgrade |= {*answer.to_upgrade}
    _report(answer, as_json=as_json, will_upgrade=upgrade)

    # A node that has not saved the file yet would restart with its previous one.
    if to_upgrade & {*answer.waiting_for}:
        raise IncompleteChangeError("no node was upgraded yet; run this command again in a moment")
    if not_applied_by := answer.waiting_for:
        # If such a member is alive, it has failed to save or apply the file: exit with code 4.
        client.is_change_incomplete |= any(
            node.name in not_applied_by and node.state == "alive" for node in fetch_members(client)
        )
    if to_upgrade:
        rolling.run(to_upgrade)
    if as_json:
        json_result.add_fields(raw_answer | rolling.result if upgrade else raw_answer)
    if to_upgrade:
        rolling.finish()


def _request_body(client: AdminClient, file: str, *, without_files: bool) -> object:
    """Return the body of the request: the configuration, and the files that go with it."""
    content = _read_configuration(file)
    has_folder = file != "-" and Path(file).is_file()  # A pipe has no files next to it.
    attachments = _included_files(content, Path(file) if has_folder else None)
    if has_folder and not without_files:
        attachments |= _attached_files([content, *attachments.values()], Path(file))
    body: object = content
    if attachments:
        encoded = {
            name: base64.b64encode(attachment).decode() for name, attachment in attachments.items()
        }
        body = {"configuration": base64.b64encode(content).decode(), "files": encoded}
    return body


def _show_preview(preview: PushPreviewView, *, as_json: bool) -> None:
    """Print what a push would change; raise `NodeRefusedError` if it would be refused."""
    nodes = preview.nodes
    if as_json:
        json_result.add_fields(preview.json)
    else:
        for change, names in group_nodes_by_line(
            {name: nodes[name].changes for name in nodes}
        ).items():
            echo(change if len(names) == len(nodes) else f"{change} (at {', '.join(names)})")
        for need, names in group_nodes_by_line(
            {name: [nodes[name].needs] for name in nodes}
        ).items():
            echo(f"{', '.join(names)}: {NEEDS_TEXTS.get(need, need)}")
        if preview.away:
            echo(f"{', '.join(preview.away)}: away, so not checked")
    _warn_of_witnesses(preview)
    refuse_if_any(
        "the push would be refused; nothing was changed", preview.faults, code=FAULTY_CONFIGURATION
    )
    echo("dry run: every live node accepts the file; nothing was changed", err=as_json)


def _report(answer: PushView, *, as_json: bool, will_upgrade: bool) -> None:
    if not as_json:
        plain_text.print_line(_summary(answer, will_upgrade=will_upgrade))
    if not as_json and (changed := answer.changed):
        echo(f"changed: {', '.join(changed)}", err=True)
    _warn_of_witnesses(answer)
    if others := answer.other_admin_token:
        echo(
            f"another admin token is still valid at {', '.join(others)}: a push does not carry"
            " `admin.token_file`. `meshlb keys rotate token` at those nodes replaces it",
            err=True,
        )


def _warn_of_witnesses(answer: PushView | PushPreviewView) -> None:
    """Warn of changes that have to be repeated by hand on witnesses, the members that only vote."""
    for name, changes in answer.for_witnesses.items():
        echo(
            f"meshlb: warning: the witness {name} takes no pushes, and may lose contact. Repeat"
            f" this in its files, and restart it: {'; '.join(changes)}",
            err=True,
        )


def _read_configuration(file: str) -> bytes:
    try:
        with click.open_file(file, "rb") if file == "-" else open_to_read(Path(file)) as stream:
            content = stream.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise CommandUsageError(f"{file}: {error.strerror or error}; nothing was pushed") from None
    if len(content) > FILE_BYTES_MAX:
        raise NodeRefusedError(
            f"{file}: larger than {FILE_BYTES_MAX >> 20} MiB", code=FAULTY_CONFIGURATION
        )
    return content


def _included_files(content: bytes, file: Path | None) -> dict[str, bytes]:
    """Return the included files to send; warn of those that each node has to have itself.

    `file` is the path of the configuration `content`, or None if that came from a pipe.
    """
    patterns = patterns_in(includes.parse_or_empty(content))
    # A push carries only the files in the configuration's folder or below.
    if outside := [pattern for pattern in patterns if not is_pushed(pattern)]:
        echo(
            f"not sent, because the path is absolute or leaves the folder: {', '.join(outside)};"
            " each node includes its own files",
            err=True,
        )
    if outside == patterns:  # There is nothing to send.
        return {}
    if file is None:
        raise CommandUsageError(
            "a configuration with `include` cannot come from a pipe: name its file; nothing was"
            " pushed"
        )
    try:
        return includes.read_pushed_includes(
            content, file.absolute().parent, lambda path: read_content(path, open_to_read)
        )
    except ValueError as error:
        raise NodeRefusedError(
            f"include: {error}; nothing was pushed", code=FAULTY_CONFIGURATION
        ) from None


def _attached_files(contents: list[bytes], file: Path) -> dict[str, bytes]:
    """Return the certificates and other files to send; warn of named files that are missing.

    `contents` has the text of the configuration at `file`, and of the files that it includes.
    """
    documents = [parse_or_empty(content) for content in contents]
    found = dict[str, bytes]()
    try:
        for document in documents:
            found |= read_attachments(document, file.absolute().parent)
    except ValueError as error:
        raise NodeRefusedError(f"{error}; nothing was pushed", code=FAULTY_CONFIGURATION) from None
    if missing := [name for name in attachments_named_in(*documents) if name not in found]:
        echo(
            f"not sent, because not found next to {file}: {', '.join(missing)}; each node uses its"
            " own copy",
            err=True,
        )
    return found


def _summary(answer: PushView, *, will_upgrade: bool) -> str:
    text = f"push {answer.number}: applied by {', '.join(answer.taken_by) or 'no node'}"
    if answer.to_upgrade and will_upgrade:
        saved = ", ".join(sorted({*answer.taken_by, *answer.to_upgrade}))
        text = f"push {answer.number}: saved by {saved}"
    elif answer.to_upgrade:
        text += f"; {', '.join(answer.to_upgrade)} will apply it after `meshlb upgrade` there"
    if answer.waiting_for:
        text += (
            f"; {', '.join(answer.waiting_for)} did not save and apply it yet, see the log there"
        )
    if answer.away:
        text += f"; {', '.join(answer.away)} will apply it on returning"
    if answer.removed:
        text += f"; no longer included: {', '.join(answer.removed)}"
    return text


def _user_at_host() -> str:
    """Return user@host, which the nodes record as the author of the push."""
    try:
        user = getpass.getuser()
    except KeyError, OSError:
        user = "somebody"
    return f"{user}@{socket.gethostname()}"[:100]


@contextmanager
def _printing_progress(client: AdminClient) -> Iterator[None]:
    """While the block runs, print on stderr which nodes are still checking the pushed file."""
    has_ended = threading.Event()

    def poll_and_print() -> None:
        last_printed = ""
        while not has_ended.wait(POLL_S):
            try:
                waiting_for = fetch_status(client).config.waiting_for or ()
            except NodeRefusedError:
                continue
            names = ", ".join(waiting_for)
            if names and names != last_printed and not has_ended.is_set():
                echo(f"waiting for {names}", err=True)
                last_printed = names

    reporter = threading.Thread(target=poll_and_print, daemon=True)
    reporter.start()
    try:
        yield
    finally:
        has_ended.set()
