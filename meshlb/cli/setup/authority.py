"""The command `make-ca`, and the files of the CA that `meshlb init --tls` also writes."""

import os
from pathlib import Path
from typing import Final

import click

from meshlb.cli.exit_codes import NodeRefusedError, echo
from meshlb.cli.setup.node_files import HOME, PUBLIC, SECRET, write_files
from meshlb.files.foreign_paths import open_to_read

ISSUER: Final = "issuer.pem"
CA: Final = "ca.pem"


def authority_files(folder: Path) -> dict[str, tuple[int, bytes]]:
    """Return the mode and content of issuer.pem and ca.pem; reuse an issuer.pem in `folder`."""
    from cryptography.hazmat.primitives.serialization import Encoding

    from meshlb.config.certificates.formats import certificates_in
    from meshlb.config.certificates.issuer import new_authority

    path = folder / ISSUER
    try:
        with open_to_read(path) as file:
            issuer = file.read()
        found = certificates_in(path, issuer)
        public = b"".join(each.parsed.public_bytes(Encoding.PEM) for each in found)
    except FileNotFoundError:
        made = new_authority()
        issuer = made.chain + made.key
        public = made.chain
    except OSError as error:
        raise NodeRefusedError(f"{path}: {error.strerror or error}; nothing was written") from None
    except ValueError as error:
        raise NodeRefusedError(f"{error}; nothing was written") from None
    return {ISSUER: (SECRET, issuer), CA: (PUBLIC, public)}


@click.command("make-ca")
@click.option(
    "--folder",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    default=HOME,
    show_default=True,
    help="The folder with the node's configuration files.",
)
def make_ca(folder: Path) -> None:
    """Make a CA for TLS at the admin API and the Redis port.

    Writes issuer.pem, which is secret and for the option `issuer_file`, and ca.pem, which is for
    clients. If the folder has an issuer.pem, only its ca.pem is written.
    """
    folder = folder.absolute()
    files = authority_files(folder)
    try:
        if os.path.lexists(folder / CA):
            with open_to_read(folder / CA) as file:
                if files[CA][1] not in file.read():  # It has two during a rotation.
                    raise NodeRefusedError(
                        f"{folder / CA} is of another CA; nothing was written. Move it away, or"
                        " choose another --folder"
                    )
    except OSError as error:
        reason = f"{error.filename or folder}: {error.strerror or error}"
        raise NodeRefusedError(f"{reason}; nothing was written") from None
    new = {name: file for name, file in files.items() if not os.path.lexists(folder / name)}
    write_files(folder, new, is_for_node=True)
    echo(f"{folder / ISSUER}: keep it secret, and name it in `issuer_file`")
    echo(f"{folder / CA}: give it to clients")
