"""`meshlb push`: sends one configuration to all nodes; `meshlb.node.config.pushing` applies it."""

import base64
import getpass
import socket
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import click

from meshlb.cli import plain_text
from meshlb.cli.client import PREVIEW, AdminClient, show_json
from meshlb.cli.exit_codes import (
    CommandUsageError,
    IncompleteChangeError,
    NodeRefusedError,
    echo,
    repeatable,
)
from meshlb.cli.options import admin_options, take_addresses_option
from meshlb.cli.queries import ask_members, ask_status
from meshlb.cli.setup.node_files import letting_node_read
from meshlb.cli.steer.rolling_upgrade import RollingUpgrade, by_line, own_member, refuse_if_any
from meshlb.core.configuration.common_file import FILE_BYTES_MAX
from meshlb.files.foreign_paths import open_to_read
from meshlb.monitoring.decoded_views import decode
from meshlb.views import PushPreviewView, PushView

PUSH_S_MAX: Final = 130.0
"""The time-out of a push. Every node probes new backends first, which may take a minute."""

POLL_S: Final = 2.0
"""How often to check which nodes a push waits for; most pushes finish sooner."""

NEEDS: Final = {
    "nothing": "no change",
    "reload": "needs a reload, which `meshlb push` does",
    "upgrade": "needs an upgrade, which `meshlb push --upgrade` does",
    "restart": "needs a restart",
    "unknown": "checked, but releases up to 0.4.1 do not list their changes",
}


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
@take_addresses_option
@click.argument("file", type=click.Path(exists=True, dir_okay=False, allow_dash=True))
def push(
    client: AdminClient,
    *,
    as_json: bool,
    force: bool,
    dry_run: bool,
    upgrade: bool,
    for_upgrade: bool,
    is_alone: bool,
    take_addresses: bool,
    file: str,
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

    Without --force, a push neither overwrites an edit on a node, nor brings back one of the last
    1,024 contents that pushes have replaced. An old copy that you have also edited is not
    recognized. With --force, edited and removed files are kept as NAME.before-push-NUMBER.

    `-` reads FILE from standard input.
    """
    if upgrade and for_upgrade:
        raise CommandUsageError("use either --upgrade or --for-upgrade")
    body = _body_of(client, file, is_alone=is_alone)

    def send(method: str, path: str, **query: str) -> Any:
        query |= {"force": str(force).lower(), "by": _user_at_host()}
        if take_addresses:
            query["take_addresses"] = "true"
        with _printing_progress(client):
            return client.send(method, path, body=body, timeout_s=PUSH_S_MAX, **query)

    if dry_run or upgrade:
        _require_preview(client)
    with letting_node_read(client, Path(file) if file != "-" and Path(file).is_file() else None):
        if dry_run:
            _show_preview(decode(PushPreviewView, send("POST", PREVIEW)), as_json=as_json)
        else:
            _apply(client, send, as_json=as_json, upgrade=upgrade, for_upgrade=for_upgrade)


@repeatable()
def _apply(
    client: AdminClient,
    send: Callable[..., Any],
    *,
    as_json: bool,
    upgrade: bool,
    for_upgrade: bool,
) -> None:
    """Push the file. With `upgrade`, first check that nodes can upgrade, then upgrade them."""
    rolling = RollingUpgrade(client, as_json=as_json)
    due = set[str]()
    if upgrade:
        preview = decode(PushPreviewView, send("POST", PREVIEW))
        refuse_if_any("not pushed, and nothing was changed", preview.faults)
        if due := {name for name, each in preview.nodes.items() if each.needs == "upgrade"}:
            rolling.check_ready(due)
    sent = send("PUT", "/v1/configuration", for_upgrade=str(upgrade or for_upgrade).lower())
    answer = decode(PushView, sent)
    due |= {*answer.to_upgrade} if upgrade else set()
    _report(answer, as_json=as_json, upgrades=upgrade)
    if due & {*answer.waiting_for}:
        raise IncompleteChangeError("no node was upgraded yet; run this command again in a moment")
    if late := answer.waiting_for:  # A member that answers has failed to save or apply it.
        client.is_change_incomplete |= any(
            each.name in late and each.state == "alive" for each in ask_members(client)
        )
    if due:
        rolling.run(due)
    if as_json:
        show_json(sent | rolling.result if upgrade else sent)
    if due:
        rolling.finish()


def _body_of(client: AdminClient, file: str, *, is_alone: bool) -> object:
    """Return the body of the request: the configuration, and the files that go with it."""
    content = _content_of(file)
    has_folder = file != "-" and Path(file).is_file()
    beside = _included_by(content, Path(file) if has_folder else None)
    if has_folder and not is_alone:
        beside |= _files_of([content, *beside.values()], Path(file))
    body: object = content
    if beside:
        _refuse_to_leave_out(client, beside)
        packed = {name: base64.b64encode(each).decode() for name, each in beside.items()}
        body = {"configuration": base64.b64encode(content).decode(), "files": packed}
    return body


def _require_preview(client: AdminClient) -> None:
    if "upgrades" not in (own := own_member(client)).features:
        raise NodeRefusedError(
            f"{own.name} runs meshlb {own.version}, which has neither --dry-run nor"
            " --upgrade, so nothing was pushed. Upgrade it first; or use `meshlb check`, `meshlb"
            " push --for-upgrade`, and then `meshlb upgrade` on each node"
        )


def _show_preview(preview: PushPreviewView, *, as_json: bool) -> None:
    """Print what a push would change; raise `NodeRefusedError` if it would be refused."""
    nodes = preview.nodes
    if as_json:
        show_json(preview.json)
    else:
        for change, names in by_line({name: nodes[name].changes for name in nodes}).items():
            echo(change if len(names) == len(nodes) else f"{change} (at {', '.join(names)})")
        for need, names in by_line({name: [nodes[name].needs] for name in nodes}).items():
            echo(f"{', '.join(names)}: {NEEDS.get(need, need)}")
        if preview.away:
            echo(f"{', '.join(preview.away)}: away, so not checked")
    _name_witnesses(preview)
    refuse_if_any("the push would be refused; nothing was changed", preview.faults)
    echo("dry run: every live node accepts the file; nothing was changed", err=as_json)


def _report(answer: PushView, *, as_json: bool, upgrades: bool) -> None:
    if not as_json:
        plain_text.line(_summary(answer, upgrades=upgrades))
    if not as_json and (changed := answer.changed):
        echo(f"changed: {', '.join(changed)}", err=True)
    _name_witnesses(answer)
    if others := answer.other_admin_token:
        echo(
            f"another admin token is still valid at {', '.join(others)}: a push does not carry"
            " `admin.token_file`. `meshlb keys rotate token` at those nodes replaces it",
            err=True,
        )


def _name_witnesses(answer: PushView | PushPreviewView) -> None:
    for name, changes in answer.for_witnesses.items():
        echo(
            f"meshlb: warning: the witness {name} takes no pushes, and may lose contact. Repeat"
            f" this in its files, and restart it: {'; '.join(changes)}",
            err=True,
        )


def _content_of(file: str) -> bytes:
    try:
        with click.open_file(file, "rb") if file == "-" else open_to_read(Path(file)) as read:
            content = read.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise CommandUsageError(f"{file}: {error.strerror or error}; nothing was pushed") from None
    if len(content) > FILE_BYTES_MAX:
        raise NodeRefusedError(f"{file}: larger than {FILE_BYTES_MAX >> 20} MiB")
    return content


def _included_by(content: bytes, file: Path | None) -> dict[str, bytes]:
    """Return the included files to send; warn of those that each node has to have itself."""
    from meshlb.config import includes
    from meshlb.config.loader import read_content
    from meshlb.config.values.include_patterns import is_shared, patterns_in

    patterns = patterns_in(includes.document_of(content))
    if own := [each for each in patterns if not is_shared(each)]:
        echo(
            f"not sent, because the path is absolute or leaves the folder: {', '.join(own)}; each"
            " node includes its own files",
            err=True,
        )
    if own == patterns:
        return {}
    if file is None:
        raise CommandUsageError(
            "a configuration with `include` cannot come from a pipe: name its file; nothing was"
            " pushed"
        )
    try:
        return includes.read_shared(
            content, file.absolute().parent, lambda path: read_content(path, open_to_read)
        )
    except ValueError as error:
        raise CommandUsageError(f"include: {error}; nothing was pushed") from None


def _files_of(contents: list[bytes], file: Path) -> dict[str, bytes]:
    """Return the files to send with a configuration; warn of named files that are missing."""
    from meshlb.config.attached_files import beside, named_in
    from meshlb.config.includes import document_of

    documents = [document_of(each) for each in contents]
    found = dict[str, bytes]()
    try:
        for document in documents:
            found |= beside(document, file.absolute().parent)
    except ValueError as error:
        raise CommandUsageError(f"{error}; nothing was pushed") from None
    if others := [name for name in named_in(*documents) if name not in found]:
        echo(
            f"not sent, because not found next to {file}: {', '.join(others)}; each node uses its"
            " own copy",
            err=True,
        )
    return found


def _refuse_to_leave_out(client: AdminClient, beside: Collection[str]) -> None:
    """Refuse to send files to a node whose version cannot receive them."""
    if "files" not in (member := own_member(client)).features:
        raise NodeRefusedError(
            f"{member.name} runs meshlb {member.version}, which cannot receive files"
            f" with a push: upgrade it first, or copy {', '.join(beside)} to each node and push"
            " --without-files"
        )


def _summary(answer: PushView, *, upgrades: bool) -> str:
    text = f"push {answer.number}: applied by {', '.join(answer.taken_by) or 'no node'}"
    if answer.to_upgrade and upgrades:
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
    except (KeyError, OSError):
        user = "somebody"
    return f"{user}@{socket.gethostname()}"[:100]


@contextmanager
def _printing_progress(client: AdminClient) -> Iterator[None]:
    """Print on stderr, from time to time, which nodes are still checking."""
    has_ended = threading.Event()

    def look() -> None:
        before = ""
        while not has_ended.wait(POLL_S):
            try:
                waiting_for = ask_status(client).config.waiting_for or ()
            except NodeRefusedError:
                continue
            names = ", ".join(waiting_for)
            if names and names != before and not has_ended.is_set():
                echo(f"waiting for {names}", err=True)
                before = names

    reporter = threading.Thread(target=look, daemon=True)
    reporter.start()
    try:
        yield
    finally:
        has_ended.set()
