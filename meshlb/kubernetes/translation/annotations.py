"""Lists all annotations of ingress-nginx, and parses their values.

meshlb treats each annotation in one of four ways: it is served (translated), not needed, noted
(ignored with a warning), or rejected because ignoring it would let in clients that nginx refused.
`TABLE` is the source of docs/annotations.md.

The translation reads values through `Annotations`, which collects a `Finding` for each problem.
"""

import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Final, NamedTuple

from meshlb.kubernetes.translation import other_controllers
from meshlb.kubernetes.translation.objects import Finding, may_refuse_clients

PREFIXES: Final = ("nginx.ingress.kubernetes.io/", "ingress.kubernetes.io/")
"""The current prefix of ingress-nginx's annotations, and its legacy prefix."""

SHARED_KEY: Final = "meshlb.io/shared-key"
"""meshlb's own annotation. Unlike the others, it keeps its prefix in `TABLE`."""

FINDINGS_MAX: Final = 32
"""The most findings for one Ingress at one host.

Further ones are dropped, except that an unenforceable access rule is still recorded.
"""

_BOOLEANS: Final = {"1": True, "t": True, "true": True, "0": False, "f": False, "false": False}
_OFF_VALUES: Final = ("false", "off", "0")
_ALLOW_LISTS: Final = ("allowlist-source-range", "whitelist-source-range")
_REDUNDANT_AUTH_DIRECTIVES: Final = frozenset(
    (
        "",
        "proxy_set_header x-forwarded-host $http_host",
        "proxy_set_header x-forwarded-host $host",
        "proxy_set_header x-forwarded-method $request_method",
        "proxy_set_header x-forwarded-proto $scheme",
        "proxy_set_header x-forwarded-uri $request_uri",
        "proxy_set_header x-original-uri $request_uri",
    )
)
"""The `auth-snippet` directives that only set headers which meshlb sends to a login service anyway.
"""

_is_number = re.compile(r"\+?\d{1,18}", re.ASCII).fullmatch


class Treatment(StrEnum):
    """What meshlb does with an annotation."""

    SERVED = "served"
    NOT_NEEDED = "not needed"
    NOTED = "noted"
    REJECTED = "rejected"


class AnnotationRule(NamedTuple):
    """How meshlb treats one annotation; a row of `TABLE`.

    Attributes:
        advice: for a noted or rejected annotation, the warning that says what happens instead.
        harmless_values: the values, in lower case, that ask for what meshlb does anyway.
        needs: another annotation, without which ingress-nginx ignores this one too.
        effect: for an annotation without `advice`, its description in the manual.
    """

    treatment: Treatment
    advice: str = ""
    harmless_values: tuple[str, ...] = _OFF_VALUES
    needs: str = ""
    effect: str = ""


def _served(effect: str) -> AnnotationRule:
    return AnnotationRule(Treatment.SERVED, effect=effect)


def _noted(advice: str, *harmless: str, needs: str = "") -> AnnotationRule:
    return AnnotationRule(Treatment.NOTED, advice, harmless or _OFF_VALUES, needs)


def _rejected(advice: str, *harmless: str, needs: str = "") -> AnnotationRule:
    return AnnotationRule(Treatment.REJECTED, advice, harmless or _OFF_VALUES, needs)


_LOGIN_REQUEST_DIFFERS: Final = "the login service would get another request, and may let others in"
_NO_FIREWALL: Final = "meshlb has no web application firewall: put one in front of the nodes"
_RESPONSES_UNCHANGED: Final = "meshlb passes the responses of pods on unchanged"
_RETRIES_LIMITED: Final = "meshlb tries another pod only if the first cannot have begun the request"

