"""`meshlb keys rotate --stolen`: replaces the credentials of this machine, sending none of them.

A thief could read what nodes send each other, so the new credentials are derived from a code that
the operator carries from machine to machine. The thief may still be an admin and a member, so the
order matters:

1. A note in the secrets file marks the secrets as stolen. The node reloads and goes into lockdown,
   in which it refuses pushes (new configurations from other nodes).
2. The configuration is examined for changes that would give the thief the new credentials.
3. The new credentials are written, and the node reloads again.

The nodes themselves drop the stolen secrets later: see `meshlb.cluster.secrets`.

Decision: docs/adr/0007-secrets-rotate-and-the-hash-key-stays.md.
"""

import os
import zlib
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from meshlb.cli import json_result
from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import FAULTY_CONFIGURATION, CommandUsageError, NodeRefusedError, echo
from meshlb.cli.setup.authority import CA_FILE
from meshlb.config import Settings, load
from meshlb.config.credential_changes import replacements_after_theft
from meshlb.config.credential_files import credential_paths
from meshlb.config.drafts import NewFile, drafts, recover
from meshlb.config.schema import ClusterSettings, Table
from meshlb.config.secrets_file import Theft, theft_note_in, with_secrets
from meshlb.config.state_folder import with_state_folder
from meshlb.core.affinity.cookies.cookie import cookie_key_of
from meshlb.errors import ConfigError, ListenError
from meshlb.model import CLUSTER_SECRET_BYTES, Address
from meshlb.net.sockets.tcp import bind_udp
from meshlb.store.files import KEYRING_FILE, keyring_file
from meshlb.wire.limits import KEYRING_SECRETS_MAX
from meshlb.wire.seal import cluster_label, derive, key_id_of

RELOAD_TIMEOUT_S: Final = 150.0
"""The time-out of a reload, which may have to wait while the node validates a push."""

CREDENTIAL_OPTIONS: Final = (
    *("node.data_dir", "cluster.secrets_file", "admin.token_file", "admin.tokens.token_file"),
    "redis.password_file",
    *(f"{port}.tls.issuer_file" for port in ("admin", "redis")),
)
"""The options that may safely name credential files. Any other option might expose its file."""

MANUAL_STEPS_TEXT: Final = (
    "Give your applications the new password, tokens and CA. Then replace the keys of your sites'"
    " and members' certificates, and other passwords in the configuration."
)


class TheftCode(NamedTuple):
    """The code that the first machine prints, as `SEED-PUSH-CRC`, for the other machines."""

    seed: bytes
    push: int | None = None
    """The number of the last push that the first machine has applied; a later one may be the
    thief's.

    It is None for a witness or a stopped node.
    """

    def __str__(self) -> str:
        text = f"{self.seed.hex()}-{'x' if self.push is None else self.push}"
        return f"{text}-{zlib.crc32(text.encode()):08x}"

    @classmethod
    def parse(cls, text: str) -> TheftCode:
        """Parse a code, or raise a `CommandUsageError` that does not reveal it."""
        try:
            seed, push, _ = text.strip().split("-")
            code = cls(bytes.fromhex(seed), None if push == "x" else int(push))
            if str(code) == text.strip() and len(code.seed) == CLUSTER_SECRET_BYTES:
                return code
        except ValueError:
            pass
        raise CommandUsageError(
            "expected the code that the first machine has printed, but it is incomplete or"
            " mistyped; nothing was changed"
        )

    @property
    def secret(self) -> bytes:
        """The cluster's new secret."""
        return self.derive(b"meshlb theft secret")

    def derive(self, purpose: bytes) -> bytes:
        """Return a key from which neither the code nor another key can be computed."""
        return derive(self.seed, salt=b"", purpose=purpose, size_bytes=CLUSTER_SECRET_BYTES)


