"""The routes about the cluster's secrets. Responses contain only their ids, never a secret.

After an operator has reported the secrets as stolen, a node is in lockdown until they have been
replaced. Most of these routes are refused meanwhile.
"""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Literal

from meshlb.admin.call import Call
from meshlb.admin.confirming import BY_ALL_NODES, ConfirmPolicy
from meshlb.admin.refusals import after_change, bad_request
from meshlb.admin.route import EVERYTHING, READ, Parameter, route
from meshlb.config.values.kinds import SECRET
from meshlb.errors import AdminError, ConfigError
from meshlb.model import CLUSTER_SECRET_BYTES, KEY_ID_BYTES, ClusterSecret, KeyId
from meshlb.node.config.reloading import PartlyAppliedError
from meshlb.views import (
    KeyStep,
    KeyView,
    TheftView,
)

KEY_ID_PATTERN: Final = re.compile(rf"[0-9a-f]{{{2 * KEY_ID_BYTES}}}")


@route("GET", "/v1/keys", role=READ, allowed_in_lockdown=True)
async def _keys(call: Call) -> dict[Literal["keys"], Sequence[KeyView]]:
    """List the cluster's secrets by their ids."""
    return {"keys": call.parts.keys.all()}


@route(
    "POST",
    "/v1/keys",
    role=EVERYTHING,
    confirm=BY_ALL_NODES,
    body=[Parameter("secret", str, "32 bytes in base64.", is_required=True)],
    errors={409: "alone too_many"},
)
async def _install(call: Call) -> KeyStep:
    """Give all members another secret."""
    return await call.parts.keys.install(_parse_secret((await call.json_body()).get("secret")))


@route(
    "PUT",
    "/v1/keys/{key}",
    role=EVERYTHING,
    confirm=BY_ALL_NODES,
    body=[
        Parameter("use", (True,), "Always true.", is_required=True),
        Parameter("force", bool, "Go on although a member lacks the secret."),
    ],
    errors={409: "alone not_installed"},
)
async def _use(call: Call) -> KeyStep:
    """Make all members encrypt with a secret."""
    key_id = _parse_key_id(call.path["key"])
    body = await call.json_body()
    if body.get("use") is not True or not isinstance(body.get("force", False), bool):
        raise bad_request('the body must be {"use": true}, optionally with "force": true')
    return await call.parts.keys.use(key_id, force=body.get("force", False))


@route(
    "DELETE",
    "/v1/keys/{key}",
    role=EVERYTHING,
    confirm=BY_ALL_NODES,
    query=[Parameter("force", bool, "Go on although members or cookies still need it.")],
    errors={409: "alone in_use"},
)
async def _remove(call: Call) -> KeyStep:
    """Remove a secret from all members."""
    return await call.parts.keys.remove(_parse_key_id(call.path["key"]), force=call.flag("force"))


@route(
    "PUT",
    "/v1/keys",
    role=EVERYTHING,
    confirm=BY_ALL_NODES,
    query=[Parameter("force", bool, "Go on although a member is away, or cannot write its file.")],
    body=[Parameter("secret", str, "32 bytes in base64.")],
    errors={409: "alone in_use not_in_file not_installed too_many"},
)
async def _rotate(call: Call) -> KeyStep:
    """Replace all secrets with `secret` or a new one; cookies stay valid until they expire."""
    encoded = (await call.json_body()).get("secret")
    secret = None if encoded is None else _parse_secret(encoded)
    return await call.parts.keys.rotate(secret, force=call.flag("force"))


@route(
    "POST",
    "/v1/theft/{key}",
    role=EVERYTHING,
    confirm=ConfirmPolicy(skip_because="it returns its progress"),
    query=[Parameter("force", bool, "Drop the stolen secrets although members lack the new one.")],
    errors={409: "busy other_node", 422: "faulty_configuration"},
    allowed_in_lockdown=True,
)
async def _recover_from_theft(call: Call) -> TheftView:
    """Reload the files that `meshlb keys rotate --stolen` has written for the new secret."""
    key_id = _parse_key_id(call.path["key"])
    force = call.flag("force")
    # The pusher applies one configuration on all nodes, for `meshlb push`.
    pusher = call.config.pusher
    try:
        await call.config.reloader.reload()
    except ConfigError as error:
        message = "the node cannot reload; correct this, and run the command again"
        is_partial = isinstance(error, PartlyAppliedError)
        raise AdminError(
            422, "faulty_configuration", message, faults=tuple(error.faults), has_changed=is_partial
        ) from None

    if pusher is not None:
        # A configuration push from before the lockdown could still read the new files.
        await pusher.wait_until_idle()
    last_push_number = None if pusher is None else pusher.participant.running_config.number
    with after_change():  # The node has reloaded, so even a failure goes into the audit log.
        return await call.parts.keys.recover_from_theft(key_id, force=force, push=last_push_number)


def _parse_key_id(text: str) -> KeyId:
    if KEY_ID_PATTERN.fullmatch(text) is None:
        raise bad_request(f"a key id must be {2 * KEY_ID_BYTES} hexadecimal digits")
    return KeyId(bytes.fromhex(text))


def _parse_secret(text: object) -> ClusterSecret:
    """Return the secret that a request carries; the error does not reveal `text`."""
    try:
        # Parse it like a secret in the configuration; the folder for relative paths is unused.
        return ClusterSecret(SECRET.read(text, Path()))
    except ValueError:
        message = f"`secret` must be {CLUSTER_SECRET_BYTES} bytes in base64"
        raise bad_request(message) from None
