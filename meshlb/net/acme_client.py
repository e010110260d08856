"""An ACME client (RFC 8555), which obtains certificates from a certificate authority.

Each call performs one step of the protocol, and blocks, so it belongs in a thread. Certbot's
library signs the requests and keeps the nonces. `acme_schedule` decides when to order;
`node.acme.orders` makes the calls and serves the authority's challenges.

This module loads some forty others, so import it only where it is first needed.
"""

import contextlib
import hashlib
import json
import random
import re
import time
from base64 import urlsafe_b64encode
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import requests
import structlog
from acme import challenges, errors, messages
from acme.client import ClientNetwork, ClientV2
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from josepy.b64 import b64encode
from josepy.errors import Error as JoseError
from josepy.jwa import ES256
from josepy.jwk import JWKEC

from meshlb import __version__
from meshlb.core.protocols.http.forwarded import as_ip
from meshlb.errors import AuthorityError
from meshlb.net.requests_trust import TrustingAdapter
from meshlb.net.tls.made_certificates import alternative_names
from meshlb.text.http_dates import unix_time_of

TIMEOUT_S: Final = 30
"""How long the authority may take to send anything."""

NONCE_ATTEMPTS_MAX: Final = 3
"""How many attempts are made while the authority rejects a request's nonce (RFC 8555 6.5). The
library sends the request twice in each attempt.
"""

NONCE_PAUSE_S: Final = 1.0
"""The pause between two such attempts."""

CHAIN_BYTES_MAX: Final = 256 * 1024
"""The largest certificate with its chain that is accepted. Usual ones have 4 KiB."""

REASON_CHARACTERS_MAX: Final = 350
"""The length at which an authority's error message is truncated, so that the advice after it is
still read.
"""

SHORT_LIVED_PROFILE: Final = "shortlived"
"""The profile of certificates that live for some days: the only one for which Let's Encrypt accepts
IP addresses."""


_log = structlog.get_logger("meshlb.certificates")

_SERVER_ERRORS: Final = ("serverInternal", "badNonce")
"""The ACME error types for which the authority itself is at fault."""

_TRANSIENT_ERRORS: Final = (*_SERVER_ERRORS, "rateLimited", "orderNotReady")
"""The ACME error types after which an order may still succeed."""

_REMEDIES: Final = {
    "caa": "allow the authority in the CAA records of the domain",
    "connection": "make these nodes reachable for the authority under the name",
    "dns": "point the name at these nodes in DNS",
    "incorrectResponse": "point the name only at these nodes in DNS",
    "rejectedIdentifier": "",
    "unauthorized": "point the name only at these nodes in DNS",
    "unsupportedIdentifier": "",
}
"""Advice for the operator about a rejected name, by ACME error type. It is empty if there is no
advice other than to remove the name.
"""

_DNS_REMEDIES: Final = _REMEDIES | dict.fromkeys(
    ("connection", "dns", "incorrectResponse", "unauthorized"),
    "check the NS or CNAME records that lead the authority to `_acme-challenge`",
)
"""The remedies after a failed DNS challenge."""

_NAME_ERRORS: Final = {
    *_REMEDIES,
    *("compound", "dnssec", "malformed", "rateLimited", "serverInternal", "tls"),
}
"""The ACME error types that may concern a single name of an order (RFC 8555 6.7)."""


class Account(NamedTuple):
    """The ACME account that orders certificates, and the directory of its authority."""

    directory: str
    """The URL of the authority's ACME directory."""
    key: bytes
    """An elliptic-curve key, PEM."""
    contact: str | None = None
    accepts_terms: bool = False
    ca_file: Path | None = None
    """The CA certificates that the directory's own certificate is checked against, PEM; None: the
    system's."""
    binding: tuple[str, str] | None = None
    """The key identifier and the HMAC key for external account binding, if the authority has issued
    them.
    """


class Order(NamedTuple):
    """The latest state of an order, as the authority reports it."""

    url: str
    status: str
    """`pending`, `ready`, `processing`, `valid` or `invalid` (RFC 8555 7.1.6)."""
    names: Sequence[str]
    authorizations: Sequence[str]
    """The URLs of the authorizations for the names."""
    finalize: str
    """The URL to which the certificate signing request is sent."""
    certificate: str
    """The URL of the certificate; empty until it has been issued."""
    problem: Mapping[str, Any]
    """The problem document that says why the order has failed. It is empty if the order has not
    failed, or if the reason is in its authorizations.
    """