def replace_stolen(
    client: AdminClient,
    config: Path,
    given: str | None,
    *,
    force: bool,
    is_reviewed: bool,
    as_json: bool,
) -> None:
    """Replace the credentials of the node with the configuration file `config`.

    Args:
        given: the code from the first machine; None on the first machine, which makes one.
        force: drop the stolen secrets even if some members lack the new one.
        is_reviewed: go on although the configuration looks tampered with. Without a code, also
            replace the code of an earlier run.
    """
    code = TheftCode(os.urandom(CLUSTER_SECRET_BYTES)) if given is None else TheftCode.parse(given)
    settings, cluster, file = _load_settings(config)  # `file` is the cluster's secrets file.
    # This is the note for the secrets file: all secrets but the one with this id are stolen.
    theft = Theft(key_id_of(code.secret))
    is_running = _is_bound(cluster.bind)

    def reload(note: Theft = theft, *, force: bool = False) -> Any:
        """Have the node reload its files; return its progress, or a dummy if it is stopped."""
        if not is_running:
            return {"id": note.new_id.hex(), "done": False, "waiting_for": [], "push": None}
        path = f"/v1/theft/{note.new_id.hex()}"
        return client.send("POST", path, timeout_s=RELOAD_TIMEOUT_S, force=str(force).lower())

    earlier = theft_note_in(file)  # The note of an earlier run, if any.
    if earlier and earlier.new_id in map(key_id_of, cluster.secrets) and not (given or is_reviewed):
        raise NodeRefusedError(
            "this machine already has a code; give it with `--code -`. If it is lost, add"
            " --reviewed for a new one, and give that to all machines"
        )

    # If the new secret is there already, an earlier run has written the files.
    if code.secret not in cluster.secrets:
        _refuse_earlier_code(settings, cluster, code.secret)

        # Put the node into lockdown with the note alone; take the note back if that fails.
        _write_files(config, {file: with_secrets(file, _stolen_secrets(cluster, theft), theft)})
        try:
            lockdown = reload()
        except NodeRefusedError:
            _write_files(config, {file: with_secrets(file, cluster.secrets, earlier)})
            raise

        code = code._replace(push=lockdown["push"]) if given is None else code
        # These members must have the new secret before the stolen ones are dropped.
        theft = theft._replace(members=tuple(lockdown["waiting_for"]))
        replaces_code = _has_unfinished_code(cluster, earlier)
        try:
            report_lines = _replace_files(
                config, code, theft, lockdown["push"], is_reviewed, replaces_code=replaces_code
            )
        except NodeRefusedError:
            # Restore the earlier note, from which the next attempt learns that it replaces a code.
            if earlier and replaces_code:
                _write_files(config, {file: with_secrets(file, cluster.secrets, earlier)})
                reload(earlier)
            raise
        echo("\n".join((*report_lines, MANUAL_STEPS_TEXT)), err=True)

    if given is None and not as_json:
        echo("Give this code to `meshlb keys rotate --stolen --code -` on each machine:", err=True)
        echo(str(code))
    try:
        progress = reload(force=force)
    except NodeRefusedError as error:
        if given is None and as_json:  # The other machines need the code all the same.
            json_result.add_fields({"id": theft.new_id.hex(), "done": False, "code": str(code)})
        raise NodeRefusedError(
            f"{error}. The new files are written: restart the node", code=error.code
        ) from None
    if as_json:
        json_result.add_fields({**progress, "code": str(code)} if given is None else progress)
    else:
        echo(_outcome(progress) if is_running else "The node is stopped; start it now.", err=True)


def _has_unfinished_code(cluster: ClusterSettings, note: Theft | None) -> bool:
    """Return whether the secret of an earlier code is installed, but not yet in use.

    The first of a node's secrets is the one with which it encrypts.
    """
    return note is not None and note.new_id in map(key_id_of, cluster.secrets[1:])


def _refuse_earlier_code(settings: Settings, cluster: ClusterSettings, secret: bytes) -> None:
    """Refuse a code whose secret the node has had before, judging by its saved cookie keys."""
    keyring = keyring_file(settings.node.data_dir, cluster_label(cluster.name)).peek()
    if keyring and cookie_key_of(secret) in (cookie_key.key for cookie_key in keyring.cookie_keys):
        raise NodeRefusedError("this code is from an earlier theft; begin again without one")


def _replace_files(
    config: Path,
    code: TheftCode,
    theft: Theft,
    push: int | None,
    is_reviewed: bool,
    *,
    replaces_code: bool,
) -> list[str]:
    """Write all new credentials, or none; return lines of text for the operator.

    `push` is the number of the last push that this node has applied. `replaces_code` says that an
    earlier run has installed another code, whose secret is not in use yet.
    """
    # Read the files again, as a push may have changed them before the lockdown began.
    settings, cluster, secrets_file = _load_settings(config)
    try:
        seed = code.derive(b"meshlb theft credentials")
        files, report_lines = replacements_after_theft(
            config, settings, seed, replaces_code=replaces_code
        )
    except ValueError as error:
        raise NodeRefusedError(f"{error}; no credential was replaced") from None
    # The node goes on encrypting with the old first secret for now. The new secret goes second, so
    # that it is not cut off if the keyring is full.
    first, *others = _stolen_secrets(cluster, theft)
    secrets = (first, code.secret, *others)[:KEYRING_SECRETS_MAX]
    files[secrets_file] = with_secrets(secrets_file, secrets, theft)
    risks = [*_tampering_risks(settings, config.parent, files)]
    if push is not None and code.push is not None and push > code.push:
        risks.append(f"this node has applied push {push}, which the first machine had not")
    if risks and not is_reviewed:
        raise NodeRefusedError(
            f"no credential was replaced, as the thief might keep access: "
            f"{'; '.join(risks)}. This node refuses pushes now. Correct its files, and run the"
            " command again with --reviewed"
        )
    _write_files(config, files)
    return report_lines


