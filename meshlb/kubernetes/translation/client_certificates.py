"""Translates the annotations `auth-tls-*`, which apply to all paths of a host.

As in nginx, a client without a certificate completes the handshake, then gets an error or redirect.
"""

from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.tls import VERIFY_DEPTH_MAX
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.objects import (
    HostIngress,
    Options,
    RejectedError,
    Surroundings,
    fault_of,
)
from meshlb.kubernetes.translation.policy import redirect_to

SECRET: Final = "auth-tls-secret"

_MODE: Final = "auth-tls-verify-client"
_DEPTH: Final = "auth-tls-verify-depth"
_CERTIFICATE: Final = "ssl-client-cert"
_FIELDS: Final = {
    "ssl-client-verify": "{cert_verify}",
    "ssl-client-subject-dn": "{cert_subject}",
    "ssl-client-issuer-dn": "{cert_issuer}",
}
_WITHOUT: Final = {"certificate": {"verify": "NONE"}}


class ClientCertificates:
    """What one object demands of the clients of its host.

    Attributes:
        owner: the name of that object.
        check: the options for the host's handshakes; empty if clients are not asked.
        for_all: the routes that refuse clients, with or without TLS.
        for_tls: those that come before them, only for clients with TLS.
    """

    def __init__(
        self, ingress: HostIngress, asked: Annotations, surroundings: Surroundings
    ) -> None:
        """Read the annotations; raise `RejectedError` if they cannot be enforced."""
        self.owner = ingress.name
        mode = asked.text(_MODE)
        if mode == "optional_no_ca":
            advice = "meshlb passes on only certificates that it has verified; use `optional`"
            raise RejectedError(_MODE, advice, mode)
        try:
            files = surroundings.authority_files(ingress, asked.text(SECRET))
        except ValueError as error:
            raise RejectedError(SECRET, str(error)) from None
        check = {**files, "client_verify": "optional", **_depth(asked)}
        self.check: Options = {} if mode == "off" else check
        self.for_tls = [] if mode in ("off", "optional") else _refusals(asked)
        self.for_all: list[Options] = []
        if wanted := asked.text("auth-tls-match-cn"):
            named = {"subject": wanted}
            if fault_of(RouteSettings, "certificate_regex", named):
                advice = "expected a regular expression in the syntax of RE2"
                raise RejectedError("auth-tls-match-cn", advice, wanted)
            self.for_all.append({"unless": [{"certificate_regex": named}], "refuse": 403})
        self._fields = dict(_FIELDS)
        if asked.flag("auth-tls-pass-certificate-to-upstream"):
            self._fields[_CERTIFICATE] = "{cert_pem}"

    def telling(self, route: Options) -> Options:
        """Return `route` with the `ssl-client-*` request headers added, if it leads to pods."""
        if "pool" not in route and "split" not in route:
            return route
        headers = dict(route.get("headers", {}))
        headers["set_request"] = {**headers.get("set_request", {}), **self._fields}
        headers["remove_request"] = [*headers.get("remove_request", ()), _CERTIFICATE]
        return {**route, "headers": headers}


def _depth(asked: Annotations) -> Options:
    """Return the limit on intermediate CAs, if there is one; ingress-nginx reads 0 as 1."""
    if not asked.text(_DEPTH):
        return {}
    return {"client_verify_depth": min(asked.number(_DEPTH) or 1, VERIFY_DEPTH_MAX)}


def _refusals(asked: Annotations) -> list[Options]:
    """Return the routes for clients without a certificate; a redirect skips those at its target."""
    refusal: Options = {**_WITHOUT, "refuse": 400}
    if not (page := asked.text("auth-tls-error-page")):
        return [refusal]
    if not page.startswith(("http://", "https://")):  # nginx serves it without a redirect.
        asked.note("auth-tls-error-page", "expected a URL at another host; clients get 400")
        return [refusal]
    try:
        redirect = redirect_to("auth-tls-error-page", page)
    except RejectedError as error:
        asked.add(error.finding)
        return [refusal]
    return [{**_WITHOUT, **redirect, "redirect_status": 302}, refusal]
