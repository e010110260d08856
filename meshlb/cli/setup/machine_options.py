"""Deals with options that apply only to the member whose files `meshlb join` copies.

For example, the member's per-node file (`node.own_file`) may say that it reaches one of the
cluster's backends at 127.0.0.1. That address is removed from the copy. Its `node.zone` may or may
not be right for the new machine too, so that option only gets a warning.

`files` always holds the member's files; `files.own` is its host, and `files.config` its main file.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

from meshlb.admin.commands.invitations import InvitationFiles
from meshlb.cli.exit_codes import echo
from meshlb.cli.setup.config_editing import Renumbering, with_options
from meshlb.config import includes, paths

OPTIONS_TO_REVIEW: Final = ("node.zone", "admin.tls.names", "redis.tls.names")
"""Options whose values may or may not fit the new machine too; only the operator knows."""

LOCAL_PREFIXES: Final = ("unix:", "127.", "[::1]:", "localhost:")
"""The prefixes of backend addresses that work only on the same machine."""


def warn_of_copied_addresses(name: str, text: str, local_ip: str, changes: Renumbering) -> None:
    """Warn if `dns.addresses` would give clients the member's address for the new machine.

    Leaving the option out would be no better, as its default is usually a private address.

    Args:
        name, text: the name and the content of the copied file.
        local_ip: the address of the new machine.
        changes: the OLD=NEW pairs of the command line.
    """
    own_addresses = {ip_address(local_ip.strip("[]")), *changes.values()}
    pairs = []
    for _, address in paths.find(includes.parse_or_empty(text.encode()), "dns.addresses.*"):
        with suppress(ValueError):  # An invalid address is reported when the new files are loaded.
            if ip_address(address) not in own_addresses:
                pairs.append(f"{address}=NEW")
    if pairs:
        echo(
            f"meshlb: warning: `dns.addresses` is copied from the member; correct it in {name} and"
            " reload, unless clients reach both machines there."
            f" `meshlb join TOKEN {' '.join(pairs)}` sets it when a machine joins",
            err=True,
        )


def without_local_backends(files: InvitationFiles, name: str, text: str) -> str:
    """Remove the local addresses by which the member reaches backends on its own machine.

    `text` is the content of the file `name`. An address is removed only if another of the member's
    files gives the backend an address that works from other machines.
    """
    other_documents = (
        files.document(file_name) for file_name in files.content if file_name != name
    )
    remote_backends = {
        key
        for document in other_documents
        for key, address in _backend_addresses(document)
        if not address.startswith(LOCAL_PREFIXES)
    }
    backends = list(_backend_addresses(files.document(name)))
    # The backends at these addresses have no other address.
    needed_addresses = {address for key, address in backends if key not in remote_backends}
    for key, address in backends:
        if address not in needed_addresses and address.startswith(LOCAL_PREFIXES):
            echo(f"the address {address} of backend {key} was not copied to {name}", err=True)
            found = paths.find(includes.parse_or_empty(text.encode()), "pool.*.backend.*.address")
            text = with_options(
                text, {option_path: None for option_path, value in found if value == address}
            )
    return text


def _backend_addresses(document: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield ("POOL/BACKEND", address) for each backend with an address in a parsed file."""
    for option_path, table in paths.find(document, "pool.*.backend.*"):
        if isinstance(table, dict) and "address" in table:
            yield f"{option_path[1]}/{table.get('name', table['address'])}", str(table["address"])


def warn_of_copied_options(files: InvitationFiles, folder: Path, *more_options: str) -> None:
    """Warn of copied options for which only the operator knows this machine's value.

    These are `OPTIONS_TO_REVIEW`, and the options in `more_options`. Their values are printed, so
    none of them may be a secret.
    """
    name = files.own_file_name(folder)
    for option in (*OPTIONS_TO_REVIEW, *more_options):
        for _, value in paths.find(files.document(name), option):
            setting = f"{option} = {json.dumps(value, default=str)}"
            echo(f"meshlb: warning: `{setting}` is from {files.own}; check it in {name}", err=True)
    if name != files.config and any(paths.find(files.document(files.config), "dns.addresses")):
        echo(f"meshlb: warning: all nodes share `dns.addresses`; set it in each {name}", err=True)