_ROWS: Final = {
    """affinity session-cookie-name session-cookie-max-age session-cookie-expires
    session-cookie-samesite session-cookie-domain session-cookie-path
    session-cookie-secure session-cookie-change-on-failure affinity-mode""": _served(
        "[sticky sessions](kubernetes.md#sticky-sessions)"
    ),
    "upstream-hash-by": _served(
        "a rule for an address, header, cookie or argument, with which scaling moves no"
        " client; [`hash_by`](configuration.md#poolnamehash_by) for `$request_uri`"
    ),
    SHARED_KEY: _served("[one pod for each room](rooms.md#kubernetes); this is its whole name"),
    """load-balance backend-protocol proxy-ssl-verify proxy-ssl-name
    proxy-ssl-server-name proxy-connect-timeout""": _served(
        "options of the pool; pods are verified by the system's CAs"
    ),
    "proxy-read-timeout proxy-send-timeout": _served(
        "the first one becomes `response_timeout`, and the longer one"
        " [`stream_timeout`](configuration.md#poolnamestream_timeout); neither shortens the time"
        " for an upload or a WebSocket"
    ),
    "service-upstream": _served(
        "a pool with the Service's own address; noted with sticky sessions, and on nodes with"
        " [`api`](configuration.md#kubernetesapi)"
    ),
    """ssl-redirect force-ssl-redirect app-root from-to-www-redirect permanent-redirect
    permanent-redirect-code temporal-redirect temporal-redirect-code""": _served("redirects"),
    "use-regex rewrite-target server-alias": _served(
        "[regular expressions](configuration.md#listenerroutespath_regex), `rewrite`, further hosts"
    ),
    "allowlist-source-range whitelist-source-range denylist-source-range satisfy": _served(
        "`from` and `not_from`"
    ),
    "auth-type auth-secret auth-secret-type auth-realm": _served(
        "a login with the users in a Secret; `digest` is rejected"
    ),
    """auth-url auth-method auth-signin auth-signin-redirect-param auth-response-headers
    auth-always-set-cookie enable-global-auth""": _served(
        "[a login service](configuration.md#listenerroutesauth), whose certificate is verified;"
        " both URLs may have `$scheme`, `$host`, `$request_uri`, `$request_method` and their usual"
        " variants"
    ),
    """auth-tls-secret auth-tls-verify-client auth-tls-verify-depth auth-tls-match-cn
    auth-tls-error-page auth-tls-pass-certificate-to-upstream""": _served(
        "[client certificates](tls.md#client-certificates) for the whole host, with a Secret of"
        " the namespace that had the host first; an invalid certificate ends the handshake, chains"
        " may have any length unless the depth is set, and `optional_no_ca` is rejected. If a"
        " listener has a `client_ca` of its own, TLS clients of the host get 503, unless its"
        " `tls.hosts` names the host and so chooses the CA"
    ),
    "limit-rps limit-rpm limit-burst-multiplier limit-allowlist limit-whitelist": _served(
        "`limit`, counted by all nodes together; clients get 429"
    ),
    "proxy-body-size": _served(
        "`max_body`; without it, any size is accepted, or 1 GiB if requests are buffered"
    ),
    "proxy-request-buffering proxy-buffering": _served(
        "[`buffer_requests`, `buffer_responses`](slow-clients.md); without them nothing is"
        " buffered, whereas ingress-nginx buffers requests. To buffer those of all objects, set"
        " `proxy-request-buffering` to `on` in the ConfigMap"
    ),
    "enable-opentelemetry": _served(
        "`trace`; the listeners need [`tracing`](monitoring/requests.md#traces), with `by_default"
        " = false` to trace only these objects"
    ),
    "upstream-vhost x-forwarded-prefix": _served("`headers`"),
    """enable-cors cors-allow-origin cors-allow-methods cors-allow-headers
    cors-expose-headers cors-allow-credentials cors-max-age""": _served(
        "[`cors`](configuration.md#listenerroutescors); an invalid origin is left out, and does"
        " not mean `*`"
    ),
    """canary canary-weight canary-weight-total canary-by-header canary-by-header-value
    canary-by-header-pattern canary-by-cookie affinity-canary-behavior""": _served(
        "[a split](kubernetes.md#canaries)"
    ),
    "ssl-passthrough": _served("[TLS that the pods terminate](kubernetes.md#tls-passthrough)"),
    "configuration-snippet server-snippet": _served(
        "[some directives](reference/ingress.md#snippets), if"
        " [allowed](configuration.md#kubernetesallow_snippets); otherwise rejected"
    ),
    """client-body-buffer-size proxy-buffer-size proxy-buffers-number proxy-busy-buffers-size
    proxy-max-temp-file-size proxy-next-upstream-timeout proxy-next-upstream-tries
    proxy-ssl-verify-depth http2-push-preload ssl-prefer-server-ciphers enable-rewrite-log
    auth-cache-duration auth-keepalive auth-keepalive-requests auth-keepalive-share-vars
    auth-keepalive-timeout disable-proxy-intercept-errors""": AnnotationRule(
        Treatment.NOT_NEEDED, effect="none: they tune nginx, or ask for what meshlb does anyway"
    ),
    "auth-cache-key": _noted("the login service is asked for every request"),
    "connection-proxy-header": _noted("connections to pods stay open", "keep-alive", "upgrade"),
    "preserve-trailing-slash": _noted("redirects to HTTPS keep the whole path", "true"),
    "relative-redirects": _noted("a redirect to a path has only that path in `Location`", "true"),
    "session-cookie-conditional-samesite-none": _noted("old browsers get `SameSite=None` too"),
    "upstream-hash-by-subset upstream-hash-by-subset-size": _noted("each key is routed to one pod"),
    "default-backend": _noted("clients get 503 if the Service has no pod"),
    "custom-http-errors custom-headers proxy-cookie-domain proxy-cookie-path": _noted(
        _RESPONSES_UNCHANGED
    ),
    "proxy-redirect-from proxy-redirect-to": _noted(_RESPONSES_UNCHANGED),
    "proxy-http-version": _noted("pods get HTTP/1.1", "1.1"),
    "proxy-next-upstream": _noted(_RETRIES_LIMITED, "off", "error"),
    "proxy-ssl-ciphers proxy-ssl-protocols ssl-ciphers": _noted(
        "meshlb chooses the ciphers itself, for TLS 1.2 and 1.3"
    ),
    "limit-connections limit-rate limit-rate-after": _noted(
        "meshlb limits only the rate of requests: use `limit-rps`"
    ),
    "mirror-target mirror-host mirror-request-body": _noted("each request goes to one pod"),
    "enable-access-log": _noted("`access_log` of the listener applies to all requests", "true"),
    "opentelemetry-operation-name": _noted("spans are named after the method and the route"),
    "opentelemetry-trust-incoming-span": _noted("see `tracing.follow` of the listener", "true"),
    "use-port-in-redirects": _noted("redirects to HTTPS use port 443"),
    "auth-request-redirect": _noted("the login service gets the address that was requested"),
    "fastcgi-index fastcgi-params-configmap": _noted("meshlb does not speak FastCGI"),
    "stream-snippet": _noted('add a listener with `protocol = "tcp"`'),
    "auth-proxy-set-headers auth-snippet": _rejected(_LOGIN_REQUEST_DIFFERS, needs="auth-url"),
    "proxy-ssl-secret": _rejected(
        "meshlb neither shows pods a certificate nor verifies them by a Secret: define the pool "
        "in the file, with `tls`",
        needs="proxy-ssl-verify",
    ),
    "enable-modsecurity enable-owasp-core-rules modsecurity-snippet": _rejected(_NO_FIREWALL),
    "modsecurity-transaction-id": _rejected(_NO_FIREWALL, needs="enable-modsecurity"),
}
"""The source of `TABLE`. Each key is a list of annotation names, separated by white space."""

