"""The routes of `meshlb backup` and `meshlb restore`, which work page by page and keep no state.

A backup has the key with which session keys are hashed, the operators' overrides (which the API
calls orders), the configuration files, the pins (stick-table entries), and the values of the Redis
port.

All routes use POST, even those that only read. If no token is configured, `guard` would admit a GET
that one of the node's listeners has forwarded.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import (
    TYPE_CHECKING,
    Annotated,
    Final,
    Literal,
    TypeAlias,
    TypedDict,
    TypeVar,
)

from starlette.responses import Response

from meshlb.admin.call import BODY_BYTES_MAX, Call
from meshlb.admin.commands.backup import (
    adopt_hash_key,
    fetch_missed_pins,
    files_before_edits,
    files_not_in_force,
    load_pins,
    restore_pins,
    saved_pins,
)
from meshlb.admin.commands.invitations import pack_files
from meshlb.admin.confirming import Change
from meshlb.admin.refusals import backend_named, bad_request, pool_named
from meshlb.admin.route import EVERYTHING, Parameter, route
from meshlb.cluster.backends.overrides import OverrideLimitError, is_reset
from meshlb.core.consensus.value import KEY_BYTES_MAX, ValueRange
from meshlb.errors import AdminError, StoreFullError, ValuesError, WireError, too_old
from meshlb.files.disk_threads import in_own_thread
from meshlb.model import SESSION_KEY_BYTES, SessionKey
from meshlb.wire import backup
from meshlb.wire.codec import decode, encode
from meshlb.wire.limits import NAME_BYTES_MAX
from meshlb.wire.messages import Override, SettingOverride
from meshlb.wire.topics import PayloadCodec
from meshlb.wire.versions import Feature

if TYPE_CHECKING:
    from meshlb.redis.keys.keyspace import Keyspace

READS: Final = Change(exempt="it only reads")
AGREED: Final = Change(exempt="the members agree on each key")

RECORDS: Final = "application/vnd.msgpack"
Records: TypeAlias = Annotated[Response, RECORDS]

REFUSALS: Final = "minority witness no_values"

FORCE: Final = Parameter("force", bool, "Go on although this node is in a minority.")

_route = partial(
    route,
    "POST",
    role=EVERYTHING,
    query=[FORCE],
    body=RECORDS,
    errors={409: REFUSALS},
)
"""The decorator `route`, with the defaults of this module."""

T = TypeVar("T")


class RestoredOrders(TypedDict):
    """The result of the first step of a restore."""

    orders: dict[Literal["copied", "kept"], int]
    pins_refused: str
    """Why pins cannot follow; empty if they can."""
    fingerprint: str
    """The fingerprint of the cluster's hash key."""


@_route("/v1/backup", confirm=READS, body=())
async def _begin_backup(call: Call) -> Records:
    """Begin a backup with the hash key and the overrides.

    The MessagePack records of backups and restores are defined in meshlb/wire/backup.py.
    """
    _check_node(call)
    stores = call.parts.stores
    # A node without a Redis port cannot read out Redis data. If it holds some as a voter, refuse
    # rather than omit it. The key of a Redis value begins with the number of its database.
    if stores.ports.values is None and stores.voting is not None:
        with suppress(ValuesError):  # This node has no vote, and so holds no values.
            if any(key[0] < backup.DATABASES for key in stores.voting.shared.keys(None, 1)):
                raise _no_values()

    overrides = encode(stores.mesh.overrides.all())
    cookie_keys = () if stores.mesh.keys is None else stores.mesh.keys.cookie_keys()
    return _binary(
        backup.CLUSTER.pack(backup.SavedCluster(stores.hash_key(), overrides, cookie_keys))
    )


@_route("/v1/backup/files", confirm=READS, is_step=True)
async def _compare_files(call: Call) -> dict[Literal["not_in_force"], Sequence[str]]:
    """Name the files whose digests in the body are not those of the content in force."""
    digests = await _body(call, backup.FILE_DIGESTS)
    _check_node(call)
    return {"not_in_force": await in_own_thread(files_not_in_force, call.config, dict(digests))}


