"""Handles the options that are true only of the inviting machine, when a new one joins.

For example, a member's own file may say that it reaches a common backend at 127.0.0.1, which is
removed from the copy. Its `node.zone` may be right for the new machine too, and gets a warning.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

from meshlb.admin.commands.invitations import InvitationFiles
from meshlb.cli.exit_codes import echo
from meshlb.cli.setup.own_lines import Renumbering, edited
from meshlb.config import includes, paths

MAY_BE_SHARED: Final = ("node.zone", "admin.tls.names", "redis.tls.names", "pubsub.tls.names")
"""Options whose values may or may not fit the new machine too; only the operator knows."""

LOCAL: Final = ("unix:", "127.", "[::1]:", "localhost:")


def warn_of_copied_addresses(name: str, text: str, own: str, changes: Renumbering) -> None:
    """Warn if DNS would name the new machine by an address of the member.

    Leaving the option out would be no better, as its default is usually a private address.
    """
    chosen, pairs = {ip_address(own.strip("[]")), *changes.values()}, []
    for _, address in paths.find(includes.document_of(text.encode()), "dns.addresses.*"):
        with suppress(ValueError):  # The check of the new files names the fault.
            if ip_address(address) not in chosen:
                pairs.append(f"{address}=NEW")
    if pairs:
        echo(
            f"meshlb: warning: `dns.addresses` is copied from the member; correct it in {name} and"
            " reload, unless clients reach both machines there."
            f" `meshlb join TOKEN {' '.join(pairs)}` sets it when a machine joins",
            err=True,
        )


def without_local_backends(files: InvitationFiles, name: str, text: str) -> str:
    """Remove the addresses by which the member reaches common backends on its own machine."""
    others = (files.document(each) for each in files.content if each != name)
    remote = {key for each in others for key, at in _backends(each) if not at.startswith(LOCAL)}
    own = list(_backends(files.document(name)))
    needed = {address for key, address in own if key not in remote}  # These have no other address.
    for key, address in own:
        if address not in needed and address.startswith(LOCAL):
            echo(f"the address {address} of backend {key} was not copied to {name}", err=True)
            found = paths.find(includes.document_of(text.encode()), "pool.*.backend.*.address")
            text = edited(text, {place: None for place, each in found if each == address})
    return text


def _backends(document: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for place, table in paths.find(document, "pool.*.backend.*"):
        if isinstance(table, dict) and "address" in table:
            yield f"{place[1]}/{table.get('name', table['address'])}", str(table["address"])


def warn_of_copied_options(files: InvitationFiles, folder: Path, *also: str) -> None:
    """Name the member's options for which only the operator knows this machine's value."""
    name = files.own_file(folder)
    for option in (*MAY_BE_SHARED, *also):
        if any(paths.find(files.document(name), option)):
            echo(f"meshlb: warning: `{option}` is from {files.own}; check it in {name}", err=True)
    if name != files.config and any(paths.find(files.document(files.config), "dns.addresses")):
        echo(f"meshlb: warning: all nodes share `dns.addresses`; set it in each {name}", err=True)
