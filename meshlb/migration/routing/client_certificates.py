"""Converts what nginx and HAProxy read from a client's TLS certificate.

Applications compare these values, so a field is converted only if meshlb formats it exactly as the
old proxy did.
"""

import re
from typing import Final

from meshlb.core.expressions import expression_of
from meshlb.core.protocols.tls.client_identity import MATCHED
from meshlb.migration.routing.criteria import Condition, Criterion, any_of, negated, one_of

FIELD_BY_NGINX_VARIABLE: Final = {
    "ssl_client_verify": "verify",
    "ssl_client_s_dn": "subject",
    "ssl_client_i_dn": "issuer",
    "ssl_client_serial": "serial",
    "ssl_client_fingerprint": "sha1",
    "ssl_client_escaped_cert": "pem",
}
"""The field of meshlb's `ClientIdentity` for each variable of nginx."""

FIELD_BY_HAPROXY_SAMPLE: Final = {
    "ssl_c_s_dn(cn)": "common_name",
    "ssl_c_s_dn(,0,rfc2253)": "subject",
    "ssl_c_i_dn(,0,rfc2253)": "issuer",
    "ssl_c_serial,hex": "serial",
    "ssl_c_sha1,hex,lower": "sha1",
    "ssl_c_der,sha2(256),hex,lower": "fingerprint",
    "ssl_c_der,base64": "base64",
}
"""The field of `ClientIdentity` for each HAProxy sample with its converters, in lower case."""

HAS_CERTIFICATE: Final = one_of([Criterion("certificate", "SUCCESS", "verify")])
"""The condition that the client has presented a valid certificate."""


def certificate_field_equals(
    name: str, text: str, *, ignores_case: bool = False
) -> Condition | None:
    """Return the condition that the certificate's field `name` equals `text`.

    Returns None if a route cannot test that.
    """
    if name == "verify" and text == "SUCCESS":
        return HAS_CERTIFICATE
    escaped = re.sub(r"[\\.+*?()|\[\]{}^$]", r"\\\g<0>", text)
    return certificate_field_matches(name, f"^{escaped}$", ignores_case=ignores_case)


def certificate_field_matches(
    name: str, pattern: str, *, ignores_case: bool = False
) -> Condition | None:
    """Return the condition that the field `name` matches `pattern`; None if a route cannot test it.

    Raises:
        ExpressionError: RE2 does not accept the pattern.
    """
    # Routes can match every field except those that hold the whole certificate.
    if name not in MATCHED or not pattern.isprintable():
        return None
    if ignores_case:
        pattern = "(?i)" + pattern
    field_matches = one_of([Criterion("certificate_regex", pattern, name)])
    # nginx treats a missing field as empty, so such a pattern also matches a client without it.
    if expression_of(pattern).matches(b""):
        # The value `*` tests that the field is present.
        return any_of([field_matches, negated(one_of([Criterion("certificate", "*", name)]))])
    return field_matches
