"""Finds the members whose user lists, certificates and other attachments differ.

Each member that has applied the last push reports the files in which it differs from that push;
usually there are none. Suppose a tool removes a user at two nodes of three. These two report the
same fingerprint for the list, and `meshlb status` names the third node.

Watched certificates, and certificates that the last push has not sent, may differ between nodes;
the CAs and revocation lists for clients may not. Of other files that it has not sent, only content
that an earlier push has left behind is a difference.

Spec: protocol/spec/broadcast.md, B171.
"""

import hashlib
import hmac
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.config.credential_files import was_replaced
from meshlb.config.file import ConfigFile
from meshlb.config.named_files import NamedFile, NamedFiles, plain_path
from meshlb.core.configuration.common_file import (
    MAIN_FILE_LABEL,
    AgreedFile,
    PushedFile,
    fingerprint_by_digest,
)
from meshlb.model import NodeName
from meshlb.node.config.applied_push import FileVersion
from meshlb.node.config.comparison import SETTLE_S, outside_largest_group
from meshlb.node.config.earlier_states import named_but_lacking
from meshlb.wire.topics import Topic

REPORT_BYTES_MAX: Final = 12_000
"""The room for files in a report, some 300. Further ones are not compared, but are still noted as
superseded."""

NOT_COMPARED: Final = b""
OWN_CONTENT: Final = b"own"
"""The fingerprint of any content that no push has written, in a file that was not sent."""


class OtherFile(NamedTuple):
    """A file that a node runs with another content than the last push has."""

    name: str
    fingerprint: bytes
    """Four bytes of a hash of that content, `OWN_CONTENT` or `NOT_COMPARED`."""
    supersedes: bool
    """False for a file that the push lacks, and for a rotated credential: a node needs the pushed
    one to follow the rotation."""


class FilesReport(NamedTuple):
    """How the files in force at a node differ from the last push."""

    ident: bytes = b""
    """The id of that push; empty unless the node has applied it."""
    others: tuple[OtherFile, ...] = ()

    @property
    def superseded_names(self) -> set[str]:
        """The files of the push that a reload has replaced at the node."""
        return {other.name for other in self.others if other.supersedes}


FILES_REPORT: Final = Topic("configuration-files", FilesReport)


def other_files(
    push: PushedFile,
    config: ConfigFile,
    in_force: NamedFiles,
    applied: Mapping[str, FileVersion],
    *,
    watches_certificates: bool,
) -> tuple[OtherFile, ...]:
    """Return the files of `push` that this node runs with another content. This blocks.

    Args:
        in_force: the files that the node's settings name.
        applied: the attachments that pushes have given to this node.
    """
    others = []
    if config.digest != push.digest:
        # `RunningConfig` and `TableComparison` compare the main files.
        others.append(OtherFile(MAIN_FILE_LABEL, NOT_COMPARED, supersedes=True))
    for name, (content, _) in push.attachments.items():
        path = plain_path(config.path.absolute().parent / name)
        file = in_force.get(path)
        if file is None or file.digest == hashlib.sha256(content).digest():
            continue
        is_sent = name not in push.carried_over
        is_rotated = was_replaced(path, content)
        is_from_push = name in applied and applied[name].digest == file.digest
        if not is_rotated and _may_differ(file, is_sent=is_sent, is_watched=watches_certificates):
            fingerprint = NOT_COMPARED
        elif is_sent or is_rotated or is_from_push:
            fingerprint = _fingerprint(push, file)
        else:
            fingerprint = OWN_CONTENT
        others.append(OtherFile(name, fingerprint, supersedes=not is_rotated))
    return tuple(others)


def files_left_behind(
    agreed: AgreedFile, folder: Path, in_force: NamedFiles, *, watches_certificates: bool
) -> tuple[OtherFile, ...]:
    """Return the files in force that are from an earlier push, and not in the last. This blocks.

    Such a file was unused for a while, so a node that was away may have missed its last content.
    """
    push = agreed.file
    if push is None:
        return ()
    return tuple(
        OtherFile(name, _fingerprint(push, file), supersedes=False)
        for name in named_but_lacking(push)
        if (file := in_force.get(plain_path(folder / name)))
        and fingerprint_by_digest(name, file.digest) in agreed.replaced
        and not _may_differ(file, is_sent=False, is_watched=watches_certificates)
    )