def _stolen_secrets(cluster: ClusterSettings, theft: Theft) -> list[bytes]:
    """Return the old secrets to keep for now, except any that a thief forged with the new id."""
    others = [secret for secret in cluster.secrets if key_id_of(secret) != theft.new_id]
    return others or [os.urandom(CLUSTER_SECRET_BYTES)]  # The file must have a secret.


def _tampering_risks(settings: Settings, folder: Path, files: Collection[Path]) -> Iterator[str]:
    """Yield each way in which a tampered configuration might expose the new credential `files`.

    That includes making root write outside `folder`.
    """
    for path in files:
        if not path.resolve().is_relative_to(folder.resolve()):
            yield f"{path} would be overwritten, and is not in {folder}"
    for label, path in credential_paths(settings):
        if path not in files:
            yield f"meshlb cannot replace {path}, so first put a new {label} there yourself"

    # No other option may name a secret file, or a folder that contains one. The CA's certificate
    # is public.
    secret_paths = [path.resolve() for path in files if path.name != CA_FILE]
    if settings.node.data_dir:
        secret_paths += [settings.node.data_dir.resolve() / KEYRING_FILE]
    for option, path in _paths_in(settings):
        # A path such as /proc/self/... leads elsewhere in the node's process than in this one.
        is_in_proc = "proc" in path.parts
        contains_secret = any(
            secret_path.is_relative_to(path.resolve()) for secret_path in secret_paths
        )
        if option not in CREDENTIAL_OPTIONS and (contains_secret or is_in_proc):
            yield f"`{option}` names {path}, and so may reveal the new credentials"


def _paths_in(value: object, option: str = "") -> Iterator[tuple[str, Path]]:
    """Yield each path in the settings, with the dotted name of its option."""
    if isinstance(value, Path):
        yield option.lstrip("."), value
    elif isinstance(value, Table | Mapping):
        for name, item in (vars(value) if isinstance(value, Table) else value).items():
            yield from _paths_in(item, f"{option}.{name}")
    elif isinstance(value, tuple):
        for item in value:
            yield from _paths_in(item, option)


def _outcome(answer: Any) -> str:
    """Return how far the cluster is with dropping the stolen secrets, as text."""
    if answer["done"]:
        return f"Done: the stolen secrets no longer work, and the new one is {answer['id']}."
    if not answer["waiting_for"]:
        return "The nodes are dropping the stolen secrets; `meshlb status` shows when they have."
    return (
        f"Waiting for {', '.join(answer['waiting_for'])}; until then the stolen secrets still work."
        "\nIf one of these is lost or not yours, add --force on the last of your machines."
    )


def _load_settings(config: Path) -> tuple[Settings, ClusterSettings, Path]:
    """Return the node's settings, their `[cluster]`, and its `secrets_file`."""
    try:
        # Complete any replacement of the files that a crash has interrupted.
        recover(config)
        settings = with_state_folder(load(config, guard_foreign_paths=True), config)
    except OSError as error:
        raise NodeRefusedError(f"{config}: {error.strerror}; run this as root") from None
    except ConfigError as error:
        raise NodeRefusedError("", code=FAULTY_CONFIGURATION, faults=error.faults) from None
    if settings.cluster is None or settings.cluster.secrets_file is None:
        raise NodeRefusedError(
            f"{config}: expected `cluster.secrets_file`, as the new secret needs a file that no"
            " push sends; move the secrets there first"
        )
    return settings, settings.cluster, settings.cluster.secrets_file


def _write_files(config: Path, files: Mapping[Path, NewFile]) -> None:
    try:
        with drafts(config, files) as staged:
            staged.commit()
        json_result.note_change()
    except OSError as error:
        raise NodeRefusedError(
            f"{error.filename}: {error.strerror}; no credential was replaced. Run this as root; for"
            " read-only files, see docs/secrets.md"
        ) from None


def _is_bound(address: Address) -> bool:
    """Return whether the node runs, judging by its cluster port; its admin API may be silent."""
    try:
        bind_udp(address, may_be_absent=True).close()
    except ListenError:
        return True
    return False
