"""Converts what nginx and HAProxy read from a client's certificate.

Applications compare these values, so only those that meshlb formats identically are listed.
"""

import re
from typing import Final

from meshlb.core.expressions import expression_of
from meshlb.core.protocols.tls.client_identity import MATCHED
from meshlb.foreign_config.routing.criteria import Condition, Criterion, any_of, negated, one_of

OF_NGINX: Final = {
    "ssl_client_verify": "verify",
    "ssl_client_s_dn": "subject",
    "ssl_client_i_dn": "issuer",
    "ssl_client_serial": "serial",
    "ssl_client_fingerprint": "sha1",
    "ssl_client_escaped_cert": "pem",
}
"""The name in `ClientIdentity` for each variable."""

OF_HAPROXY: Final = {
    "ssl_c_s_dn(cn)": "common_name",
    "ssl_c_s_dn(,0,rfc2253)": "subject",
    "ssl_c_i_dn(,0,rfc2253)": "issuer",
    "ssl_c_serial,hex": "serial",
    "ssl_c_sha1,hex,lower": "sha1",
    "ssl_c_der,sha2(256),hex,lower": "fingerprint",
    "ssl_c_der,base64": "base64",
}
"""The name in `ClientIdentity` for each HAProxy sample with its converters, in lower case."""

HAS_CERTIFICATE: Final = one_of([Criterion("certificate", "SUCCESS", "verify")])


def equal_to(name: str, text: str, *, ignores_case: bool = False) -> Condition | None:
    """Return the condition that the certificate's field `name` equals `text`; see `matching`."""
    if name == "verify" and text == "SUCCESS":
        return HAS_CERTIFICATE
    exact = re.sub(r"[\\.+*?()|\[\]{}^$]", r"\\\g<0>", text)
    return matching(name, f"^{exact}$", ignores_case=ignores_case)


def matching(name: str, pattern: str, *, ignores_case: bool = False) -> Condition | None:
    """Return the condition that the field `name` matches `pattern`; None if it is untestable.

    Raises:
        ExpressionError: RE2 does not accept the pattern.
    """
    if name not in MATCHED or not pattern.isprintable():
        return None
    pattern = "(?i)" * ignores_case + pattern
    found = one_of([Criterion("certificate_regex", pattern, name)])
    if expression_of(pattern).matches(b""):  # nginx treats a missing field as empty.
        return any_of([found, negated(one_of([Criterion("certificate", "*", name)]))])
    return found