class DomainChallenge(NamedTuple):
    """A challenge by which the authority checks that this cluster controls a name."""

    name: str
    url: str
    """The URL at which to tell the authority that it can validate the challenge."""
    digest: bytes
    """SHA-256 of the key authorization."""


class RenewalWindow(NamedTuple):
    """The authority's suggestion for when to renew a certificate (RFC 9773)."""

    at: float | None = None
    """A random moment in the suggested window, as Unix time; None if there is no suggestion."""
    ask_after_s: float | None = None
    """How long to wait before polling for a new suggestion (`Retry-After`); None if not given."""
    see: str = ""
    """The URL of a page that explains the suggestion."""


class _Json(dict[str, Any]):
    """A JSON request body for which Certbot's library has no class."""

    def json_dumps(self, **options: Any) -> str:
        """Serialize the message; the library calls this."""
        return json.dumps(self, **options)


class AuthorityClient:
    """The ACME client for one account at one certificate authority.

    Every call raises an `AuthorityError` if the authority refuses, or cannot be reached.

    Attributes:
        thumbprint: the thumbprint of the account's key, which HTTP challenges are answered with.
        retry_after_s: the `Retry-After` of the authority's last response; None if it had none.
    """

    def __init__(self, account: Account) -> None:
        """Fetch the directory; the account is created or looked up once it is needed."""
        self._account = account
        key = load_pem_private_key(account.key, password=None)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        self._key = JWKEC(key=key)
        digest = self._key.thumbprint(hash_function=hashes.SHA256)
        self.thumbprint = b64encode(digest).decode()
        self._network = ClientNetwork(
            self._key,
            alg=ES256,
            user_agent=f"meshlb/{__version__}",
            timeout=TIMEOUT_S,
        )
        try:
            TrustingAdapter(account.ca_file).mount(self._network.session)
        except ValueError as error:
            raise AuthorityError(str(error), was_reached=False) from error
        self.retry_after_s: float | None = None
        self._last_body: Mapping[str, Any] = {}
        """The JSON object in the authority's last response; empty if there was none."""
        self._network.session.hooks["response"].append(self._on_response)
        with self._translate_errors():
            self._directory = ClientV2.get_directory(account.directory, self._network)
            self._client = ClientV2(self._directory, self._network)
            self._new_order_url = str(self._directory["newOrder"])

    def sign_in(self) -> None:
        """Create the account, or look it up and update its contact."""
        if self._network.account is None:
            with self._translate_errors():  # A problem with the account is not the fault of a name.
                self._register()

    def _register(self) -> None:
        """Register the account. If its key is already registered, use the existing account."""
        account = self._account
        meta = getattr(self._directory, "meta", None)
        terms_url = None if meta is None else meta.terms_of_service
        if terms_url and not account.accepts_terms:
            raise AuthorityError(
                f"set `accept_terms = true` if you agree to the terms in {terms_url}"
            )
        if meta is not None and meta.external_account_required and account.binding is None:
            raise AuthorityError(
                "the authority requires an existing account (external account binding): set"
                " `account_id` and `account_key_file`"
            )

        binding = None
        if account.binding is not None:
            public_key = self._key.public_key()
            try:
                binding = messages.ExternalAccountBinding.from_data(
                    public_key, *account.binding, self._directory
                )
            except ValueError as error:
                raise AuthorityError(
                    "`account_key_file` does not contain a base64url key"
                ) from error

        contact = () if account.contact is None else (f"mailto:{account.contact}",)
        registration = messages.NewRegistration(
            contact=contact,
            external_account_binding=binding,
            terms_of_service_agreed=bool(terms_url) or None,
        )
        try:
            self._retry_bad_nonce(lambda: self._client.new_account(registration))
        except errors.ConflictError as conflict:  # The account exists already.
            registered_contact = self._last_body.get("contact") or ()
            self._network.account = messages.RegistrationResource(
                uri=conflict.location, body=messages.Registration()
            )
            if tuple(registered_contact) != contact:
                self._change_contact(conflict.location, contact)

    def _change_contact(self, account_url: str, contact: Sequence[str]) -> None:
        """Update the contact at the authority (RFC 8555 7.3.2); orders work without it."""
        try:
            self._post(account_url, _Json(contact=contact))
        except messages.Error as problem:
            _log.warning(
                "the certificate authority rejected the new contact address; orders work without"
                " it",
                reason=str(problem.detail),
            )

    # Orders ------------------------------------------------------------------------------

    def order(self, names: Sequence[str], *, predecessor: bytes = b"") -> Order:
        """Order a certificate for `names`.

        Args:
            names: DNS names or IP addresses.
            predecessor: the certificate to replace, PEM; empty if there is none.
        """
        identifier_types = ("dns" if as_ip(name) is None else "ip" for name in names)
        identifiers = [
            {"type": kind, "value": name}
            for kind, name in zip(identifier_types, names, strict=True)
        ]
        new_order = _Json(identifiers=identifiers)
        profiles = getattr(getattr(self._directory, "meta", None), "profiles", None) or ()
        if SHORT_LIVED_PROFILE in profiles and any(
            identifier["type"] == "ip" for identifier in identifiers
        ):
            new_order["profile"] = SHORT_LIVED_PROFILE
        # Name the certificate that this order replaces, if the authority supports RFC 9773.
        replaced_id = certificate_id(predecessor) if predecessor and self._renewal_info_url else ""
        with self._translate_errors(names):
            response = self._order_replacement(new_order, replaced_id) if replaced_id else None
            response = response or self._post(self._new_order_url, new_order)
            return _order(response.headers["Location"], response.json())

    def _order_replacement(self, new_order: _Json, replaced_id: str) -> requests.Response | None:
        """Order a replacement for a certificate; return None if the authority rejects that.

        The old certificate may have been replaced already, belong to another account, or be
        unknown. The caller then places an ordinary order.
        """
        try:
            return self._post(self._new_order_url, _Json(new_order, replaces=replaced_id))
        except messages.Error as problem:
            if _error_type(problem) in ("rateLimited", "badNonce"):
                raise
        except errors.ConflictError, errors.ClientError:
            pass
        return None

    def look(self, url: str) -> Order:
        """Fetch the current state of the order at `url`."""
        with self._translate_errors(fetches_order=True):
            return _order(url, self._post(url).json())

    def questions(self, order: Order, kind: str) -> list[DomainChallenge]:
        """Return the challenges of an order that still have to be answered.

        Args:
            kind: the challenge type, such as `http-01` or `dns-01`.
        """
        pending = []
        with self._translate_errors():
            for url in order.authorizations:
                authorization = self._post(url).json()
                if authorization["status"] != "pending":
                    continue
                name = _ordered_name(authorization)
                offered = {
                    challenge["type"]: challenge for challenge in authorization["challenges"]
                }
                if kind not in offered:
                    raise AuthorityError(
                        f"{name}: the authority offers the challenges {', '.join(offered)}, but"
                        f" not {kind}",
                        ends_order=True,
                        blamed=[name],
                    )
                if offered[kind]["status"] != "pending":
                    continue  # It has been answered, and the authority is about to check.
                key_authorization = f"{offered[kind]['token']}.{self.thumbprint}".encode()
                digest = hashlib.sha256(key_authorization).digest()
                pending.append(DomainChallenge(name, offered[kind]["url"], digest))
        return pending

    def refusal(self, order: Order) -> tuple[AuthorityError, Sequence[str]]:
        """Return why an order has failed, and the names whose authorization is still pending.

        The error's `blamed` has the names that the authority refuses, if it says which.
        """
        error_by_name = dict[str, str]()
        pending_names = []
        remedies = _REMEDIES
        error_types = {str(order.problem.get("type", ""))}
        with self._translate_errors():
            for url in order.authorizations:
                authorization = self._post(url).json()
                name = _ordered_name(authorization)
                status = authorization["status"]
                offered_challenges = authorization.get("challenges", ())
                problems = [challenge.get("error") for challenge in offered_challenges]
                if any(
                    challenge.get("error") and challenge.get("type") == "dns-01"
                    for challenge in offered_challenges
                ):
                    remedies = _DNS_REMEDIES
                if status == "pending":
                    pending_names.append(name)
                elif status != "valid":
                    error_types |= {str(problem.get("type", "")) for problem in problems if problem}
                    reasons = [describe_problem(problem) for problem in problems if problem]
                    error_by_name[name] = f"{name}: {'; '.join(reasons) or status}"

        # The errors of single names are preferred to the error of the whole order.
        reason = "; ".join(error_by_name.values()) or "the authority gives no reason"
        if order.problem and not error_by_name:
            reason = describe_problem(order.problem)
        blamed = error_by_name or names_blamed_by(order.problem, order.names)
        message = _with_remedy(reason, error_types, remedies)
        return AuthorityError(message, ends_order=True, blamed=[*blamed]), pending_names

    def answer(self, question: DomainChallenge) -> None:
        """Tell the authority that a challenge is ready to be validated."""
        with self._translate_errors():
            # The body is an empty JSON object for every challenge type (RFC 8555 7.5.1).
            self._post(question.url, challenges.HTTP01Response(key_authorization=""))

    def finalize(self, order: Order, key: bytes) -> None:
        """Send the certificate signing request for the private `key`, which is in PEM."""
        private_key = load_pem_private_key(key, password=None)
        assert isinstance(private_key, ec.EllipticCurvePrivateKey)
        builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
        builder = builder.add_extension(alternative_names(order.names), critical=False)
        request = builder.sign(private_key, hashes.SHA256())
        with self._translate_errors(order.names):
            self._post(order.finalize, messages.CertificateRequest(csr=request))

    def download(self, order: Order) -> bytes:
        """Return the certificate with its chain, PEM."""
        with self._translate_errors():
            chain: bytes = self._post(order.certificate).content
        if len(chain) > CHAIN_BYTES_MAX:
            raise AuthorityError("the certificate chain is too large", ends_order=True)
        return chain

    def renewal(self, chain: bytes) -> RenewalWindow:
        """Return when to renew a certificate, and when to ask again, as the authority suggests."""
        cert_id = certificate_id(chain)
        if not self._renewal_info_url or not cert_id:
            return RenewalWindow()
        with self._translate_errors():
            document = self._network.get(f"{self._renewal_info_url}/{cert_id}").json()
            window = messages.RenewalInfo.from_json(document).suggested_window
            begin, end = window.start.timestamp(), window.end.timestamp()
            if end <= begin:
                raise ValueError("the renewal window ends before it begins")
        explanation_url = str(document.get("explanationURL") or "")
        return RenewalWindow(random.uniform(begin, end), self.retry_after_s, explanation_url)

    @property
    def _renewal_info_url(self) -> str:
        """The URL for renewal suggestions; empty if the authority makes none."""
        url = getattr(self._directory, "renewalInfo", None)
        return str(url or "").rstrip("/")

    def close(self) -> None:
        """Close the connections to the authority."""
        self._network.session.close()

    # Errors ------------------------------------------------------------------------------

    def _post(self, url: str, message: Any = None) -> requests.Response:
        """Send a signed request; without a `message` it is a POST-as-GET (RFC 8555 6.3)."""
        self.sign_in()
        nonce_url = self._directory["newNonce"]
        return self._retry_bad_nonce(
            lambda: self._network.post(url, message, new_nonce_url=nonce_url)
        )

    def _retry_bad_nonce[T](self, send: Callable[[], T]) -> T:
        """Send a request, and retry while the authority rejects its nonce."""
        for _ in range(NONCE_ATTEMPTS_MAX - 1):
            try:
                return send()
            except messages.Error as problem:
                if problem.code != "badNonce":
                    raise
            time.sleep(NONCE_PAUSE_S)
        return send()

    def _on_response(self, response: requests.Response, **_: object) -> None:
        """Remember the `Retry-After` and the body of each response, which the library drops."""
        self.retry_after_s = parse_retry_after(response.headers.get("Retry-After"), time.time())
        document = None
        with contextlib.suppress(ValueError):
            document = response.json()
        self._last_body = document if isinstance(document, dict) else {}

    @contextlib.contextmanager
    def _translate_errors(
        self, names: Sequence[str] = (), *, fetches_order: bool = False
    ) -> Iterator[None]:
        """Convert errors into an `AuthorityError` that says whether the order can continue.

        Its `ends_order` means that the order has failed for good. `was_reached` is false if the
        authority gave no usable response, or is itself at fault. `blamed` are the refused names.

        Args:
            names: the names in the request, some of which the authority may reject.
            fetches_order: the request fetches an existing order. An error then ends that order,
                unless it is transient: the authority may have forgotten the order.
        """
        try:
            yield
        except messages.Error as problem:
            error_type = _error_type(problem)
            details_url = self._last_body.get("instance")
            is_about_names = bool(names) and error_type in _NAME_ERRORS
            reason = describe_problem(self._last_body)
            raise AuthorityError(
                (_with_remedy(reason, {error_type}) if is_about_names else reason)
                + (f"; see {details_url}" if details_url else ""),
                was_reached=error_type not in _SERVER_ERRORS,
                ends_order=(is_about_names or fetches_order)
                and error_type not in _TRANSIENT_ERRORS,
                retry_after_s=self.retry_after_s or 0.0,
                blamed=names_blamed_by(self._last_body, names) if is_about_names else None,
            ) from problem
        except (errors.Error, requests.RequestException, OSError) as error:
            raise AuthorityError(
                f"{self._account.directory}: {error}",
                was_reached=False,
                retry_after_s=self.retry_after_s or 0.0,
            ) from error
        except (JoseError, ValueError, KeyError, TypeError, AttributeError) as error:
            reason = f"{self._account.directory} does not speak ACME: {error!r}"
            raise AuthorityError(reason, was_reached=False) from error


