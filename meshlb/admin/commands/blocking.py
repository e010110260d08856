"""The commands that block addresses at all nodes, list the blocks, and lift them."""

import time
from collections.abc import Iterable, Sequence
from typing import Final, TypedDict

import trio

from meshlb.admin.commands.overriding import ReceiptView, receipt_view
from meshlb.admin.refusals import bad_request
from meshlb.cluster.blocks import ClusterBlocks
from meshlb.core.access.blocks import BLOCK_S_MAX, BlockEntry, BlockLimitError, blockable_network
from meshlb.core.networks import Networks, supernets_of
from meshlb.errors import AdminError
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.routing.blocked_addresses import proxies_of
from meshlb.views import iso_time

ADDRESSES_MAX: Final = 1_000
"""The most addresses in one request, which the node handles without serving clients meanwhile."""


class BlockView(TypedDict):
    """The block of an address or a network."""

    address: str
    until: str
    node: str
    """The node that has got the order."""


class BlockList(TypedDict):
    """The blocks in force."""

    blocks: list[BlockView]
    """The blocks, the latest first."""
    cannot_enforce: Sequence[str]
    """The members whose release has no blocks, and which therefore serve these addresses."""


class NewBlocks(BlockList, ReceiptView):
    """Blocks that have just begun."""

    warnings: list[str]


class LiftedBlocks(ReceiptView):
    """Blocks that have just been lifted."""

    lifted: list[str]
    warnings: list[str]


class BlockCommands:
    """Lists, begins and lifts blocks. It checks the arguments, which are JSON of a request."""

    def __init__(self, blocks: ClusterBlocks, plane: DataPlane) -> None:
        self._blocks = blocks
        self._plane = plane

    def all(self) -> BlockList:
        """Return the blocks in force."""
        entries = self._blocks.table.in_force.values()
        return self._list_of(sorted(entries, key=lambda entry: entry.stamp_ms, reverse=True))

    def _list_of(self, entries: Iterable[BlockEntry]) -> BlockList:
        wall_ahead_s = time.time() - trio.current_time()
        blocks: list[BlockView] = [
            {
                "address": _shown(entry.network),
                "until": iso_time(entry.blocked_until + wall_ahead_s),
                "node": entry.by,
            }
            for entry in entries
        ]
        return {"blocks": blocks, "cannot_enforce": self._blocks.cannot_enforce()}

    async def block(self, addresses: object, for_s: object) -> NewBlocks:
        """Block all `addresses` or none, in place of their earlier blocks."""
        networks = _networks_of(addresses)
        if type(for_s) is not int or not 1 <= for_s <= BLOCK_S_MAX:
            message = f"a block must last from 1 second to {BLOCK_S_MAX // 86_400} days"
            raise bad_request(f"{message} (`for_s`, in whole seconds); for longer, use `not_from`")
        self._refuse_proxies(networks)

        in_force = self._blocks.table.in_force
        until = trio.current_time() + for_s
        earlier = (in_force[network] for network in networks if network in in_force)
        shortened = self._list_of(entry for entry in earlier if entry.blocked_until > until)
        warnings = [
            *(
                f"this shortens the block of {block['address']}, which was until {block['until']}"
                for block in shortened["blocks"]
            ),
            *(
                f"listener {listener.name} cannot read the addresses of the clients behind its"
                " proxy, and so cannot block them; set its `trusted_proxies` and `client_header`"
                for listener in self._plane.stream_listeners
                if listener.context.forwarding.hides_clients()
            ),
        ]
        try:
            receipt = await self._blocks.order(networks, for_s=for_s)
        except BlockLimitError as error:
            raise AdminError(409, "too_many", str(error)) from None
        # A short block may have ended during the wait for the members.
        node = self._blocks.table.me
        made = self._list_of(BlockEntry(network, 0, node, until, until) for network in networks)
        return {**made, **receipt_view(receipt), "warnings": warnings}

    def _refuse_proxies(self, networks: Sequence[str]) -> None:
        """Raise `AdminError` if a network has the address of a trusted proxy."""
        for listener in self._plane.settings.listeners:
            proxies = proxies_of(listener)
            for network in networks if proxies else ():
                if proxies.overlaps(Networks((network,))):
                    message = (
                        f"expected the address of a client, but {_shown(network)} is or contains a"
                        f" proxy in the `trusted_proxies` or `proxy_protocol_from` of listener"
                        f" {listener.name}. Block the client that the access log names"
                    )
                    raise AdminError(409, "trusted_proxy", message)

    async def lift(self, addresses: object) -> LiftedBlocks:
        """Lift the blocks of those `addresses` that have one; at least one must."""
        networks = _networks_of(addresses)
        in_force = self._blocks.table.in_force
        lifted = {network: None for network in networks if network in in_force}
        notes = []
        for network in networks:
            wider = (each for each in supernets_of(network) if each in in_force)
            remaining = next((each for each in wider if each not in lifted), None)
            if remaining is not None:
                notes.append(
                    f"{_shown(network)} stays blocked as a part of {remaining};"
                    f" to lift that block, run `meshlb unblock {remaining}`"
                )
            elif network not in lifted:
                notes.append(f"{_shown(network)} has no block; `meshlb block` lists the blocks")
        if not lifted:
            raise AdminError(404, "not_blocked", notes[0])
        receipt = await self._blocks.order(list(lifted), for_s=0)
        return {"lifted": list(map(_shown, lifted)), **receipt_view(receipt), "warnings": notes}


def _networks_of(addresses: object) -> list[str]:
    """Return the distinct networks in the field `addresses` of a request."""
    if (
        not isinstance(addresses, list)
        or not 1 <= len(addresses) <= ADDRESSES_MAX
        or not all(isinstance(address, str) for address in addresses)
    ):
        raise bad_request(f"`addresses` must be a list of 1 to {ADDRESSES_MAX:,} texts")
    try:
        return list(dict.fromkeys(map(blockable_network, addresses)))
    except ValueError as error:
        raise bad_request(str(error)) from None


def _shown(network: str) -> str:
    """Return a network as operators write it: a single address has no length of prefix."""
    return network.removesuffix("/128" if ":" in network else "/32")