TABLE: Final = {name: rule for names, rule in _ROWS.items() for name in names.split()}
"""All annotations that ingress-nginx knows, without their prefix, and `SHARED_KEY`."""

_FEATURE_SETTINGS: Final = {
    "affinity": """affinity-mode session-cookie-name session-cookie-max-age session-cookie-expires
    session-cookie-samesite session-cookie-domain session-cookie-path session-cookie-secure
    session-cookie-change-on-failure""",
    "auth-type": "auth-secret auth-secret-type auth-realm",
    "auth-url": """auth-method auth-signin auth-response-headers auth-proxy-set-headers
    auth-snippet auth-always-set-cookie""",
    "auth-signin": "auth-signin-redirect-param",
    "auth-tls-secret": """auth-tls-verify-client auth-tls-verify-depth auth-tls-match-cn
    auth-tls-error-page auth-tls-pass-certificate-to-upstream""",
    "backend-protocol": "proxy-ssl-verify proxy-ssl-name proxy-ssl-server-name proxy-ssl-secret",
    "canary": "canary-weight canary-weight-total canary-by-header canary-by-cookie",
    "canary-by-header": "canary-by-header-value canary-by-header-pattern",
    "enable-cors": """cors-allow-origin cors-allow-methods cors-allow-headers cors-expose-headers
    cors-allow-credentials cors-max-age""",
    "enable-modsecurity": "modsecurity-transaction-id",
    "limit-rps limit-rpm": "limit-burst-multiplier limit-allowlist limit-whitelist",
    "permanent-redirect": "permanent-redirect-code",
    "rewrite-target": "x-forwarded-prefix",
    "temporal-redirect": "temporal-redirect-code",
}
"""Maps annotations that enable a feature to those that configure it; both are lists of names."""
_ENABLED_BY: Final = {
    name: key.split() for key, names in _FEATURE_SETTINGS.items() for name in names.split()
}
"""Maps an annotation that configures a feature to the annotations that enable it (any one will)."""