def certificate_id(chain: bytes) -> str:
    """Return the ACME identifier of the first certificate in `chain` (RFC 9773 4.1), else ""."""
    try:
        certificate = x509.load_pem_x509_certificates(chain)[0]
        issuer = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
    except ValueError, x509.ExtensionNotFound:
        return ""
    serial = certificate.serial_number
    # The serial number is encoded as in DER: with a leading zero byte if its top bit is set.
    parts = issuer.key_identifier, serial.to_bytes(serial.bit_length() // 8 + 1, "big")
    return ".".join(urlsafe_b64encode(part or b"").decode().rstrip("=") for part in parts)


def parse_retry_after(retry_after: str | None, now: float) -> float | None:
    """Return how long a Retry-After field asks to wait (RFC 9110 10.2.3); None if it is invalid."""
    if retry_after is None:
        return None
    if retry_after.strip().isdecimal():
        return float(retry_after)
    try:
        return max(0.0, unix_time_of(retry_after) - now)
    except ValueError, OverflowError:
        return None


def describe_problem(problem: Mapping[str, Any]) -> str:
    """Return a problem document (RFC 7807) as one line of text."""
    kind = str(problem.get("type", "")).removeprefix(messages.ERROR_PREFIX)
    line = ": ".join(filter(None, (kind, str(problem.get("detail") or ""))))
    parts = [describe_problem(part) for part in _subproblems(problem)]
    return " ".join("; ".join([line, *parts]).split()) or "no reason was given"


def names_blamed_by(problem: Mapping[str, Any], names: Sequence[str]) -> Collection[str]:
    """Return those of `names` that a problem document is about; none if it does not say.

    A problem document has `identifier` fields for the names (RFC 8555 6.7.1). Let's Encrypt omits
    these fields if there is only one such name, and mentions that name, or a parent domain, in the
    text.
    """
    identifiers = set()
    for part in (problem, *_subproblems(problem)):
        if isinstance(identifier := part.get("identifier"), Mapping):
            identifiers.add(str(identifier.get("value")).lower())
    if not identifiers:
        # Take each word of the text as a possible name, except for the hosts in URLs.
        text = re.sub(r"https?://\S+", " ", str(problem.get("detail") or "").lower())
        identifiers = set(re.findall(r"(?:\*\.)?[\w.:-]*\w", text))

    domains = tuple(f".{domain}" for domain in identifiers if "." in domain)
    # Exact matches are preferred to the subdomains of a mentioned domain.
    return [name for name in names if name in identifiers] or [
        name for name in names if name.endswith(domains)
    ]


def _subproblems(problem: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    return [part for part in problem.get("subproblems") or () if isinstance(part, Mapping)]


def _error_type(problem: messages.Error) -> str:
    """Return the ACME error type without its URN prefix, such as `badNonce`."""
    return str(problem.typ).removeprefix(messages.ERROR_PREFIX)


def _with_remedy(
    reason: str, error_types: Collection[str], remedy_by_type: Mapping[str, str] = _REMEDIES
) -> str:
    """Return `reason`, followed by what an operator can do about it."""
    error_types = {kind.removeprefix(messages.ERROR_PREFIX) for kind in error_types if kind}
    if error_types <= {"rateLimited", "serverInternal"}:
        return reason  # Only time helps, and the next attempt is automatic.
    remedies = [*dict.fromkeys(filter(None, map(remedy_by_type.get, sorted(error_types))))]
    remedies.append("remove the name from `names`")
    return f"{reason[:REASON_CHARACTERS_MAX]}; to fix it: {', or '.join(remedies)}"


def _ordered_name(authorization: Mapping[str, Any]) -> str:
    """Return the name as it was ordered: an authorization omits `*.` (RFC 8555 7.1.4)."""
    name: str = authorization["identifier"]["value"].lower()
    return f"*.{name.removeprefix('*.')}" if authorization.get("wildcard") else name


def _order(url: str, document: Mapping[str, Any]) -> Order:
    return Order(
        url,
        document["status"],
        sorted(identifier["value"].lower() for identifier in document["identifiers"]),
        document["authorizations"],
        document["finalize"],
        document.get("certificate", ""),
        document.get("error") or {},
    )
