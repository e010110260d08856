"""`meshlb keygen`: prints a new cluster secret, or stores one in a file or in Kubernetes."""

import base64
import os
import re
from http import HTTPStatus
from pathlib import Path

import click
lazy import trio

from meshlb.cli import json_result
from meshlb.cli.exit_codes import CommandUsageError, echo
from meshlb.cli.setup.node_files import PRIVATE_MODE, SECRET_MODE, node_folder_of, write_files
from meshlb.model import CLUSTER_SECRET_BYTES
lazy from meshlb.config.schema import KubernetesSettings
lazy from meshlb.kubernetes.api import Api, ApiError


@click.command()
@click.option(
    "--kubernetes",
    metavar="NAMESPACE/NAME",
    help="Store it with admin tokens in this Secret, unless that exists. Works only in a pod.",
)
@click.option(
    "--output",
    type=click.Path(path_type=Path, dir_okay=False, readable=False),
    metavar="FILE",
    help="Write it to this new file, which only you can read, and in its own folder the node.",
)
@json_result.json_option
def keygen(kubernetes: str | None, output: Path | None) -> None:
    """Print a new secret for a cluster, or an admin token."""
    secret = new_secret()
    if output is not None:
        if kubernetes is not None:
            raise CommandUsageError("expected either --output or --kubernetes, not both")
        if os.path.lexists(output):
            raise CommandUsageError(f"{output} exists, and was kept; choose another name")
        # In a node's folder, the node has to read the file too, by way of its group.
        mode = SECRET_MODE if node_folder_of(output.parent) else PRIVATE_MODE
        write_files(output.parent, {output.name: (mode, f"{secret}\n".encode())})
        echo(f"{output}: written")
        return
    if kubernetes is None:
        json_result.print_or_add(f"{secret}\n", secret=secret)
        return
    tokens = {key: os.urandom(CLUSTER_SECRET_BYTES).hex() for key in ("token", "read-token")}
    create_kubernetes_secret(kubernetes, {"secret": secret, **tokens})


def new_secret() -> str:
    """Return a secret in base64 without `+` and `/`, so that it can be the password in a URL."""
    while True:
        secret = base64.b64encode(os.urandom(CLUSTER_SECRET_BYTES)).decode()
        if secret.rstrip("=").isalnum():
            return secret


def create_kubernetes_secret(secret_name: str, keys: dict[str, str]) -> None:
    """Create the Secret NAMESPACE/NAME with `keys` unless it exists, and print the outcome."""
    if not re.fullmatch(r"[a-z0-9-]+/[a-z0-9.-]+", secret_name):
        problem = f"expected NAMESPACE/NAME, such as meshlb/meshlb, got {secret_name!r}"
        raise click.BadParameter(problem, param_hint="--kubernetes")
    is_new = trio.run(_send_secret, secret_name, keys)
    if is_new:
        json_result.note_change()
    click.echo(f"Secret {secret_name} {'created' if is_new else 'exists, and stays as it is'}")


async def _send_secret(secret_name: str, keys: dict[str, str]) -> bool:
    """Ask the API server to create the Secret; return False if it exists."""
    api = Api(KubernetesSettings())
    if not api.url:
        raise click.ClickException("--kubernetes works only in a pod; use `kubectl create secret`")
    namespace, name = secret_name.split("/")
    manifest = {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name},
        "stringData": keys,
    }
    try:
        await api.create(f"/api/v1/namespaces/{namespace}/secrets", manifest)
    except ApiError as error:
        # Contention on a resource quota also gives status 409.
        if error.status == HTTPStatus.CONFLICT and "already exists" in str(error):
            return False
        raise click.ClickException(f"cannot create the Secret {secret_name}: {error}") from error
    finally:
        await api.aclose()
    return True