def _may_differ(file: NamedFile, *, is_sent: bool, is_watched: bool) -> bool:
    # A node with an old CA or revocation list lets in clients that the others refuse.
    return file.is_for_tls and not file.is_for_client_checks and (is_watched or not is_sent)


def _fingerprint(push: PushedFile, file: NamedFile) -> bytes:
    return hmac.digest(push.ident, file.digest, "sha256")[:4]


class FileReports:
    """Exchanges `FilesReport`s with the other members, and finds who differs.

    Attributes:
        own: the report of this node.
        of_peers: the reports of the connected members; those of release 0.10.0 send none.
    """

    def __init__(self, mesh: Mesh, *, on_report: Callable[[FilesReport], None]) -> None:
        """Listen to the other members, and call `on_report` with each of their reports."""
        self._mesh = mesh
        self._on_report = on_report
        self._settles_at: dict[str, float] = {}
        """For each file that a tool is replacing, the time from which a difference is reported."""
        self.own = FilesReport()
        self.of_peers: dict[NodeName, FilesReport] = {}
        mesh.broadcasts.handle(FILES_REPORT, self._receive)

    def set_own(self, report: FilesReport) -> None:
        """Replace this node's report, and tell the members if it has changed."""
        if report != self.own:
            self._note_changes(self.own, report)
            self.own = report
            self.send()

    def send(self, to: NodeName | None = None) -> None:
        """Send this node's report to the member `to`; None: to all."""
        self._mesh.best_effort.post(FILES_REPORT, _fitting(self.own), to=to)

    def forget(self, peer: NodeName) -> None:
        """Drop the report of a member whose stream has closed."""
        self.of_peers.pop(peer, None)

    def _receive(self, sender: NodeName, report: FilesReport) -> None:
        self._note_changes(self.of_peers.get(sender, report), report)
        self.of_peers[sender] = report
        self._on_report(report)

    def _note_changes(self, old: FilesReport, new: FilesReport) -> None:
        """Allow time for the other nodes if one gets a further version of a superseded file."""
        now = trio.current_time()
        self._settles_at = {name: at for name, at in self._settles_at.items() if at > now}
        if old.ident == new.ident:
            changed = {other.name for other in {*new.others} - {*old.others}}
            self._settles_at |= dict.fromkeys(changed & old.superseded_names, now + SETTLE_S)

    def applied_by_peers(self) -> set[bytes]:
        """Return the ids of the pushes that other members have applied."""
        return {report.ident for report in self.of_peers.values() if report.ident}

    def superseded_at_peers(self, ident: bytes) -> dict[str, NodeName]:
        """Map each file of the push `ident` that another member has replaced to that member."""
        return {
            name: peer
            for peer, report in self.of_peers.items()
            if report.ident == ident
            for name in report.superseded_names
        }

    def differences(self, ident: bytes) -> Iterator[tuple[NodeName, NodeName, str]]:
        """Yield (member, a typical member, file) for each attachment that differs from most.

        Only members that have applied the push `ident` are compared.
        """
        reports = {**self.of_peers, self._mesh.name: _fitting(self.own)}
        fingerprints = {
            member: {other.name: other.fingerprint for other in report.others}
            for member, report in reports.items()
            if report.ident == ident
        }
        for name in sorted(set[str]().union(*fingerprints.values())):
            if self._settles_at.get(name, 0.0) > trio.current_time():
                continue
            # None stands for the pushed content.
            contents = {
                member: by_name.get(name)
                for member, by_name in fingerprints.items()
                if by_name.get(name) != NOT_COMPARED
            }
            for member, typical_member in outside_largest_group(contents).items():
                yield member, typical_member, name


def _fitting(report: FilesReport) -> FilesReport:
    """Return `report` with as many of its files as fit into a message."""
    free_bytes = REPORT_BYTES_MAX
    for count, other in enumerate(report.others):
        free_bytes -= len(other.name.encode()) + 12
        if free_bytes < 0:
            return report._replace(others=report.others[:count])
    return report