@_route("/v1/backup/contents", confirm=READS, errors={409: f"{REFUSALS} no_cluster"})
async def _read_files(call: Call) -> Records:
    """Return the content in force of the files whose content on disk the body proves to know."""
    proofs = await _body(call, backup.FILE_DIGESTS)
    _check_node(call)
    if (keys := call.mesh.keys) is None:
        raise AdminError(409, "no_cluster", "the backup of a node without a cluster has no files")
    files = await in_own_thread(files_before_edits, call.config, dict(proofs))
    # If the cluster's secrets were reported stolen meanwhile, the files may have the new secret.
    keys.refuse_in_lockdown()
    return _binary(pack_files(files))


@_route("/v1/backup/pins", confirm=READS, is_step=True, body="application/octet-stream")
async def _list_pins(call: Call) -> Records:
    """Return a page of pins, after the key in the body."""
    after = SessionKey(await call.content(SESSION_KEY_BYTES))
    _check_node(call)
    if 0 < len(after) < SESSION_KEY_BYTES:
        raise bad_request("the body must be empty, or the last key of the previous page")

    if not after:  # Before the first page, catch up with the peers.
        not_compared = await fetch_missed_pins(call.mesh)
        if not_compared and not call.flag("force"):
            message = (
                f"this node may lack pins of {', '.join(not_compared)}; ask another node, or add"
                " --force"
            )
            raise AdminError(503, "not_ready", message)
    return _page(call, backup.PINS.pack(saved_pins(call.parts.stores.store, after or None)))


@_route("/v1/backup/range", confirm=READS, is_step=True, body="application/octet-stream")
async def _read_range(call: Call) -> Records:
    """Return a page of Redis keys with their values, after the key in the body."""
    after = await call.content(KEY_BYTES_MAX)

    async def read_range(after: bytes) -> ValueRange:
        assert call.parts.stores.ports.values is not None
        value_range = await call.parts.stores.ports.values.shared.read_range(after)
        # Check again: a node that has lost the majority reads without asking the other voters.
        _check_node(call)
        return value_range

    with _keyspace(call) as keyspace:
        from meshlb.redis.keys.saved_values import values_after

        values = tuple(await values_after(keyspace, read_range, after))
    return _page(call, backup.VALUES.pack(backup.ValuePage(values, keyspace.clock_ms())))


@_route("/v1/backup/keys", confirm=READS, is_step=True, body="application/octet-stream")
async def _list_keys(call: Call) -> Records:
    """Return a page of Redis keys, from the one in the body on."""
    start = await call.content(BODY_BYTES_MAX) or b"\0"  # The first byte is the database's number.
    with _keyspace(call) as keyspace:
        # This is imported late, because most nodes have no Redis clients.
        from meshlb.redis.keys.saved_values import keys_from

        return _page(call, backup.KEYS.pack(tuple(await keys_from(keyspace, start))))


@_route("/v1/backup/values", confirm=READS, is_step=True)
async def _read_values(call: Call) -> Records:
    """Return the values of the first keys in the body, and the time."""
    keys = await _body(call, backup.KEYS)
    with _keyspace(call) as keyspace:
        from meshlb.redis.keys.saved_values import read_page

        values = tuple(await read_page(keyspace, keys))
        return _page(call, backup.VALUES.pack(backup.ValuePage(values, keyspace.clock_ms())))


@_route(
    "/v1/restore",
    query=[FORCE, Parameter("new", bool, "Adopt the hash key even if that ends present pins.")],
    confirm=Change(affects_all_pools=True),
    errors={409: f"{REFUSALS} node_too_old too_many"},
)
async def _begin_restore(call: Call) -> RestoredOrders:
    """Begin a restore with the hash key and the overrides."""
    saved = await _body(call, backup.CLUSTER)
    mesh = call.mesh
    _check_node(call)
    try:
        overrides = [
            override for override in decode(saved.orders) if isinstance(override, Override)
        ]
    except WireError as error:
        raise bad_request(f"the overrides are malformed: {error}") from None

    # Unlike a backend's state, an overridden setting such as a weight needs `Feature.SETTINGS`.
    has_settings = any(
        isinstance(override, SettingOverride) and not is_reset(override) for override in overrides
    )
    if has_settings and (too_old_members := mesh.lacking(Feature.SETTINGS)):
        raise too_old(too_old_members, "the overrides in this backup")

    # If the hash key is not adopted, the overrides are still restored, but no pins can follow.
    why_no_pins = adopt_hash_key(call.parts.stores, saved, is_new=call.flag("new"))
    try:
        copied = await mesh.restore_overrides(overrides)
    except OverrideLimitError as error:
        raise AdminError(409, "too_many", str(error)) from None
    return {
        "orders": {"copied": copied, "kept": len(overrides) - copied},
        "pins_refused": why_no_pins,
        "fingerprint": backup.fingerprint_of(call.parts.stores.hash_key()),
    }


