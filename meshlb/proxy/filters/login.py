"""Requires a login before a request goes on: the options `users_file` and `auth`.

`proxy.logins` checks the password or calls the login service; this filter applies the result.
"""

from dataclasses import replace
from functools import partial
from typing import Final, Self

from meshlb.config.schema import RouteSettings
from meshlb.core.protocols.http.fields import without_fields
from meshlb.core.protocols.http.judged_host import LoginHost, judged_host
from meshlb.core.protocols.http.request import RequestHead
from meshlb.errors import DownstreamError, UpstreamError
from meshlb.outcomes import Reason
from meshlb.proxy.filters.filter import AdmissionResult, Filter, FilteredRequest, WaitingClient
from meshlb.proxy.filters.prefix import target_without_prefix
from meshlb.proxy.filters.tracing import with_trace
from meshlb.proxy.logins.login_settings import login_of
from meshlb.proxy.logins.route_login import LoginDecision, LoginRequest, PasswordLogin, RouteLogin
from meshlb.proxy.plans.facts import Fact, Piece
from meshlb.proxy.plans.steps import Do, Step
from meshlb.proxy.route_parts.host_path import ASTERISK_TARGET
from meshlb.proxy.route_parts.local_response import LocalResponse
from meshlb.proxy.route_parts.plan_draft import (
    ALWAYS_VALID,
    NOT_CACHED,
    CallbackResult,
    PlanDraft,
    PlanRequest,
    plan_callback,
)
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass

_UNCLEAR_HOST: Final = (
    "the host for the login service is unclear: `X-Forwarded-Host` is malformed, or differs from"
    " `Host` while the listener has no `login_host`"
)


@dataclass(frozen=True, slots=True, eq=False)
class Login(Filter):
    """Admits or refuses requests according to `login`, a password check or a login service."""

    login: RouteLogin
    login_host: LoginHost = "host"

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        if settings.users_file is None and settings.auth is None:
            return None
        listener = source.listener
        login = login_of(
            settings, listener.headers, source.pools, source.users, source.guarded_fields
        )
        # A password is valid at every host.
        return cls(login, listener.login_host) if settings.auth else cls(login)

    def admit(self, state: FilteredRequest, request: RequestHead) -> AdmissionResult:
        # If the login has no cached decision, the request waits for one in a task.
        decision = self.login.cached_decision(request)
        return (
            partial(self._await_decision, state, request)
            if decision is None
            else _apply_decision(decision, state)
        )

    async def _await_decision(
        self, state: FilteredRequest, request: RequestHead, waiting: WaitingClient
    ) -> LocalResponse | bool:
        """Wait for the login's decision on `request`.

        Return the refusal to send, True if the request is admitted, or False if the client already
        has a response or has disconnected.
        """
        client = state.client_of(request)
        host = judged_host(client, request.host, self.login_host)
        if host is None:
            refusal = LoginDecision(status=403, error=DownstreamError(403, _UNCLEAR_HOST))
            return _apply_decision(refusal, state) or False
        decision = await self.login.decide(
            LoginRequest(
                request=request,
                client=client.address,
                host=host,
                forwarding_lines=client.lines,
                secure=client.secure,
                variables=state.variables(),
                fd=waiting.fd,
                address_pair=waiting.address_pair,
                table_now=lambda: state.table_now,
                scheduler=waiting.reactor.scheduler,
                client_exchange=waiting.receiver,
                hand_over=waiting.hand_over,
                add_traceparent=partial(with_trace, state, request),
            )
        )
        waiting.reactor.update_time()  # Time has passed during the wait.
        # None means that the login service's own response is being forwarded to the client.
        if decision is None or waiting.receiver.closed:
            return False
        return _apply_decision(decision, state) or True

    def readmit(
        self, state: FilteredRequest, request: RequestHead, previous: Filter | None
    ) -> AdmissionResult:
        """Decide again on a request that a reload has moved here, unless its login still holds.

        `previous` is the `Login` of its former route, if that had one.
        """
        is_still_admitted = self.login.adopt(
            previous.login if isinstance(previous, Login) else None
        )
        return None if is_still_admitted else self.admit(state, request)

    def revoke(self, state: FilteredRequest) -> None:
        """Forget the login's user and header fields, by applying an empty decision."""
        _apply_decision(LoginDecision(), state)

    @property
    def may_admit_again(self) -> bool:
        """Whether a new process may repeat the login after a hot upgrade.

        It may check a password again, but a login service must not be asked twice.
        """
        return isinstance(self.login, PasswordLogin)

    def edit_target(self, target: bytes) -> bytes | None:
        """Give the backend the normalised path, which is the one that the login has checked."""
        # `ASTERISK_TARGET` is the target of `OPTIONS *`, which has no path.
        is_path_checked = self.login.checks_paths and target != ASTERISK_TARGET
        return target_without_prefix(b"", target) if is_path_checked else None

    def edit_client_fields(
        self, state: FilteredRequest, request: RequestHead, lines: bytes
    ) -> bytes:
        # Drop the fields that only the login, and never a client, may send to the backend.
        names = state.known_variables.service_fields
        return without_fields(lines, names, include_lookalikes=True) if names else lines

    def edit_request(self, state: FilteredRequest, request: RequestHead, lines: bytes) -> bytes:
        return lines + state.known_variables.request_lines

    def plan(self, draft: PlanDraft) -> None:
        """Have the C code cache the user's name by the value of `Authorization`."""
        ask_for_user = plan_callback([Piece(Fact.FIELD, b"authorization")], self._decide_user)
        draft.admission_steps.append(Step(Do.LOG_IN, ask_for_user))

    def _decide_user(self, plan_request: PlanRequest) -> CallbackResult:
        """Tell the C code who has logged in; return (cache expiry, user name).

        The name is None if the password is wrong or the login has yet to decide. That result is not
        cached, and Python serves the request.
        """
        decision = self.login.cached_decision(plan_request.request)
        if decision is None or decision.status:
            return NOT_CACHED, None
        return ALWAYS_VALID, decision.user.encode()

    def explain(self) -> str:
        checks_password = isinstance(self.login, PasswordLogin)
        return "requires a user name and password" if checks_password else "asks a login service"


def _apply_decision(decision: LoginDecision, state: FilteredRequest) -> LocalResponse | None:
    """Store the fields that `decision` adds, log its error, and return its refusal, if any."""
    state.known_variables = replace(
        state.variables(),
        user=decision.user.encode(),
        request_lines=decision.request_lines,
        service_fields=decision.service_fields,
        response_lines=decision.response_lines,
        adds_to_errors=decision.adds_to_errors,
    )
    if isinstance(decision.error, UpstreamError):
        state.note_failure(Reason.LOGIN_UNAVAILABLE)
    if decision.error is not None:
        state.note_error(decision.error)
        state.failure_log.log_failed_request(decision.error, state.peer, "", now=state.now)
    # The status 0 admits the request.
    if not decision.status:
        return None
    return LocalResponse(decision.status, location=decision.location, keep_alive=False)
