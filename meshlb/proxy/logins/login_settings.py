"""Builds a route's login from its settings, and the header edits that go with it.

If a login service sets `X-User`, for example, a client's own `X-User` must not reach the backend.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path

from meshlb.config.schema import HeaderSettings, ListenerSettings, RouteSettings
from meshlb.config.schema.sites import NO_SITES, Sites
from meshlb.core.protocols.http.fields import hyphenated
from meshlb.core.protocols.http.forwarded import (
    is_client_address_header,
    with_client_address,
)
from meshlb.core.protocols.http.placeholders import (
    USER,
    RequestVariables,
    find_certificate_placeholder,
)
from meshlb.errors import ConfigError
from meshlb.model import PoolName
from meshlb.proxy.logins.login_service import ServiceLogin
from meshlb.proxy.logins.password_check import Users, users_in
from meshlb.proxy.logins.route_login import PasswordLogin, RouteLogin
from meshlb.proxy.rewriting.headers import HeaderEdits, edits_for_backends
from meshlb.upstream.pool import Pool


def users_of(
    listeners: tuple[ListenerSettings, ...], before: Mapping[Path, Users], sites: Sites = NO_SITES
) -> dict[Path, Users]:
    """Return the users in each `users_file` that a route names.

    Args:
        before: the result for the previous configuration. The users of an unchanged file are
            reused, with their cached password checks.
        sites: the routes that come from Kubernetes, in addition to those of `listeners`.

    Raises:
        ConfigError: a file cannot be used.
    """
    # A dictionary serves as an ordered set.
    files = {route.users_file: None for listener in listeners for route in listener.routes}
    # `non_simple` includes all sites that have a login.
    site_files = {file for site in sites.non_simple.values() for file in site.users_files}
    # The files of sites never change, so they are read only once.
    users = {file: before[file] for file in site_files if file in before}
    files |= dict.fromkeys(site_files - users.keys())
    for file in files:
        if file is not None:
            try:
                users[file] = users_in(file, before.get(file))
            except ValueError as error:
                raise ConfigError([f"users_file: {error}"]) from error
    return users


def login_of(
    settings: RouteSettings,
    listener_headers: HeaderSettings,
    pools: Mapping[PoolName, Pool],
    users: Mapping[Path, Users],
    guarded_fields: Mapping[PoolName, frozenset[bytes]],
) -> RouteLogin:
    """Return the login of a route that has `users_file` or `auth`.

    `guarded_fields` has the headers that clients must not freely send to each pool.
    """
    if settings.users_file is not None:
        file = settings.users_file
        return PasswordLogin(users.get(file) or Users({}), file=file, realm=settings.realm)
    assert settings.auth is not None
    # Subrequests to the service follow the listener's header rules, and the route's rules for the
    # fields that describe a client's certificate.
    set_request = settings.headers.set_request
    route_rules = HeaderSettings.model_construct(
        set_request=tuple(rule for rule in set_request if find_certificate_placeholder(rule[1])),
        remove_request=tuple(name.decode() for name in guarded_fields.get(settings.auth.pool, ())),
    )
    levels = listener_headers, route_rules
    edits = edits_for_backends(
        *(_without_login_fields(level, (), knows_user=False) for level in levels)
    )
    return ServiceLogin(settings.auth, pools[settings.auth.pool], edits)


class EditsForService(HeaderEdits):
    """Edits the requests on a route that leads to the pages of a login service.

    The service relies on the client's address, so the node sets it in each field in which services
    look for it.
    """

    __slots__ = ("_other_edits",)

    def __init__(self, other_edits: HeaderEdits | None) -> None:
        """Apply `other_edits` after setting the client's address."""
        super().__init__((), ())
        self._other_edits = other_edits

    def edit_request(self, lines: bytes, variables: RequestVariables) -> bytes:
        """Return the edited field `lines` of a request; see `HeaderEdits`."""
        lines = with_client_address(lines, variables.client)
        return (
            lines if self._other_edits is None else self._other_edits.edit_request(lines, variables)
        )

    def removes_field(self, name: bytes) -> bool:
        """Return whether `edit_request` may remove the field `name`; see `HeaderEdits`."""
        return is_client_address_header(name) or (
            self._other_edits is not None and self._other_edits.removes_field(name)
        )


def edits_with_login(
    settings: RouteSettings, listener_headers: HeaderSettings, *, is_service: bool
) -> HeaderEdits | None:
    """Return the header edits for requests to the backends of a route, or None if there are none.

    The fields that the login sets come from the login alone, never from a client or another rule.
    `is_service` says whether the backends are a login service themselves.
    """
    auth = settings.auth
    login_fields = [] if auth is None else [name for name, _ in auth.copied_headers]
    # Also remove each name with hyphens for its special characters: an application may not tell
    # `X_User` from `X-User`.
    removed_fields = [*login_fields, *(hyphenated(name.encode()).decode() for name in login_fields)]
    knows_user = settings.users_file is not None
    if knows_user and not settings.pass_password:
        removed_fields.append("Authorization")

    # The first level has the listener's rules, and the second has the route's.
    levels = [
        _without_login_fields(level, login_fields, knows_user=knows_user)
        for level in (listener_headers, settings.headers)
    ]
    if removed_fields:
        to_remove = (*levels[1].remove_request, *removed_fields)
        levels[1] = levels[1].model_copy(update={"remove_request": to_remove})
    edits = edits_for_backends(*levels)
    return EditsForService(edits) if is_service else edits


def _without_login_fields(
    level: HeaderSettings, names: Iterable[str], *, knows_user: bool
) -> HeaderSettings:
    """Return the header rules of `level` without those that write one of the fields `names`.

    Unless `knows_user` is set, the placeholder `{user}` is removed from their values too. Doing
    this once here saves the work for each request.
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
