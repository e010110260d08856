"""The node's files in a backup: the same ones as in an invitation, read from this machine."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import click
from click.core import ParameterSource

from meshlb.admin.commands.invitations import InvitationFiles, files_beside, pack_files
from meshlb.cli import own_node
from meshlb.cli.backup.archive import ArchiveError, Section
from meshlb.cli.backup.tally import Tally
from meshlb.cli.client import AdminClient, ClientTls
from meshlb.cli.exit_codes import IncompleteChangeError
from meshlb.cli.options import token_in, with_own_certificate
from meshlb.cli.setup.joining import init_from
from meshlb.cli.setup.new_node import has_node, is_service
from meshlb.cli.setup.node_files import CONFIG, ENVIRONMENT
from meshlb.config import load
from meshlb.errors import ConfigError
from meshlb.wire.backup import PAGE_BYTES, CopyOutcome


def file_frames(
    folder: Path, tally: Tally, complain: Callable[[str], None]
) -> Iterator[tuple[Section, bytes]]:
    """Yield the frames with the files of the member in `folder`, unless they are unusable."""
    try:
        cluster = load(folder / CONFIG, guarded=True).cluster
        if cluster is None:
            return
        files = files_beside(folder / CONFIG, (cluster.advertise or cluster.bind).host)
    except (ConfigError, OSError, ValueError) as error:
        complain(f"the backup lacks the configuration: {error}")
        return
    packed = pack_files(files)
    for start in range(0, len(packed), PAGE_BYTES):
        yield Section.FILES, packed[start : start + PAGE_BYTES]
    tally.add("files", {CopyOutcome.COPIED: len(files.content)})


def first_node(
    files: InvitationFiles | None, folder: Path, address: str | None, client: AdminClient
) -> AdminClient:
    """Start a node with these files, unless `folder` has one; return a client for that node."""
    sources = map(click.get_current_context().get_parameter_source, ("admin", "token_file"))
    is_typed = ParameterSource.COMMANDLINE in sources
    # A service that has run before was stopped on purpose, so its set-up is not resumed.
    may_resume = not (is_typed or files is None or os.path.exists("/var/lib/meshlb/data.mdb"))
    if has_node(folder) or (not may_resume and os.path.exists(folder / CONFIG)):
        return client if is_typed else _client_of(folder) or client
    if files is None:
        raise ArchiveError(
            "this backup has no configuration; start a node with its old files, and restore there"
        )
    init_from(files, folder, address)
    if not is_service(folder / CONFIG):
        raise IncompleteChangeError("once the node runs, repeat this command to load the sessions")
    return _client_of(folder) or client


def _client_of(folder: Path) -> AdminClient | None:
    stated = own_node.stated(str(folder / ENVIRONMENT))
    admin, token = map(stated.get, own_node.PLACES)
    if admin is None:
        return None
    click.get_current_context().meta[own_node.NAMED_IN] = folder / ENVIRONMENT
    ca = stated.get(own_node.CA)
    tls = with_own_certificate(ClientTls(Path(ca) if ca else None))
    return AdminClient(admin, token=token and token_in(Path(token)), tls=tls)
