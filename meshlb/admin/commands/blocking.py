"""The commands that block addresses at all nodes, list the blocks, and lift them."""

import time
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import batched, islice
from operator import attrgetter
from typing import Final, TypedDict

import trio

from meshlb.admin.commands.overriding import ReceiptView, receipt_view
from meshlb.admin.refusals import bad_request
from meshlb.cluster.blocks import BATCH_MAX, ClusterBlocks
from meshlb.core.access.blocks import (
    BLOCK_S_MAX,
    BLOCKS_MAX,
    BlockEntry,
    BlockLimitError,
    blockable_network,
)
from meshlb.core.networks import Networks, supernets_of
from meshlb.errors import AdminError
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.routing.blocked_addresses import proxies_of
from meshlb.views import iso_time

WARNINGS_MAX: Final = 5
"""The most warnings in a response; a request may have thousands of addresses."""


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

    async def all(self) -> BlockList:
        """Return the blocks in force."""
        entries = self._blocks.table.in_force.values()
        return await self._list_of(sorted(entries, key=attrgetter("stamp_ms"), reverse=True))

    async def _list_of(self, entries: Iterable[BlockEntry]) -> BlockList:
        blocks: list[BlockView] = []
        for batch in batched(entries, BATCH_MAX, strict=False):
            blocks += map(_view, batch)
            await trio.lowlevel.checkpoint()
        return {"blocks": blocks, "cannot_enforce": self._blocks.cannot_enforce()}

    async def block(self, addresses: object, for_s: object) -> NewBlocks:
        """Block all `addresses` or none, in place of their earlier blocks."""
        networks = await _networks_of(addresses)
        if type(for_s) is not int or not 1 <= for_s <= BLOCK_S_MAX:
            message = f"a block must last from 1 second to {BLOCK_S_MAX // 86_400} days"
            raise bad_request(f"{message} (`for_s`, in whole seconds); for longer, use `not_from`")
        await self._refuse_proxies(networks)

        until = trio.current_time() + for_s
        warnings = _first_of(self._warnings_for(networks, until))
        try:
            receipt = await self._blocks.order(networks, for_s=for_s)
        except BlockLimitError as error:
            raise AdminError(409, "too_many", str(error)) from None
        # The table may not have these entries: a short block ends during a wait for the members.
        node = self._blocks.table.me
        made = await self._list_of(BlockEntry(each, 0, node, until, until) for each in networks)
        return {**made, **receipt_view(receipt), "warnings": warnings}

    async def _refuse_proxies(self, networks: Sequence[str]) -> None:
        """Raise `AdminError` if a network has the address of a trusted proxy."""
        for listener in self._plane.settings.listeners:
            if not (proxies := proxies_of(listener)):
                continue
            for batch in batched(networks, BATCH_MAX, strict=False):
                await trio.lowlevel.checkpoint()
                for network in batch:
                    if proxies.overlaps(Networks((network,))):
                        message = (
                            f"expected the address of a client, but {_shown(network)} is or"
                            " contains a proxy in the `trusted_proxies` or `proxy_protocol_from` of"
                            f" listener {listener.name}. Block the client that the access log names"
                        )
                        raise AdminError(409, "trusted_proxy", message)

    def _warnings_for(self, networks: Sequence[str], until: float) -> Iterator[str]:
        for listener in self._plane.stream_listeners:
            if listener.context.forwarding.hides_clients():
                yield (
                    f"listener {listener.name} cannot read the addresses of the clients behind its"
                    " proxy, and so cannot block them; set its `trusted_proxies` and"
                    " `client_header`"
                )
        for earlier in filter(None, map(self._blocks.table.in_force.get, networks)):
            if earlier.blocked_until > until:
                block = _view(earlier)
                yield f"this shortens the block of {block['address']} from {block['until']}"

    async def lift(self, addresses: object) -> LiftedBlocks:
        """Lift the blocks of those `addresses` that have one; at least one must."""
        networks = await _networks_of(addresses)
        lifted = [network for network in networks if network in self._blocks.table.in_force]
        if not lifted:
            raise AdminError(404, "not_blocked", next(self._unlifted(networks, ())))
        receipt = await self._blocks.order(lifted, for_s=0)
        warnings = _first_of(self._unlifted(networks, {*lifted}))
        return {"lifted": list(map(_shown, lifted)), **receipt_view(receipt), "warnings": warnings}

    def _unlifted(self, networks: Sequence[str], lifted: Container[str]) -> Iterator[str]:
        """Yield a sentence for each network that is still blocked, or has not been `lifted`."""
        for network in networks:
            # The look-up of its first address is much cheaper than a list of its supernets.
            is_covered = self._plane.blocked.has(network.partition("/")[0].encode())
            supernets = supernets_of(network) if is_covered else ()
            wider = next((each for each in supernets if each in self._blocks.table.in_force), None)
            if wider is not None:
                yield (
                    f"{_shown(network)} stays blocked as a part of {wider};"
                    f" to lift that block, run `meshlb unblock {wider}`"
                )
            elif network not in lifted:
                yield f"{_shown(network)} has no block; `meshlb block` lists the blocks"


async def _networks_of(addresses: object) -> list[str]:
    """Return the distinct networks in the field `addresses` of a request."""
    if (
        not isinstance(addresses, list)
        or not 1 <= len(addresses) <= BLOCKS_MAX
        or not all(isinstance(address, str) for address in addresses)
    ):
        raise bad_request(f"`addresses` must be a list of 1 to {BLOCKS_MAX:,} texts")
    networks: list[str] = []
    for batch in batched(addresses, BATCH_MAX, strict=False):
        try:
            networks += map(blockable_network, batch)
        except ValueError as error:
            raise bad_request(str(error)) from None
        await trio.lowlevel.checkpoint()
    return list(dict.fromkeys(networks))


def _first_of(warnings: Iterator[str]) -> list[str]:
    first = list(islice(warnings, WARNINGS_MAX))
    return [*first, "further warnings are left out"] if any(warnings) else first


def _view(entry: BlockEntry) -> BlockView:
    until = iso_time(time.time() + entry.blocked_until - trio.current_time())
    return {"address": _shown(entry.network), "until": until, "node": entry.by}


def _shown(network: str) -> str:
    """Return a network as operators write it: a single address has no length of prefix."""
    return network.removesuffix("/128" if ":" in network else "/32")
