"""The routes that apply another configuration, or rotate the credentials that it names.

A reload makes this node read its own file again. A push sends a file to all nodes, which apply it
together. A lockdown is the time while stolen cluster secrets are being replaced.
"""

import json
import re
from base64 import b64decode
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, Literal

from meshlb.admin.call import Call
from meshlb.admin.confirming import ConfirmPolicy
from meshlb.admin.refusals import bad_request
from meshlb.admin.route import EVERYTHING, READ, Parameter, route
from meshlb.core.configuration.common_file import FILE_BYTES_MAX
from meshlb.errors import AdminError, ConfigError
from meshlb.node.config.reloading import PartlyAppliedError
from meshlb.views import (
    EarlierPushView,
    PushPreviewView,
    PushView,
    RotationView,
    iso_time,
)

if TYPE_CHECKING:
    from meshlb.node.config.pushing import ConfigPusher

AUTHOR_CHARACTERS_MAX: Final = 100
"""The longest name that the author of a push may give."""

PUSHED_BYTES_MAX: Final = 3 * FILE_BYTES_MAX
"""The largest body that pushes a configuration and its files, encoded in base64."""

FORCE_PARAMETER: Final = Parameter("force", bool, "Like `meshlb push --force`.")
TAKE_ADDRESSES_PARAMETER: Final = Parameter(
    "take_addresses", bool, "Like `meshlb push --take-addresses`."
)
BACK_TO_PARAMETER: Final = Parameter(
    "back_to", int, "Like `meshlb push --back-to`; the body must be empty."
)
AUTHOR_PARAMETER: Final = Parameter("by", str, "Who asks, for the events.")
FILE_PARAMETERS: Final = (
    Parameter("configuration", str, "The file, in base64.", is_required=True),
    Parameter("files", dict[str, str], "Further files by name, in base64.", is_required=True),
)


@route(
    "POST",
    "/v1/reload",
    role=EVERYTHING,
    confirm=ConfirmPolicy(is_local=True, affects_all_pools=True),
    errors={422: "faulty_configuration needs_upgrade needs_restart not_reloaded"},
    allowed_in_lockdown=True,
)
async def _reload(call: Call) -> dict[Literal["changes"], Sequence[str]]:
    """Make this node apply its configuration file again."""
    try:
        changes = await call.config.reloader.reload()
    except ConfigError as error:
        is_partial = isinstance(error, PartlyAppliedError)
        message = "only partly reloaded" if is_partial else "not reloaded, and nothing was changed"
        raise AdminError(
            422, error.code, message, faults=tuple(error.faults), has_changed=is_partial
        ) from None
    call.has_changed = bool(changes)
    return {"changes": (*map(str, changes), *call.config.reloader.warnings)}


@route(
    "PUT",
    "/v1/configuration",
    role=EVERYTHING,
    confirm=ConfirmPolicy(affects_all_pools=True),
    query=[
        FORCE_PARAMETER,
        Parameter("for_upgrade", bool, "Also accept changes that need an upgrade."),
        TAKE_ADDRESSES_PARAMETER,
        BACK_TO_PARAMETER,
        AUTHOR_PARAMETER,
    ],
    body=FILE_PARAMETERS,
    errors={
        404: "unknown_push",
        409: "busy outdated no_majority no_cluster",
        422: "faulty_configuration not_checked",
        504: "undecided",
    },
)
async def _push(call: Call) -> PushView:
    """Make all live members switch to another configuration file, or none.

    With any other media type than `application/json`, the body is the file itself.
    """
    author = _author(call)
    is_forced = call.flag("force")
    is_for_upgrade = call.flag("for_upgrade")
    content, attached_files, goes_back_to = await _files_to_push(call)
    view = await _pusher(call).push(
        content,
        attachments=attached_files,
        by=author,
        is_forced=is_forced,
        is_for_upgrade=is_for_upgrade,
        takes_addresses=call.flag(TAKE_ADDRESSES_PARAMETER.name),
        goes_back_to=goes_back_to,
    )
    call.has_changed = view.has_changed
    return view


@route(
    "POST",
    "/v1/configuration/preview",
    role=EVERYTHING,
    confirm=ConfirmPolicy(skip_because="it changes nothing", is_read_only=True),
    query=[FORCE_PARAMETER, TAKE_ADDRESSES_PARAMETER, BACK_TO_PARAMETER, AUTHOR_PARAMETER],
    body=FILE_PARAMETERS,
    errors={
        404: "unknown_push",
        409: "busy outdated no_majority no_cluster",
        422: "faulty_configuration not_checked",
    },
)
async def _preview(call: Call) -> PushPreviewView:
    """Have all live members check a file as for a push, and say what it would change."""
    author = _author(call)
    is_forced = call.flag("force")
    content, attached_files, goes_back_to = await _files_to_push(call)
    return await _pusher(call).preview(
        content,
        attachments=attached_files,
        by=author,
        is_forced=is_forced,
        takes_addresses=call.flag(TAKE_ADDRESSES_PARAMETER.name),
        goes_back_to=goes_back_to,
    )


