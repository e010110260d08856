"""The node's files in a backup: the same ones as in an invitation, read from this machine."""

from collections.abc import Iterator
from pathlib import Path

from meshlb.admin.commands.invitations import InvitationFiles, files_beside, pack_files
from meshlb.cli import own_node
from meshlb.cli.backup.archive import ArchiveError, Section
from meshlb.cli.backup.tally import Tally
from meshlb.cli.client import AdminClient, ClientTls
from meshlb.cli.exit_codes import IncompleteChangeError
from meshlb.cli.options import token_in
from meshlb.cli.setup.joining import init_from
from meshlb.cli.setup.new_node import is_service
from meshlb.cli.setup.node_files import CONFIG, ENVIRONMENT
from meshlb.config import load
from meshlb.errors import ConfigError
from meshlb.wire.backup import PAGE_BYTES, CopyOutcome

_TLS = (own_node.CA, *own_node.CERT_AND_KEY)


def file_frames(folder: Path, client: AdminClient, tally: Tally) -> Iterator[tuple[Section, bytes]]:
    """Yield the frames with the files of the member in `folder`; warn if they are unusable."""
    try:
        cluster = load(folder / CONFIG, guarded=True).cluster
        if cluster is None:
            return
        files = files_beside(folder / CONFIG, (cluster.advertise or cluster.bind).host)
    except (ConfigError, OSError) as error:
        client.warn(f"the backup lacks the configuration: {error}")
        return
    packed = pack_files(files)
    for start in range(0, len(packed), PAGE_BYTES):
        yield Section.FILES, packed[start : start + PAGE_BYTES]
    tally.add("files", {CopyOutcome.COPIED: len(files.content)})


def first_node(
    files: InvitationFiles | None, folder: Path, address: str | None, client: AdminClient
) -> AdminClient:
    """Set up and start a node with these files; return a client for it, by default `client`."""
    if files is None:
        raise ArchiveError(
            "this backup has no configuration; start a node with its old files, and restore there"
        )
    init_from(files, folder, address)
    if not is_service(folder / CONFIG):
        raise IncompleteChangeError("once the node runs, repeat this command to load the sessions")
    stated = own_node.stated(str(folder / ENVIRONMENT), (*own_node.PLACES, *_TLS))
    admin, token = map(stated.get, own_node.PLACES)
    if admin is None:
        return client
    tls = ClientTls(*(Path(stated[name]) if name in stated else None for name in _TLS))
    return AdminClient(admin, token=token and token_in(Path(token)), tls=tls)
