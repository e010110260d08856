"""Answers `meshlb join`: checks the token's expiry, and returns this node's files, encrypted.

A token has an expiry time, and a key that is derived from that time and the node's credentials. So
the node can derive the key again, and stores no tokens; see the module `invitations`.
"""

import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import trio

from meshlb.admin.commands.invitation_log import InvitationLog
from meshlb.admin.commands.invitations import (
    TOKEN_LIFETIME_S,
    InvitationFiles,
    collect_node_files,
    derive_token_key,
    encrypt_files,
    inviting_secret,
    is_valid_proof,
)
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.secrets import ClusterKeys
from meshlb.config.credential_files import Replacement, history_content, history_path, read_history
from meshlb.config.secrets_file import with_secrets
from meshlb.errors import AdminError
from meshlb.node.config.parts import ConfigParts
from meshlb.views import MemberView

CLOCK_SKEW_S = 300
"""How far the clock of the machine that created a token may be ahead."""


class Inviter:
    """Gives out the files of one node; it raises `AdminError` to refuse a request."""

    def __init__(
        self, mesh: Mesh, config: ConfigParts, members: Callable[[], Sequence[MemberView]]
    ) -> None:
        self._mesh = mesh
        self._config_file = config.file
        self._reloader = config.reloader
        self._members = members
        self._log = InvitationLog()
        self.thread_limiter = trio.CapacityLimiter(1)
        """Limits invitations to one thread. If the disk hangs, anonymous requests could otherwise
        occupy all of the node's threads.
        """

    def encrypted_files(self, until: int, proof: str) -> bytes:
        """Return the node's files, encrypted for holders of a token valid until `until`.

        `proof` shows that the caller has such a token, which matters only for the log. This reads
        the disk, so call it in a thread, with `thread_limiter` as the limiter.
        """
        cluster = self._reloader.settings.cluster
        keys = self._mesh.keys
        if cluster is None or keys is None:
            raise AdminError(
                409, "no_cluster", "this node is not in a cluster, so it cannot be joined"
            )

        if not time.time() < until <= time.time() + TOKEN_LIFETIME_S + CLOCK_SKEW_S:
            message = "the token has expired; `meshlb invite` on a member prints a new one"
            raise AdminError(410, "expired", message)
        # This node's clock may be behind, so also check by the median of the members' clocks.
        members = trio.from_thread.run_sync(self._members)
        clocks_ahead_s = [
            member.clock_ahead_s for member in members if member.clock_ahead_s is not None
        ]
        if until <= time.time() + sorted(clocks_ahead_s)[len(clocks_ahead_s) // 2]:
            message = (
                "the token has expired by the clocks of other members; correct the clocks, and run"
                " `meshlb invite` again"
            )
            raise AdminError(410, "expired", message)

        config_path = self._config_file.path
        try:
            files = collect_node_files(config_path, self._mesh.membership.me.address.host)
        except OSError as error:
            raise AdminError(500, "unreadable", f"{config_path.parent}: {error.strerror}") from None
        settings = self._reloader.settings
        revoked = self._reloader.credentials.revoked
        try:
            secret = inviting_secret(keys.keyring.secrets[0], settings, revoked)
        except ValueError as error:
            raise AdminError(500, "unreadable", str(error)) from None

        alive = [(member.name, member.address) for member in members if member.state == "alive"]
        files = self._with_current_secrets(files._replace(members=tuple(alive)), keys)
        files = self._with_revoked_credentials(files)
        # Refuse while stolen secrets are being replaced. This is checked after reading the files,
        # as they may have got the new secret meanwhile.
        keys.refuse_in_lockdown()

        key = derive_token_key(secret, cluster.name, until)
        valid_proof = proof if is_valid_proof(proof, key) else None
        trio.from_thread.run_sync(self._log.log_request, until, valid_proof)
        return encrypt_files(files, key)

    def _with_revoked_credentials(self, files: InvitationFiles) -> InvitationFiles:
        """Add all revoked credentials to the history files that are sent.

        A history file lists the digests of the values that a credential has replaced. A tool may
        have deleted it from this node's disk, although the node still knows the revoked values.
        """
        credentials = self._reloader.credentials
        content = {**files.content}
        histories = [read_history(file.path) for file in credentials.files]
        listed = {
            replacement.old
            for history in histories
            for replacement in history
            if replacement.is_finished
        }
        for file in credentials.files:
            name = os.path.relpath(file.path, self._config_file.path.parent)
            revoked = {digest for kind, digest in credentials.revoked if kind == file.kind}
            unlisted = revoked - listed
            if unlisted and name in content:
                added = (
                    Replacement(digest, digest, is_finished=True) for digest in sorted(unlisted)
                )
                text = history_content((*added, *read_history(file.path)))
                mode = content[name][0]
                content[str(history_path(Path(name)))] = mode, text
        return files._replace(content=content)

    def _with_current_secrets(self, files: InvitationFiles, keys: ClusterKeys) -> InvitationFiles:
        """Put the secrets in use into the `secrets_file` that is sent, if that is out of date."""
        cluster = self._reloader.settings.cluster
        folder = self._config_file.path.parent
        assert cluster is not None
        secrets = keys.keyring.secrets
        if (path := cluster.secrets_file) is None:
            # The secrets are in the configuration itself, which is sent unchanged.
            if {*cluster.secrets}.isdisjoint(secrets):
                message = (
                    "the member's `cluster.secrets` were all replaced; move them into a"
                    " `secrets_file`, and reload"
                )
                raise AdminError(409, "not_in_file", message)
        else:
            name = os.path.relpath(path, folder)
            if name in files.content and cluster.secrets != secrets:
                # After a theft, the file also has a comment that says which secret is not stolen.
                updated = with_secrets(path, secrets, keys.theft_note_for(secrets))
                mode = files.content[name][0]
                return files._replace(content={**files.content, name: (mode, updated.content)})
        return files