@_route("/v1/restore/pins", confirm=AGREED, is_step=True)
async def _restore_pins(call: Call) -> dict[str, int]:
    """Restore a page of pins, and count those `copied`, `kept` and `expired`."""
    pins = await _body(call, backup.PINS)
    _check_node(call)
    if any(len(name.encode()) > NAME_BYTES_MAX for pin in pins for name in (pin.pool, pin.backend)):
        raise bad_request("a pin has a name that is too long")
    return await restore_pins(call.parts.stores, pins)


@_route(
    "/v1/restore/table",
    confirm=AGREED,
    is_step=True,
    errors={404: "unknown_pool unknown_backend", 409: f"{REFUSALS} no_rule"},
)
async def _load_table(call: Call) -> dict[str, int]:
    """Load a page of HAProxy's stick table, and count the pins `copied` and `kept`."""
    page = await _body(call, backup.FOREIGN_PINS)
    _check_node(call)
    pool = pool_named(call.serving, page.pool)
    for pin in page.pins:
        backend_named(pool, pin.backend)  # This raises for an unknown backend.
    return await load_pins(call.parts.stores, pool, page.pins)


@_route("/v1/restore/values", confirm=AGREED, is_step=True, errors={409: f"{REFUSALS} store_full"})
async def _write_values(call: Call) -> dict[Literal["outcomes"], Sequence[str]]:
    """Carry out conditional writes of Redis values."""
    writes = await _body(call, backup.WRITES)
    with _keyspace(call) as keyspace:
        from meshlb.redis.keys.saved_values import write_page

        return {"outcomes": await write_page(keyspace, writes)}


def _check_node(call: Call) -> None:
    """Raise `AdminError` if this node may lack data that the cluster has."""
    mesh = call.mesh
    if mesh.members()[0].is_witness:  # The first member is this node. A witness only votes.
        raise AdminError(409, "witness", "a witness has no sessions; ask another node")
    is_ready, reason = mesh.readiness()
    if not is_ready:
        raise AdminError(503, "not_ready", f"this node is not in sync: {reason}")
    if not mesh.is_quorate and not call.flag("force"):
        message = (
            "this node is in a minority, so its sessions may be out of date; ask another node, or"
            " add --force if the others are down"
        )
        raise AdminError(409, "minority", message)


@contextmanager
def _keyspace(call: Call) -> Iterator["Keyspace"]:
    """Yield the Redis port's data, and turn the cluster's refusals into errors of the API."""
    _check_node(call)
    if (keyspace := call.parts.stores.ports.redis.keyspace) is None:
        raise _no_values()
    try:
        yield keyspace
    except StoreFullError:
        message = "the cluster has no room for more values; raise redis.max_total, and repeat this"
        raise AdminError(409, "store_full", message) from None
    except ValuesError as error:
        if error.code == "ERR":  # Redis' generic error code, for example from a non-voter.
            raise AdminError(409, "no_values", str(error)) from None
        raise AdminError(503, "not_ready", str(error)) from None


def _no_values() -> AdminError:
    message = "this node serves no values; give it a [redis] table, or ask a node that has one"
    return AdminError(409, "no_values", message)


async def _body(call: Call, codec: PayloadCodec[T]) -> T:
    try:
        return codec.unpack(await call.content(backup.PAGE_BYTES_MAX))
    except ValueError:
        raise bad_request("the body is not a page of a backup") from None


def _page(call: Call, content: bytes) -> Records:
    """Return a page, unless this node has lost the majority while it waited for the others."""
    _check_node(call)
    return _binary(content)


def _binary(content: bytes) -> Records:
    return Response(content, 200, {"Cache-Control": "no-store"}, RECORDS)
