"""The routes through which one node checks and upgrades the other members.

In an upgrade, a node starts the installed program, and that new process takes the node over.
"""

from typing import Literal

from meshlb.admin.call import Call
from meshlb.admin.confirming import ConfirmPolicy
from meshlb.admin.refusals import bad_request
from meshlb.admin.route import EVERYTHING, Parameter, route
from meshlb.cluster.asking import NO_ANSWER_REASON
from meshlb.config.releases import UNKNOWN_TO
from meshlb.errors import AdminError
from meshlb.model import MemberState
from meshlb.text.digits import whole_number
from meshlb.views import MemberUpgradeView
from meshlb.wire.upgrades import UpgradeQuery, UpgradeReport

MemberUpgrades = dict[Literal["upgrades"], list[MemberUpgradeView]]


@route(
    "GET",
    "/v1/upgrades",
    role=EVERYTHING,
    query=[
        Parameter("check", bool, "Have each member check its files and its installed program."),
        Parameter("release", tuple(UNKNOWN_TO), "Check the files for this release instead."),
    ],
)
async def _upgrades(call: Call) -> MemberUpgrades:
    """Ask all members, including witnesses, whether they are ready for an upgrade."""
    release = call.query.get("release", "")
    # `UNKNOWN_TO` maps versions, such as "0.10.0", to the options that they do not have.
    if release and release not in UNKNOWN_TO:
        raise bad_request(
            f"files can be checked for {', '.join(UNKNOWN_TO)}; for another release, run its own"
            " `meshlb check`"
        )
    should_check = call.flag("check") or bool(release)
    return await _query_members(call, UpgradeQuery(should_check, release))


@route(
    "POST",
    "/v1/upgrades/{member}",
    role=EVERYTHING,
    confirm=ConfirmPolicy(skip_because="it only begins; `/v1/upgrades` shows the result"),
    query=[Parameter("pid", int, "The process to replace; no other one is.", is_required=True)],
    errors={409: "not_upgraded"},
)
async def _upgrade_member(call: Call) -> MemberUpgrades:
    """Make a member begin its upgrade."""
    name = call.path["member"]
    pid = whole_number(call.query.get("pid", ""), at_least=1, at_most=2**31)
    if pid is None:
        raise bad_request("`pid` must be the member's process, as `/v1/upgrades` shows it")
    if name not in (member.name for member in call.mesh.members()):
        message = f"{name} is not a member; see `meshlb members`"
        raise AdminError(409, "not_upgraded", message)
    return await _query_members(call, UpgradeQuery(member=name, pid=pid))


async def _query_members(call: Call, upgrade_query: UpgradeQuery) -> MemberUpgrades:
    """Send `upgrade_query` to all members; list each with its report, or why it has sent none."""
    parts = call.parts
    mesh = call.mesh
    reports = await parts.member_upgrades.ask(upgrade_query)

    # A voter keeps this entry if it has left, or if this node has not seen it.
    voters = mesh.membership.voters
    views = {name: MemberUpgradeView(name=name, not_ready="it is away") for name in voters}
    for member in mesh.members():
        if member.state is MemberState.LEFT:
            continue

        # The reason is used only if the member has sent no report.
        is_alive = member.state is MemberState.ALIVE
        reason = NO_ANSWER_REASON if is_alive else f"it is {member.state.name.lower()}"
        views[member.name] = MemberUpgradeView(
            name=member.name,
            is_self=member.name == mesh.name,
            version=parts.member_releases.of(member.name),
            **reports.get(member.name, UpgradeReport(not_ready=reason))._asdict(),
        )
    return {"upgrades": [views[name] for name in sorted(views)]}
