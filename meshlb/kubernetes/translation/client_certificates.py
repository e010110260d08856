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
    TranslationContext,
    schema_error,
)
from meshlb.kubernetes.translation.policy import redirect_to

CA_SECRET_ANNOTATION: Final = "auth-tls-secret"

_MODE_ANNOTATION: Final = "auth-tls-verify-client"
_DEPTH_ANNOTATION: Final = "auth-tls-verify-depth"
_CERTIFICATE_HEADER: Final = "ssl-client-cert"
_CLIENT_HEADERS: Final = {
    "ssl-client-verify": "{cert_verify}",
    "ssl-client-subject-dn": "{cert_subject}",
    "ssl-client-issuer-dn": "{cert_issuer}",
}
"""The request headers that tell pods about the client's certificate, with their placeholders."""
_NO_CERTIFICATE: Final = {"certificate": {"verify": "NONE"}}
"""The condition of a route that matches clients which have presented no certificate."""


class ClientCertificates:
    """The requirements for client certificates that one Ingress sets for its whole host.

    Attributes:
        owner: the name of that Ingress.
        tls_options: the TLS options for the host's handshakes; empty if no certificate is
            requested.
        subject_routes: the routes that refuse clients whose certificate does not match
            `auth-tls-match-cn`. They apply to both HTTP and HTTPS.
        no_certificate_routes: the routes that refuse or redirect clients without a certificate.
            They apply only to HTTPS, and come before `subject_routes`.
    """

    def __init__(
        self, ingress: HostIngress, annotations: Annotations, context: TranslationContext
    ) -> None:
        """Read the annotations; raise `RejectedError` if they cannot be enforced.

        `context` provides the files with the CAs in the Secret that `auth-tls-secret` names.
        """
        self.owner = ingress.name
        mode = annotations.text(_MODE_ANNOTATION)
        if mode == "optional_no_ca":
            advice = "meshlb passes on only certificates that it has verified; use `optional`"
            raise RejectedError(_MODE_ANNOTATION, advice, mode)
        try:
            ca_options = context.client_ca_options(ingress, annotations.text(CA_SECRET_ANNOTATION))
        except ValueError as error:
            raise RejectedError(CA_SECRET_ANNOTATION, str(error)) from None

        # The handshake accepts clients without a certificate, so that routes can answer them.
        tls_options = {**ca_options, "client_verify": "optional", **_depth_option(annotations)}
        self.tls_options: Options = {} if mode == "off" else tls_options
        self.no_certificate_routes = (
            [] if mode in ("off", "optional") else _no_certificate_routes(annotations)
        )

        self.subject_routes: list[Options] = []
        if subject_regex := annotations.text("auth-tls-match-cn"):
            condition = {"subject": subject_regex}
            if schema_error(RouteSettings, "certificate_regex", condition):
                advice = "expected a regular expression in the syntax of RE2"
                raise RejectedError("auth-tls-match-cn", advice, subject_regex)
            self.subject_routes.append(
                {"unless": [{"certificate_regex": condition}], "refuse": 403}
            )

        self._headers = dict(_CLIENT_HEADERS)
        if annotations.flag("auth-tls-pass-certificate-to-upstream"):
            self._headers[_CERTIFICATE_HEADER] = "{cert_pem}"

    def with_client_headers(self, route: Options) -> Options:
        """Return `route` with the `ssl-client-*` request headers added, if it leads to pods."""
        if "pool" not in route and "split" not in route:
            return route
        headers = dict(route.get("headers", {}))
        headers["set_request"] = {**headers.get("set_request", {}), **self._headers}
        # Drop any certificate header that the client has sent itself.
        headers["remove_request"] = [*headers.get("remove_request", ()), _CERTIFICATE_HEADER]
        return {**route, "headers": headers}


def _depth_option(annotations: Annotations) -> Options:
    """Return the limit on intermediate CAs, if there is one; ingress-nginx reads 0 as 1."""
    if not annotations.text(_DEPTH_ANNOTATION):
        return {}
    return {
        "client_verify_depth": min(annotations.number(_DEPTH_ANNOTATION) or 1, VERIFY_DEPTH_MAX)
    }


def _no_certificate_routes(annotations: Annotations) -> list[Options]:
    """Return the routes that refuse or redirect clients without a certificate.

    A refusal follows the redirect, because a redirect skips requests that are already at its
    target.
    """
    refusal: Options = {**_NO_CERTIFICATE, "refuse": 400}
    if not (error_page := annotations.text("auth-tls-error-page")):
        return [refusal]
    if not error_page.startswith(("http://", "https://")):  # nginx serves it without a redirect.
        annotations.warn("auth-tls-error-page", "expected a URL at another host; clients get 400")
        return [refusal]
    try:
        redirect = redirect_to("auth-tls-error-page", error_page)
    except RejectedError as error:
        annotations.add_finding(error.finding)
        return [refusal]
    return [{**_NO_CERTIFICATE, **redirect, "redirect_status": 302}, refusal]
