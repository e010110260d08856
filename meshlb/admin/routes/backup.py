"""The routes of `meshlb backup` and `meshlb restore`, which work page by page and keep no state.

A backup has the key with which session keys are hashed, the operators' overrides (which the API
calls orders), the configuration files, the pins, and the values of the Redis port.

All routes use POST, even those that only read. If no token is configured, `guard` would admit a GET
that one of the node's listeners has forwarded.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import (
    Annotated,
    Final,
    Literal,
    TypedDict,
)

from starlette.responses import Response

from meshlb.admin.call import BODY_BYTES_MAX, Call
from meshlb.admin.commands.backup import (
    adopt_hash_key,
    fetch_missed_pins,
    files_not_in_force,
    import_foreign_pins,
    read_files_in_force,
    read_page_of_pins,
    restore_pins,
)
from meshlb.admin.commands.invitations import pack_files
from meshlb.admin.confirming import ConfirmPolicy
from meshlb.admin.refusals import after_change, backend_named, bad_request, pool_named
from meshlb.admin.route import EVERYTHING, Parameter, route
from meshlb.cluster.backends.overrides import OverrideLimitError
from meshlb.core.consensus.value import KEY_BYTES_MAX, ValueRange
from meshlb.errors import AdminError, StoreFullError, ValuesError, WireError
from meshlb.files.disk_threads import in_own_thread
from meshlb.model import SESSION_KEY_BYTES, SessionKey
from meshlb.wire import backup
from meshlb.wire.codec import decode, encode
from meshlb.wire.limits import NAME_BYTES_MAX
from meshlb.wire.messages import Override
from meshlb.wire.topics import PayloadCodec
lazy from meshlb.redis.keys.keyspace import Keyspace
lazy from meshlb.redis.keys.saved_values import (
    keys_from,
    own_values_after,
    read_page,
    values_after,
    write_page,
)

READ_ONLY: Final = ConfirmPolicy(skip_because="it only reads", is_read_only=True)
AGREED_PER_KEY: Final = ConfirmPolicy(skip_because="the members agree on each key")

MSGPACK_MEDIA_TYPE: Final = "application/vnd.msgpack"
type MsgpackResponse = Annotated[Response, MSGPACK_MEDIA_TYPE]

COMMON_ERROR_CODES: Final = "minority witness no_values"

FORCE_PARAMETER: Final = Parameter("force", bool, "Go on although this node is in a minority.")

_backup_route = partial(
    route,
    "POST",
    role=EVERYTHING,
    query=[FORCE_PARAMETER],
    body=MSGPACK_MEDIA_TYPE,
    errors={409: COMMON_ERROR_CODES},
)
"""The decorator `route`, with the defaults of this module."""


class RestoredOrders(TypedDict):
    """The result of the first step of a restore."""

    orders: dict[Literal["copied", "kept"], int]
    pins_refused: str
    """Why pins cannot follow; empty if they can."""
    fingerprint: str
    """The fingerprint of the cluster's hash key."""


@_backup_route("/v1/backup", confirm=READ_ONLY, body=())
async def _begin_backup(call: Call) -> MsgpackResponse:
    """Begin a backup with the hash key and the overrides.

    The MessagePack records of backups and restores are defined in meshlb/wire/backup.py.
    """
    _refuse_unless_up_to_date(call)
    stores = call.parts.stores
    # A node without a Redis port (`ports.values`) cannot read out Redis data. If the cluster has
    # some, refuse rather than omit it. The key of a Redis value begins with the number of its
    # database.
    if stores.ports.values is None and stores.voting is not None:
        with suppress(ValuesError):  # Too few voters answer, and most clusters have no such data.
            if await stores.voting.shared.has_key_below(bytes([backup.DATABASE_COUNT])):
                raise _no_values_error()

    overrides = encode(stores.mesh.overrides.all())
    cookie_keys = () if stores.mesh.keys is None else stores.mesh.keys.cookie_keys()
    return _msgpack_response(
        backup.CLUSTER_CODEC.pack(backup.SavedCluster(stores.hash_key(), overrides, cookie_keys))
    )


@_backup_route("/v1/backup/files", confirm=READ_ONLY, is_repeated_step=True)
async def _compare_files(call: Call) -> dict[Literal["not_in_force"], Sequence[str]]:
    """Name the files whose digests in the body are not those of the content in force."""
    digests = await _unpack_body(call, backup.FILE_DIGESTS_CODEC)
    _refuse_unless_up_to_date(call)
    return {"not_in_force": await in_own_thread(files_not_in_force, call.config, dict(digests))}


