"""The routes that list and mute findings, and test the webhook that is notified of them.

A finding is a problem that `meshlb status` reports. A lockdown is the time while stolen cluster
secrets are being replaced.
"""

from collections.abc import Sequence
from typing import Literal

from meshlb.admin.call import Call
from meshlb.admin.commands.muting import EndedMute, MuteView, NewMute
from meshlb.admin.confirming import BY_ALL_NODES, ConfirmPolicy
from meshlb.admin.route import READ, STEER, Parameter, route
from meshlb.monitoring.messages.webhook import DeliveredTest
from meshlb.views import (
    FindingView,
)


@route("GET", "/v1/findings", role=READ, allowed_in_lockdown=True)
async def _findings(call: Call) -> dict[Literal["findings"], Sequence[FindingView]]:
    """List the findings, also muted ones, up to 500 of a kind for each node."""
    return {"findings": call.monitor.findings()}


@route("GET", "/v1/mutes", role=READ, allowed_in_lockdown=True)
async def _mutes(call: Call) -> dict[Literal["mutes"], Sequence[MuteView]]:
    """List the mutes."""
    return {"mutes": call.parts.mutes.all()}


@route(
    "PUT",
    "/v1/mutes/{target}",
    role=STEER,
    confirm=BY_ALL_NODES,
    body=[Parameter("for_s", int, "How long the mute lasts.", is_required=True)],
    errors={404: "unknown_finding", 409: "too_many"},
    allowed_in_lockdown=True,
)
async def _mute(call: Call) -> NewMute:
    """Mute a kind of finding, or one finding by its id."""
    return await call.parts.mutes.mute(call.path["target"], (await call.json_body()).get("for_s"))


@route(
    "DELETE",
    "/v1/mutes/{target}",
    role=STEER,
    confirm=BY_ALL_NODES,
    errors={404: "not_muted"},
    allowed_in_lockdown=True,
)
async def _unmute(call: Call) -> EndedMute:
    """End a mute."""
    return await call.parts.mutes.unmute(call.path["target"])


@route(
    "POST",
    "/v1/webhook/test",
    role=STEER,
    confirm=ConfirmPolicy(skip_because="it changes no state", is_read_only=True),
    errors={409: "no_webhook webhook_failed"},
    allowed_in_lockdown=True,
)
async def _test_webhook(call: Call) -> DeliveredTest:
    """Post a test message to the webhook."""
    return await call.monitor.webhook.test()