@route("GET", "/v1/configuration/history", role=READ, errors={409: "no_majority no_cluster"})
async def _history(call: Call) -> dict[Literal["pushes"], Sequence[EarlierPushView]]:
    """Return the last ten pushes, oldest first, with what each has changed."""
    pusher = _pusher(call)
    entries = await pusher.history()
    last_push = pusher.participant.agreed.file
    notes = {} if last_push is None else {last_push.ident: last_push.superseded}
    pushes = tuple(
        EarlierPushView(
            number=entry.number,
            by=entry.by,
            at=iso_time(entry.at_ms / 1_000),
            goes_back_to=entry.goes_back_to or None,
            changes=entry.changes if entry.is_compared else None,
            superseded=dict(notes.get(entry.ident, ())),
        )
        for entry in reversed(entries)
    )
    return {"pushes": pushes}


async def _files_to_push(call: Call) -> tuple[bytes, dict[str, bytes], int]:
    """Return (the main file, the files with it, the push that they are from or 0)."""
    body = await call.read_body(PUSHED_BYTES_MAX)
    number = call.query.get(BACK_TO_PARAMETER.name)
    if number is None:
        return *_parse_pushed_files(call, body), 0
    if body or not re.fullmatch(r"[0-9]{1,18}", number):
        raise bad_request("`back_to` must be the number of a push, and the body must be empty")
    return *await _pusher(call).earlier_files(int(number)), int(number)


def _author(call: Call) -> str:
    """Return the name that the caller gives for itself in the parameter `by`."""
    author = call.query.get("by") or "somebody"
    if len(author) > AUTHOR_CHARACTERS_MAX or not author.isprintable():
        raise bad_request(f"`by` must have at most {AUTHOR_CHARACTERS_MAX} printable characters")
    return author


def _pusher(call: Call) -> ConfigPusher:
    """Return the coordinator of pushes, or raise `AdminError` if this node has none."""
    if call.config.pusher is None:
        message = "this node is not in a cluster: edit its file and run `meshlb reload`"
        raise AdminError(409, "no_cluster", message)
    return call.config.pusher


@route(
    "POST",
    "/v1/rotations",
    role=EVERYTHING,
    confirm=ConfirmPolicy(skip_because="each node reports whether it has applied the step"),
    body=[
        Parameter(
            "credential", str, "`token`, `token NAME`, `redis-password` or `ca`.", is_required=True
        ),
        Parameter("finish", bool, "Revoke the old credential, instead of making a new one."),
    ],
    errors={
        404: "unknown_credential",
        409: "no_cluster no_majority not_begun rotation_refused",
    },
)
async def _rotate_credential(call: Call) -> RotationView:
    """Begin or finish the rotation of an admin token, the Redis password or the CA."""
    body = await call.json_body()
    credential = body.pop("credential", None)
    finish = body.pop("finish", False)
    # Any field that is left in `body` is unknown.
    if body or not (
        isinstance(credential, str) and credential.isprintable() and isinstance(finish, bool)
    ):
        raise bad_request(
            'the body must have "credential": "token", "token NAME", "redis-password" or "ca", and'
            ' may have "finish": true'
        )
    if call.config.rotator is None:
        message = "this node is a witness or in no cluster: replace its file, and send it a SIGHUP"
        raise AdminError(409, "no_cluster", message)
    return await call.config.rotator.rotate(credential, finish=finish)


def _parse_pushed_files(call: Call, body: bytes) -> tuple[bytes, dict[str, bytes]]:
    """Return the configuration file that a request carries, and the files that come with it.

    A JSON body has all of them in base64. Any other body is the configuration file itself.
    """
    media_type = call.request.headers.get("content-type", "").partition(";")[0]
    if media_type.strip().lower() != "application/json":
        return body, {}
    try:
        document = json.loads(body)
        files = {
            str(name): b64decode(encoded, validate=True)
            for name, encoded in document["files"].items()
        }
        return b64decode(document["configuration"], validate=True), files
    except ValueError, KeyError, TypeError, AttributeError, RecursionError:
        message = '{"configuration": BASE64, "files": {NAME: BASE64}}'
        raise bad_request(f"the body must be a configuration file, or {message}") from None
