"""Builds a route's login from its settings, and the header edits that go with it.

If a login service sets `X-User`, for example, a client's own `X-User` must not reach the backend.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path

from meshlb.config.schema import HeaderSettings, ListenerSettings, RouteSettings
from meshlb.config.schema.sites import NO_SITES, Sites
from meshlb.core.protocols.http.fields import hyphenated
from meshlb.core.protocols.http.forwarded import (
    names_client_address,
    with_client_address,
)
from meshlb.core.protocols.http.placeholders import USER, RequestVariables
from meshlb.errors import ConfigError
from meshlb.model import PoolName
from meshlb.proxy.logins.login_service import ServiceLogin
from meshlb.proxy.logins.password_check import Users, users_in
from meshlb.proxy.logins.route_login import PasswordLogin, RouteLogin
from meshlb.proxy.rewriting.certificate_fields import IdentityFields, for_login_service
from meshlb.proxy.rewriting.headers import HeaderEdits, edits_for_backends
from meshlb.upstream.pool import Pool


def users_of(
    listeners: tuple[ListenerSettings, ...], before: Mapping[Path, Users], sites: Sites = NO_SITES
) -> dict[Path, Users]:
    """Return the users in each file that a route names; see `users_in`.

    Raises:
        ConfigError: a file cannot be used.
    """
    files = {route.users_file: None for listener in listeners for route in listener.routes}
    of_sites = {file for site in sites.special.values() for file in site.users_files}
    users = {file: before[file] for file in of_sites if file in before}  # These never change.
    files |= dict.fromkeys(of_sites - users.keys())
    for file in files:
        if file is not None:
            try:
                users[file] = users_in(file, before.get(file))
            except ValueError as error:
                raise ConfigError([f"users_file: {error}"]) from error
    return users


def login_of(
    settings: RouteSettings,
    common: HeaderSettings,
    pools: Mapping[PoolName, Pool],
    users: Mapping[Path, Users],
    identity_fields: IdentityFields,
) -> RouteLogin:
    """Return the login of a route that has `users_file` or `auth`."""
    if settings.users_file is not None:
        file = settings.users_file
        return PasswordLogin(users.get(file) or Users({}), file=file, realm=settings.realm)
    assert settings.auth is not None
    levels = common, for_login_service(settings, identity_fields)
    edits = edits_for_backends(*(_without(each, (), knows_user=False) for each in levels))
    return ServiceLogin(settings.auth, pools[settings.auth.pool], edits)


class EditsForService(HeaderEdits):
    """Changes to requests for the pages of a login service, which relies on client addresses."""

    __slots__ = ("_others",)

    def __init__(self, others: HeaderEdits | None) -> None:
        """Apply `others` after setting the client's address."""
        super().__init__((), ())
        self._others = others

    def edit(self, lines: bytes, variables: RequestVariables) -> bytes:
        """Return the edited field `lines` of a request; see `HeaderEdits`."""
        lines = with_client_address(lines, variables.client)
        return lines if self._others is None else self._others.edit(lines, variables)

    def concerns(self, name: bytes) -> bool:
        """Return whether `edit` may remove the field `name`; see `HeaderEdits`."""
        return names_client_address(name) or (
            self._others is not None and self._others.concerns(name)
        )


def edits_with_login(
    settings: RouteSettings, common: HeaderSettings, *, is_service: bool
) -> HeaderEdits | None:
    """Return the changes to requests for the backends of a route.

    The fields that the login sets come from the login alone, never from a client or another rule.
    `is_service`: the backends are a login service themselves.
    """
    auth = settings.auth
    names = [] if auth is None else [name for name, _ in auth.granted]
    hidden = [*names, *(hyphenated(name.encode()).decode() for name in names)]
    knows_user = settings.users_file is not None
    if knows_user and not settings.pass_password:
        hidden.append("Authorization")
    levels = [_without(each, names, knows_user=knows_user) for each in (common, settings.headers)]
    if hidden:
        to_remove = (*levels[1].remove_request, *hidden)
        levels[1] = levels[1].model_copy(update={"remove_request": to_remove})
    edits = edits_for_backends(*levels)
    return EditsForService(edits) if is_service else edits


def _without(level: HeaderSettings, names: Iterable[str], *, knows_user: bool) -> HeaderSettings:
    """Return `level` without the fields `names`, and without `{user}` unless the user is known.

    These fields then cost nothing per request.
    """
    left_out = {hyphenated(name.encode()) for name in names}
    changed = {
        action: tuple(
            [
                (name, value if knows_user else value.replace(USER, ""))
                for name, value in getattr(level, action)
                if hyphenated(name.encode()) not in left_out
            ]
        )
        for action in ("set_request", "add_request", "default_request")
    }
    return level.model_copy(update=changed)
