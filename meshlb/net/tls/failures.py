"""Maps a TLS error to the `Reason` that logs and metrics report for it.

Only OpenSSL's codes may be used for that, not the text of the error.
"""

import ssl
from typing import Final

from meshlb.outcomes import Reason

_CERT_HAS_EXPIRED: Final = 10  # X509_V_ERR_CERT_HAS_EXPIRED

_BY_VERIFY_CODE: Final = {
    # OpenSSL looks for a CRL before it checks signatures, so a chain from an unknown CA can cause
    # this too.
    3: Reason.REVOCATION_LIST_MISSING,  # UNABLE_TO_GET_CRL
    5: Reason.REVOCATION_LIST,  # UNABLE_TO_DECRYPT_CRL_SIGNATURE
    8: Reason.REVOCATION_LIST,  # CRL_SIGNATURE_FAILURE
    9: Reason.CLIENT_CERT_EXPIRED,  # CERT_NOT_YET_VALID
    _CERT_HAS_EXPIRED: Reason.CLIENT_CERT_EXPIRED,
    11: Reason.REVOCATION_LIST,  # CRL_NOT_YET_VALID
    12: Reason.REVOCATION_LIST,  # CRL_HAS_EXPIRED
    23: Reason.CLIENT_CERT_REVOKED,
    35: Reason.REVOCATION_LIST,  # KEYUSAGE_NO_CRL_SIGN
    36: Reason.REVOCATION_LIST,  # UNHANDLED_CRITICAL_CRL_EXTENSION
    44: Reason.REVOCATION_LIST_MISSING,  # DIFFERENT_CRL_SCOPE
}
"""The reason for each of OpenSSL's `X509_V_ERR_*` codes, when a client's chain is refused."""

_ALERT_EXPIRED: Final = "SSLV3_ALERT_CERTIFICATE_EXPIRED"
_ALERTS_REJECTED: Final = (
    "SSLV3_ALERT_BAD_CERTIFICATE",
    "SSLV3_ALERT_CERTIFICATE_REVOKED",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN",
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE",
    "TLSV1_ALERT_UNKNOWN_CA",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED",
)
"""The alerts with which a peer rejects this node's certificate."""
_MISMATCHES: Final = (
    "NO_APPLICATION_PROTOCOL",
    "NO_SHARED_CIPHER",
    "NO_SHARED_GROUPS",
    "NO_SHARED_SIGNATURE_ALGORITHMS",
    "NO_SUITABLE_KEY_SHARE",
    "NO_SUITABLE_SIGNATURE_ALGORITHM",
    "TLSV1_ALERT_PROTOCOL_VERSION",
    "UNSUPPORTED_PROTOCOL",
    "VERSION_TOO_LOW",
)
"""The errors for a peer that has no version, cipher or other parameter in common with this node."""

_BY_ERROR_NAME: Final = {
    _ALERT_EXPIRED: Reason.OWN_CERT_EXPIRED,
    **dict.fromkeys(_ALERTS_REJECTED, Reason.OWN_CERT_REJECTED),
    **dict.fromkeys(_MISMATCHES, Reason.TLS_MISMATCH),
    "CERTIFICATE_VERIFY_FAILED": Reason.CLIENT_CERT_UNTRUSTED,
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": Reason.CLIENT_CERT_MISSING,
    "WRONG_VERSION_NUMBER": Reason.NOT_TLS,
}
"""The reason for each of OpenSSL's `SSL_R_*` names, in a handshake with a client."""


def reason_with_client(error: OSError) -> Reason:
    """Return why a handshake with a client was refused, by either side."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return _BY_VERIFY_CODE.get(error.verify_code, Reason.CLIENT_CERT_UNTRUSTED)
    return _BY_ERROR_NAME.get(getattr(error, "reason", ""), Reason.TLS_FAILED)


def reason_with_backend(error: OSError, otherwise: Reason) -> Reason:
    """Return why TLS with a backend has failed; `otherwise` if `error` is not OpenSSL's.

    The error need not be from the handshake: with TLS 1.3, this node learns only afterwards that a
    backend has rejected its certificate.
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            Reason.BACKEND_CERT_EXPIRED
            if error.verify_code == _CERT_HAS_EXPIRED
            else Reason.BACKEND_CERT
        )
    if (code := getattr(error, "reason", None)) is None:
        return otherwise
    if code == _ALERT_EXPIRED:
        return Reason.BACKEND_CERT_EXPIRED
    return Reason.BACKEND_CERT if code in _ALERTS_REJECTED else Reason.BACKEND_TLS
