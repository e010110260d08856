"""A node's credential files, and the steps that rotate them."""

from pathlib import Path

from meshlb.config import load
from meshlb.config.certificates.issuer import new_authority
from meshlb.config.credential_changes import replacements_after_theft
from meshlb.config.credential_files import CredentialFile
from meshlb.config.drafts import drafts
from meshlb.node.config.rotations import Rotation, write_rotated
from meshlb.node.credentials import NodeSecrets
from tests.unit.config.samples import WITH_CREDENTIALS

TLS = '[admin.tls]\nissuer_file = "issuer.pem"\n'


def node_in(tmp_path: Path) -> Path:
    folder, made = tmp_path / "lb-1", new_authority()
    folder.mkdir()
    for name, content in {
        "node.toml": (WITH_CREDENTIALS + TLS).encode(),
        "token": b"first\n",
        "password": b"hush\n",
        "issuer.pem": made.chain + made.key,
        "ca.pem": made.chain,
    }.items():
        (folder / name).write_bytes(content)
    return folder / "node.toml"


def in_force(config: Path, label: str) -> CredentialFile:
    return next(each for each in NodeSecrets.read(load(config)).files if each.label == label)


def apply_rotations(config: Path, label: str, *rotations: Rotation, is_trial: bool = False) -> None:
    write_rotated(config, load(config), in_force(config, label), rotations, is_trial=is_trial)


def contents(config: Path) -> dict[str, bytes]:
    return {each.name: each.read_bytes() for each in config.parent.iterdir()}


def replace_all(config: Path, seed: bytes = b"s" * 32, **how: bool) -> list[str]:
    """Replace all credentials, as after a theft; return a line about each."""
    files, lines = replacements_after_theft(config, load(config), seed, **how)
    with drafts(config, files) as made:
        made.commit()
    return lines