@_backup_route(
    "/v1/backup/contents", confirm=READ_ONLY, errors={409: f"{COMMON_ERROR_CODES} no_cluster"}
)
async def _read_files(call: Call) -> MsgpackResponse:
    """Return the content in force of the files whose content on disk the body proves to know."""
    proofs = await _unpack_body(call, backup.FILE_DIGESTS_CODEC)
    _refuse_unless_up_to_date(call)
    if (keys := call.mesh.keys) is None:
        raise AdminError(409, "no_cluster", "the backup of a node without a cluster has no files")
    files = await in_own_thread(read_files_in_force, call.config, dict(proofs))
    # If the cluster's secrets were reported stolen meanwhile, the files may have the new secret.
    keys.refuse_in_lockdown()
    return _msgpack_response(pack_files(files))


@_backup_route(
    "/v1/backup/pins", confirm=READ_ONLY, is_repeated_step=True, body="application/octet-stream"
)
async def _list_pins(call: Call) -> MsgpackResponse:
    """Return a page of pins, after the key in the body."""
    after = SessionKey(await call.read_body(SESSION_KEY_BYTES))
    _refuse_unless_up_to_date(call)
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
    return _page_response(
        call, backup.PINS_CODEC.pack(read_page_of_pins(call.parts.stores.store, after or None))
    )


@_backup_route(
    "/v1/backup/range", confirm=READ_ONLY, is_repeated_step=True, body="application/octet-stream"
)
async def _read_range(call: Call) -> MsgpackResponse:
    """Return a page of Redis keys with their values, after the key in the body."""
    after = await call.read_body(KEY_BYTES_MAX)

    async def read_range(after: bytes) -> ValueRange:
        assert call.parts.stores.ports.values is not None
        value_range = await call.parts.stores.ports.values.shared.read_range(after)
        # Check again: a node that has lost the majority reads without asking the other voters.
        _refuse_unless_up_to_date(call)
        return value_range

    with _keyspace(call) as keyspace:
        assert call.parts.stores.ports.values is not None
        shared = call.parts.stores.ports.values.shared
        if call.flag("force") and shared.consensus.refuses_reads and shared.consensus.has_all_keys:
            values = tuple(await own_values_after(keyspace, shared.read_own_range, after))
        else:
            values = tuple(await values_after(keyspace, read_range, after))
    return _page_response(
        call, backup.VALUES_CODEC.pack(backup.ValuePage(values, keyspace.clock_ms()))
    )


@_backup_route(
    "/v1/backup/keys", confirm=READ_ONLY, is_repeated_step=True, body="application/octet-stream"
)
async def _list_keys(call: Call) -> MsgpackResponse:
    """Return a page of Redis keys, from the one in the body on."""
    # The first byte of a key is the number of its database.
    start = await call.read_body(BODY_BYTES_MAX) or b"\0"
    with _keyspace(call) as keyspace:
        return _page_response(call, backup.KEYS_CODEC.pack(tuple(await keys_from(keyspace, start))))


@_backup_route("/v1/backup/values", confirm=READ_ONLY, is_repeated_step=True)
async def _read_values(call: Call) -> MsgpackResponse:
    """Return the values of the first keys in the body, and the time."""
    keys = await _unpack_body(call, backup.KEYS_CODEC)
    with _keyspace(call) as keyspace:
        values = tuple(await read_page(keyspace, keys))
        return _page_response(
            call, backup.VALUES_CODEC.pack(backup.ValuePage(values, keyspace.clock_ms()))
        )


@_backup_route(
    "/v1/restore",
    query=[
        FORCE_PARAMETER,
        Parameter("new", bool, "Adopt the hash key even if that ends present pins."),
    ],
    confirm=ConfirmPolicy(affects_all_pools=True),
    errors={409: f"{COMMON_ERROR_CODES} too_many"},
)
async def _begin_restore(call: Call) -> RestoredOrders:
    """Begin a restore with the hash key and the overrides."""
    saved = await _unpack_body(call, backup.CLUSTER_CODEC)
    mesh = call.mesh
    _refuse_unless_up_to_date(call)
    try:
        overrides = [
            override for override in decode(saved.orders) if isinstance(override, Override)
        ]
    except WireError as error:
        raise bad_request(f"the overrides are malformed: {error}") from None

    # If the hash key is not adopted, the overrides are still restored, but no pins can follow.
    why_no_pins = adopt_hash_key(call.parts.stores, saved, is_new=call.flag("new"))
    try:
        copied = await mesh.restore_overrides(overrides)
    except OverrideLimitError as error:
        raise AdminError(409, "too_many", str(error), has_changed=not why_no_pins) from None
    return {
        "orders": {"copied": copied, "kept": len(overrides) - copied},
        "pins_refused": why_no_pins,
        "fingerprint": backup.cluster_fingerprint(call.parts.stores.hash_key()),
    }


