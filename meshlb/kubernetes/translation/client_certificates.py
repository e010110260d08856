"""Translates the annotations `auth-tls-*` (mutual TLS), which apply to all paths of a host.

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
"""The request headers that tell pods about the client's certificate, with their placeholders."""
_WITHOUT: Final = {"certificate": {"verify": "NONE"}}
"""The condition of a route that matches clients which have presented no certificate."""


class ClientCertificates:
    """The requirements for client certificates that one Ingress sets for its whole host.

    Attributes:
        owner: the name of that Ingress.
        check: the TLS options for the host's handshakes; empty if no certificate is requested.
        for_all: the routes that refuse clients whose certificate does not match
            `auth-tls-match-cn`. They apply to both HTTP and HTTPS.
        for_tls: the routes that refuse or redirect clients without a certificate. They apply only
            to HTTPS, and come before `for_all`.
    """

    def __init__(self, ingress: HostIngress, asked: Annotations, context: Surroundings) -> None:
        """Read the annotations; raise `RejectedError` if they cannot be enforced."""
        self.owner = ingress.name
        mode = asked.text(_MODE)
        if mode == "optional_no_ca":
            advice = "meshlb passes on only certificates that it has verified; use `optional`"
            raise RejectedError(_MODE, advice, mode)
        try:
            ca_options = context.authority_files(ingress, asked.text(SECRET))
        except ValueError as error:
            raise RejectedError(SECRET, str(error)) from None

        # The handshake accepts clients without a certificate, so that routes can answer them.
        tls_options = {**ca_options, "client_verify": "optional", **_depth(asked)}
        self.check: Options = {} if mode == "off" else tls_options
        self.for_tls = [] if mode in ("off", "optional") else _refusals(asked)

        self.for_all: list[Options] = []
        if subject_regex := asked.text("auth-tls-match-cn"):
            condition = {"subject": subject_regex}
            if fault_of(RouteSettings, "certificate_regex", condition):
                advice = "expected a regular expression in the syntax of RE2"
                raise RejectedError("auth-tls-match-cn", advice, subject_regex)
            self.for_all.append({"unless": [{"certificate_regex": condition}], "refuse": 403})

        self._fields = dict(_FIELDS)
        if asked.flag("auth-tls-pass-certificate-to-upstream"):
            self._fields[_CERTIFICATE] = "{cert_pem}"

    def telling(self, route: Options) -> Options:
        """Return `route` with the `ssl-client-*` request headers added, if it leads to pods."""
        if "pool" not in route and "split" not in route:
            return route
        headers = dict(route.get("headers", {}))
        headers["set_request"] = {**headers.get("set_request", {}), **self._fields}
        # Drop any certificate header that the client has sent itself.
        headers["remove_request"] = [*headers.get("remove_request", ()), _CERTIFICATE]
        return {**route, "headers": headers}


def _depth(asked: Annotations) -> Options:
    """Return the limit on intermediate CAs, if there is one; ingress-nginx reads 0 as 1."""
    if not asked.text(_DEPTH):
        return {}
    return {"client_verify_depth": min(asked.number(_DEPTH) or 1, VERIFY_DEPTH_MAX)}


def _refusals(asked: Annotations) -> list[Options]:
    """Return the routes that refuse or redirect clients without a certificate.

    A refusal follows the redirect, because a redirect skips requests that are already at its
    target.
    """
    refusal: Options = {**_WITHOUT, "refuse": 400}
    if not (error_page := asked.text("auth-tls-error-page")):
        return [refusal]
    if not error_page.startswith(("http://", "https://")):  # nginx serves it without a redirect.
        asked.note("auth-tls-error-page", "expected a URL at another host; clients get 400")
        return [refusal]
    try:
        redirect = redirect_to("auth-tls-error-page", error_page)
    except RejectedError as error:
        asked.add(error.finding)
        return [refusal]
    return [{**_WITHOUT, **redirect, "redirect_status": 302}, refusal]