_OUTRANKED_BY: Final = {
    "whitelist-source-range": "allowlist-source-range",
    "limit-whitelist": "limit-allowlist",
    "permanent-redirect": "temporal-redirect",
    "canary-by-header-pattern": "canary-by-header-value",
}
"""Maps an annotation to the one that takes precedence if an Ingress has both."""

_CHOICES: Final = {
    "satisfy": ("all", "any"),
    "auth-tls-verify-client": ("on", "off", "optional", "optional_no_ca"),
    "affinity-canary-behavior": ("sticky", "legacy"),
    "proxy-ssl-verify": ("off", "on"),
    "proxy-ssl-server-name": ("off", "on"),
}
"""The valid values of some annotations; an invalid value is treated as the first one."""

AS_IN_NGINX: Final = "as in ingress-nginx"
"""The ending of a warning about something that ingress-nginx ignores too."""


class Annotations:
    """The annotations of one Ingress, and the problems that were found while reading them.

    Methods take an annotation's name without its prefix. Reading a value marks the annotation as
    used, so that `warn_about_unused` can warn about the others.

    Attributes:
        findings: the problems, in the order in which they were found.
    """

    def __init__(self, raw_annotations: Mapping[str, str], defaults: Mapping[str, str]) -> None:
        """Parse an Ingress's annotations, and add findings for those that have no effect.

        Args:
            raw_annotations: the annotations, with their prefixes.
            defaults: the default values from the controller's ConfigMap.
        """
        self.findings: list[Finding] = []
        self._defaults = defaults
        self._values = dict[str, str]()
        self._used_names: set[str] = set()

        for key, value in raw_annotations.items():
            domain, slash, name = key.partition("/")
            if key == SHARED_KEY:
                self._values[key] = value.strip()
            elif domain + slash not in PREFIXES:
                self.add_finding(other_controllers.finding_of(key, value))
            elif value.strip() and (name not in self._values or domain + slash == PREFIXES[0]):
                # If an annotation occurs with both prefixes, the current prefix wins.
                self._values[name] = value if name.endswith("-snippet") else value.strip()

        # ingress-nginx ignores an empty allow list only under its old name.
        if PREFIXES[0] + _ALLOW_LISTS[0] in raw_annotations and not any(
            self.has(name) or defaults.get(name) for name in _ALLOW_LISTS
        ):
            advice = f"is empty and so admits nobody, {AS_IN_NGINX}; list networks, or remove it"
            self.add_finding(Finding(_ALLOW_LISTS[0], advice, is_access_rule=True))
        for name, value in self._values.items():
            self._report_if_unsupported(name, value)
        for name, value in self._values.items():
            # An annotation that is switched off needs no warning.
            if value.lower() not in _OFF_VALUES and (reason := self._why_ignored(name, value)):
                self.add_finding(Finding(name, f"{reason}, {AS_IN_NGINX}"))

    def _why_ignored(self, name: str, value: str) -> str:
        """Return why ingress-nginx would ignore an annotation too; empty if it would not."""
        if (enablers := _ENABLED_BY.get(name)) and not any(map(self.has, enablers)):
            return f"has no effect without `{'` or `'.join(enablers)}`"
        if (preferred := _OUTRANKED_BY.get(name)) and self._values.get(preferred, value) != value:
            return f"has no effect next to `{preferred}`"
        if (choices := _CHOICES.get(name)) and value not in choices:
            return f"expected {' or '.join(choices)}; `{choices[0]}` applies"
        return ""

    def _report_if_unsupported(self, name: str, value: str) -> None:
        """Add a finding if an annotation is unknown, or asks for something that meshlb lacks."""
        rule = TABLE.get(name)
        if rule is None:
            # It may be misspelt, or for another controller that uses the same prefix.
            is_harmless_snippet = name.endswith("-snippets") and not may_refuse_clients(value)
            if not is_harmless_snippet and (
                advice := other_controllers.exposure_advice(name, value)
            ):
                self.add_finding(Finding(name, advice, is_access_rule=True))
            elif value.lower() not in _OFF_VALUES:
                self.add_finding(Finding(name, "is not an annotation of ingress-nginx; ignored"))
        elif rule.advice and self._is_requested(name) and self._is_requested(rule.needs):
            self.add_finding(
                Finding(name, rule.advice, is_access_rule=rule.treatment is Treatment.REJECTED)
            )

    def _is_requested(self, name: str) -> bool:
        """Return whether an annotation is set to a value other than its harmless ones.

        An empty name gives True: it is the `needs` of a rule that depends on no other annotation.
        """
        value = self._values.get(name, "").lower()
        if name == "auth-snippet":
            directives = {" ".join(directive.split()) for directive in value.split(";")}
            return not directives <= _REDUNDANT_AUTH_DIRECTIVES
        return not name or value not in ("", *TABLE[name].harmless_values)

    def warn_about_unused(self) -> None:
        """Warn about each annotation that meshlb supports, but the translation has not read."""
        handled = self._used_names | {finding.subject for finding in self.findings}
        for name, value in self._values.items():
            is_served = name in TABLE and TABLE[name].treatment is Treatment.SERVED
            # An annotation that enables or outranks this one was read, and has made it irrelevant.
            is_moot = not handled.isdisjoint((*_ENABLED_BY.get(name, ()), _OUTRANKED_BY.get(name)))
            if (
                is_served
                and name not in handled
                and not is_moot
                and value.lower() not in _OFF_VALUES
            ):
                self.add_finding(Finding(name, "has no effect on the paths of this host"))

    def has(self, name: str) -> bool:
        """Return whether the Ingress has an annotation; a default does not count."""
        return name in self._values

    def names_differing_from(self, other: Annotations) -> list[str]:
        """Return the names of this Ingress's supported annotations that differ in `other`."""
        served = (
            name
            for name in self._values
            if name in TABLE and TABLE[name].treatment is Treatment.SERVED
        )
        return [name for name in served if self.text(name) != other.text(name)]

    def text(self, name: str) -> str:
        """Return the value of an annotation, or its default; empty if there is neither."""
        assert name in TABLE, name
        self._used_names.add(name)
        return self._values.get(name) or self._defaults.get(name, "")

    def flag(self, name: str, *, default: bool = False) -> bool:
        """Return the value of a boolean annotation; an invalid value is reported and ignored."""
        text = self.text(name).lower()
        if text and text not in _BOOLEANS:
            self.warn(name, "expected true or false; ignored")
            text = self._defaults.get(name, "").lower()
        return _BOOLEANS.get(text, default)

    def number(self, name: str) -> int | None:
        """Return the value of an integer annotation, or its default; None if neither is valid."""
        text = self.text(name)
        if text and not _is_number(text):
            self.warn(name, "expected a whole number without a unit; ignored")
            text = self._defaults.get(name, "")
        return int(text) if _is_number(text) else None

    def warn(self, name: str, advice: str, *, is_access_rule: bool = False) -> None:
        """Add a finding about an annotation, which quotes its value."""
        self.add_finding(Finding(name, advice, self.text(name), is_access_rule))

    def add_finding(self, finding: Finding | None) -> None:
        """Add a finding, unless it is None or a duplicate, or `FINDINGS_MAX` is reached."""
        if finding is None or finding in self.findings:
            return
        # The first unenforceable access rule is recorded even beyond the limit.
        if len(self.findings) < FINDINGS_MAX or (
            finding.is_access_rule and not self.unenforceable_rule
        ):
            self.findings.append(finding)

    @property
    def unenforceable_rule(self) -> Finding | None:
        """The first finding about an access rule that meshlb cannot enforce, if any."""
        return next((finding for finding in self.findings if finding.is_access_rule), None)