@_backup_route("/v1/restore/pins", confirm=AGREED_PER_KEY, is_repeated_step=True)
async def _restore_pins(call: Call) -> dict[str, int]:
    """Restore a page of pins, and count those `copied`, `kept` and `expired`."""
    pins = await _unpack_body(call, backup.PINS_CODEC)
    _refuse_unless_up_to_date(call)
    if any(len(name.encode()) > NAME_BYTES_MAX for pin in pins for name in (pin.pool, pin.backend)):
        raise bad_request("a pin has a name that is too long")
    return await restore_pins(call.parts.stores, pins)


@_backup_route(
    "/v1/restore/table",
    confirm=AGREED_PER_KEY,
    is_repeated_step=True,
    errors={404: "unknown_pool unknown_backend", 409: f"{COMMON_ERROR_CODES} no_rule"},
)
async def _load_table(call: Call) -> dict[str, int]:
    """Load a page of HAProxy's stick table, and count the pins `copied` and `kept`."""
    page = await _unpack_body(call, backup.FOREIGN_PINS_CODEC)
    _refuse_unless_up_to_date(call)
    pool = pool_named(call.serving, page.pool)
    for pin in page.pins:
        backend_named(pool, pin.backend)  # This raises for an unknown backend.
    return await import_foreign_pins(call.parts.stores, pool, page.pins)


@_backup_route(
    "/v1/restore/values",
    confirm=AGREED_PER_KEY,
    is_repeated_step=True,
    errors={409: f"{COMMON_ERROR_CODES} store_full"},
)
async def _write_values(call: Call) -> dict[Literal["outcomes"], Sequence[str]]:
    """Carry out conditional writes of Redis values."""
    writes = await _unpack_body(call, backup.WRITES_CODEC)
    keyspace = _require_keyspace(call)
    with after_change(), _as_admin_errors():  # A page that fails may have been written in part.
        return {"outcomes": await write_page(keyspace, writes)}


def _refuse_unless_up_to_date(call: Call) -> None:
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
def _keyspace(call: Call) -> Iterator[Keyspace]:
    """Yield the Redis port's data, and turn the cluster's refusals into errors of the API."""
    keyspace = _require_keyspace(call)
    with _as_admin_errors():
        yield keyspace


def _require_keyspace(call: Call) -> Keyspace:
    """Return the Redis port's data; raise `AdminError` if this node has none, or is out of date."""
    _refuse_unless_up_to_date(call)
    if (keyspace := call.parts.stores.ports.redis.keyspace) is None:
        raise _no_values_error()
    return keyspace


@contextmanager
def _as_admin_errors() -> Iterator[None]:
    """Turn the cluster's refusals to read or change values into errors of the API."""
    try:
        yield
    except StoreFullError:
        message = "the cluster has no room for more values; raise redis.max_total, and repeat this"
        raise AdminError(409, "store_full", message) from None
    except ValuesError as error:
        if error.code == "ERR":  # Redis' generic error code, for example from a non-voter.
            raise AdminError(409, "no_values", str(error)) from None
        raise AdminError(503, "not_ready", str(error)) from None


def _no_values_error() -> AdminError:
    message = "this node serves no values; give it a [redis] table, or ask a node that has one"
    return AdminError(409, "no_values", message)


async def _unpack_body[T](call: Call, codec: PayloadCodec[T]) -> T:
    try:
        return codec.unpack(await call.read_body(backup.PAGE_BYTES_MAX))
    except ValueError:
        raise bad_request("the body is not a page of a backup") from None


def _page_response(call: Call, content: bytes) -> MsgpackResponse:
    """Return a page, unless this node has lost the majority while it waited for the others."""
    _refuse_unless_up_to_date(call)
    return _msgpack_response(content)


def _msgpack_response(content: bytes) -> MsgpackResponse:
    return Response(content, 200, {"Cache-Control": "no-store"}, MSGPACK_MEDIA_TYPE)
