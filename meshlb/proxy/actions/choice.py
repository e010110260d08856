"""Lists the actions that a route's settings can select, and creates the one of a route."""

from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.proxy.actions.action import Action
from meshlb.proxy.actions.files import Files
from meshlb.proxy.actions.fixed_answer import NOT_FOUND, FixedAnswer
from meshlb.proxy.actions.pool import ToPool
from meshlb.proxy.actions.redirect import Redirect
from meshlb.proxy.actions.split import ToSplit
from meshlb.proxy.actions.status_page import StatusPage
from meshlb.proxy.route_parts.route_source import RouteSource

_ACTION_FACTORIES: Final = (
    Files.of,  # First, because a route with files may have a pool or a split as well.
    ToPool.of,
    ToSplit.of,
    StatusPage.of,  # Before `Redirect`, because a dashboard has a redirect of its own.
    Redirect.of,
    FixedAnswer.of,
)
"""Each returns its action if the route's settings select it, and otherwise None."""


def action_of(settings: RouteSettings, source: RouteSource) -> Action:
    """Return the action of a route; one that answers with 404 if its settings select none."""
    for make in _ACTION_FACTORIES:
        if (action := make(settings, source)) is not None:
            return action
    return NOT_FOUND
