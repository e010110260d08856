"""Answers `meshlb join`: checks the token's expiry, and returns this node's files, encrypted."""

import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import trio

from meshlb.admin.commands.invitation_log import InvitationLog
from meshlb.admin.commands.invitations import (
    VALID_S,
    InvitationFiles,
    files_beside,
    inviting_secret,
    is_proof,
    key_of,
    seal,
)
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.secrets import ClusterKeys
from meshlb.config.credential_files import Replacement, history_content, history_path, read_history
from meshlb.config.secrets_file import with_secrets
from meshlb.errors import AdminError
from meshlb.node.config.parts import ConfigParts
from meshlb.views import MemberView

CLOCKS_APART_S = 300
"""How far the clock of the machine that created a token may be ahead."""


class Inviter:
    """Gives out the files of one node; a refusal is an `AdminError`."""

    def __init__(
        self, mesh: Mesh, config: ConfigParts, members: Callable[[], Sequence[MemberView]]
    ) -> None:
        self._mesh = mesh
        self._file = config.file
        self._reloader = config.reloader
        self._members = members
        self._log = InvitationLog()
        self.turn = trio.CapacityLimiter(1)
        """Limits invitations to one thread: on a hung disk, anonymous requests could block all."""

    def invitation(self, until: int, proof: str) -> bytes:
        """Return the node's files, encrypted for holders of a token valid until `until`.

        Call it in a thread.
        """
        cluster = self._reloader.settings.cluster
        keys = self._mesh.keys
        if cluster is None or keys is None:
            raise AdminError(
                409, "no_cluster", "this node is not in a cluster, so it cannot be joined"
            )
        if not time.time() < until <= time.time() + VALID_S + CLOCKS_APART_S:
            message = "the token has expired; `meshlb invite` on a member prints a new one"
            raise AdminError(410, "expired", message)
        members = trio.from_thread.run_sync(self._members)
        ahead_s = [each.clock_ahead_s for each in members if each.clock_ahead_s is not None]
        if until <= time.time() + sorted(ahead_s)[len(ahead_s) // 2]:
            message = (
                "the token has expired by the clocks of other members; correct the clocks, and run"
                " `meshlb invite` again"
            )
            raise AdminError(410, "expired", message)
        config = self._file.path
        try:
            files = files_beside(config, self._mesh.membership.me.address.host)
        except OSError as error:
            raise AdminError(500, "unreadable", f"{config.parent}: {error.strerror}") from None
        settings = self._reloader.settings
        revoked = self._reloader.credentials.revoked
        try:
            secret = inviting_secret(keys.keyring.secrets[0], settings, revoked)
        except ValueError as error:
            raise AdminError(500, "unreadable", str(error)) from None
        alive = [(each.name, each.address) for each in members if each.state == "alive"]
        files = self._with_secrets(files._replace(members=tuple(alive)), keys)
        files = self._with_revoked(files)
        keys.refuse_in_lockdown()  # Only now, as the files may have been replaced meanwhile.
        key = key_of(secret, cluster.name, until)
        valid = proof if is_proof(proof, key) else None
        trio.from_thread.run_sync(self._log.sent, until, valid)
        return seal(files, key)

    def _with_revoked(self, files: InvitationFiles) -> InvitationFiles:
        """Add revoked credentials to the copied history files, which a tool may have deleted."""
        credentials = self._reloader.credentials
        content = {**files.content}
        histories = [read_history(file.path) for file in credentials.files]
        listed = {it.old for history in histories for it in history if it.is_finished}
        for file in credentials.files:
            name = os.path.relpath(file.path, self._file.path.parent)
            lost = {old for kind, old in credentials.revoked if kind == file.kind} - listed
            if lost and name in content:
                added = (Replacement(old, old, is_finished=True) for old in sorted(lost))
                text = history_content((*added, *read_history(file.path)))
                content[str(history_path(Path(name)))] = content[name][0], text
        return files._replace(content=content)

    def _with_secrets(self, files: InvitationFiles, keys: ClusterKeys) -> InvitationFiles:
        """Put the secrets in use into the copy of a `secrets_file` that is out of date."""
        cluster = self._reloader.settings.cluster
        folder = self._file.path.parent
        assert cluster is not None
        secrets = keys.keyring.secrets
        if (path := cluster.secrets_file) is None:
            if {*cluster.secrets}.isdisjoint(secrets):
                message = (
                    "the member's `cluster.secrets` were all replaced; move them into a"
                    " `secrets_file`, and reload"
                )
                raise AdminError(409, "not_in_file", message)
        elif (
            name := os.path.relpath(path, folder)
        ) in files.content and cluster.secrets != secrets:
            new = with_secrets(path, secrets, keys.note_for(secrets))
            file = files.content[name][0], new.content
            return files._replace(content={**files.content, name: file})
        return files
