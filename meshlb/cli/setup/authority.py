"""The command `make-ca`, and the files of the CA that `meshlb init` also writes.

Nodes use this certificate authority to issue the certificates of their admin API and Redis port.
"""

import os
from pathlib import Path
from typing import Final

import click
lazy from cryptography.hazmat.primitives.serialization import Encoding

from meshlb.cli import json_result
from meshlb.cli.exit_codes import FAULTY_FILE, CommandUsageError, NodeRefusedError, echo, file_error
from meshlb.cli.setup.keygen import create_kubernetes_secret
from meshlb.cli.setup.node_files import DEFAULT_FOLDER, PUBLIC_MODE, SECRET_MODE, write_files
from meshlb.files.foreign_paths import open_to_read
lazy from meshlb.config.certificates.formats import certificates_in
lazy from meshlb.config.certificates.issuer import new_authority

ISSUER_FILE: Final = "issuer.pem"
"""The file with the CA's certificate and private key, for the nodes."""
CA_FILE: Final = "ca.pem"
"""The file with only the CA's certificate, for clients."""


def authority_files(folder: Path) -> dict[str, tuple[int, bytes]]:
    """Return the mode and content of issuer.pem and ca.pem; reuse an issuer.pem in `folder`."""
    path = folder / ISSUER_FILE
    try:
        with open_to_read(path) as file:
            issuer_pem = file.read()
        certificates = certificates_in(path, issuer_pem)
        ca_pem = b"".join(
            certificate.parsed.public_bytes(Encoding.PEM) for certificate in certificates
        )
    except FileNotFoundError:
        authority = new_authority()
        issuer_pem = authority.chain + authority.key
        ca_pem = authority.chain
    except OSError as error:
        raise file_error(f"{path}: {error.strerror or error}; nothing was written", error) from None
    except ValueError as error:
        raise NodeRefusedError(f"{error}; nothing was written", code=FAULTY_FILE) from None
    return {ISSUER_FILE: (SECRET_MODE, issuer_pem), CA_FILE: (PUBLIC_MODE, ca_pem)}


@click.command("make-ca")
@click.option(
    "--folder",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help=f"The folder with the node's configuration files. Default: {DEFAULT_FOLDER}.",
)
@click.option(
    "--kubernetes",
    metavar="NAMESPACE/NAME",
    help="Store both files in this Secret, unless that exists. Works only in a pod.",
)
@json_result.json_option
def make_ca(folder: Path | None, kubernetes: str | None) -> None:
    """Make a CA for TLS at the admin API and the Redis port.

    Writes issuer.pem, which is secret and for the option `issuer_file`, and ca.pem, which is for
    clients. If the folder has an issuer.pem, only its ca.pem is written.
    """
    if kubernetes is not None:
        if folder is not None:
            raise CommandUsageError("expected either --folder or --kubernetes, not both")
        authority = new_authority()
        keys = {ISSUER_FILE: authority.chain + authority.key, CA_FILE: authority.chain}
        create_kubernetes_secret(kubernetes, {name: pem.decode() for name, pem in keys.items()})
        return
    folder = (folder or DEFAULT_FOLDER).absolute()
    files = authority_files(folder)
    try:
        if os.path.lexists(folder / CA_FILE):
            with open_to_read(folder / CA_FILE) as file:
                _, ca_pem = files[CA_FILE]
                # Not an exact comparison, since ca.pem has two certificates during a rotation.
                if ca_pem not in file.read():
                    raise NodeRefusedError(
                        f"{folder / CA_FILE} is of another CA; nothing was written. Move it away,"
                        " or choose another --folder"
                    )
    except OSError as error:
        reason = f"{error.filename or folder}: {error.strerror or error}"
        raise file_error(f"{reason}; nothing was written", error) from None
    missing_files = {
        name: file for name, file in files.items() if not os.path.lexists(folder / name)
    }
    write_files(folder, missing_files, is_for_node=True)
    echo(f"{folder / ISSUER_FILE}: keep it secret, and name it in `issuer_file`")
    echo(f"{folder / CA_FILE}: give it to clients")
