"""Reads the ConfigMap of ingress-nginx: defaults of annotations, and global access rules.

Each key is applied, not needed, or ignored with a warning. An access rule that meshlb cannot
enforce, such as `block-user-agents`, causes all Ingress objects to be rejected.
"""

from collections.abc import Mapping
from dataclasses import field
from typing import Final

from meshlb.kubernetes.translation.annotations import TABLE, Treatment
from meshlb.kubernetes.translation.objects import Finding, may_refuse_clients
from meshlb.records import dataclass

ACME_CHALLENGE_PATH: Final = "/.well-known/acme-challenge"
"""The path prefix that is exempt from logins and redirects to HTTPS by default."""

UNDERSCORES_KEY: Final = "enable-underscores-in-headers"

_EFFECTS: Final = {
    """whitelist-source-range denylist-source-range ssl-redirect force-ssl-redirect
    proxy-body-size proxy-request-buffering proxy-buffering proxy-connect-timeout
    proxy-read-timeout proxy-send-timeout load-balance enable-opentelemetry""": (
        "defaults of these annotations"
    ),
    """global-auth-url global-auth-method global-auth-signin
    global-auth-signin-redirect-param global-auth-response-headers
    global-auth-always-set-cookie""": ("the login of objects without `auth-url`"),
    "block-cidrs": ("refused at all hosts of objects"),
    "no-auth-locations no-tls-redirect-locations http-redirect-code": (
        "exempt paths, and the status of redirects to HTTPS"
    ),
    """hsts hsts-max-age hsts-include-subdomains hsts-preload hide-headers
    generate-request-id""": "headers",
    UNDERSCORES_KEY: "unless it is `true`, the listeners drop headers with an underscore",
}
"""The source of `APPLIED_KEYS`. Each key is a list of ConfigMap keys, separated by white space."""
APPLIED_KEYS: Final = {key: effect for keys, effect in _EFFECTS.items() for key in keys.split()}
"""The keys that are applied, with their effects as the manual describes them."""

UNENFORCEABLE_KEYS: Final = frozenset(
    (
        *("global-auth-snippet", "block-user-agents", "block-referers"),
        *("enable-modsecurity", "enable-owasp-modsecurity-crs", "plugins"),
    )
)
"""The keys that refuse clients in a way that meshlb cannot enforce."""

REPLACEMENT_OPTIONS: Final = {
    "use-proxy-protocol": "`proxy_protocol` and `proxy_protocol_from` of the listeners",
    "use-forwarded-headers": "`trusted_proxies` of the listeners",
    "enable-real-ip": "`trusted_proxies` of the listeners",
    "proxy-real-ip-cidr": "`trusted_proxies` of the listeners",
    "use-gzip": "`compress` of the listeners",
    "enable-brotli": "`compress` of the listeners",
    "use-http2": "`http2` of the listeners",
    "ssl-protocols": "`tls.min_version` of the listeners",
    "keep-alive": "`timeouts.idle` of the listeners",
    "large-client-header-buffers": "`max_head` of the listeners",
    "add-headers": "`headers` of the listeners",
    "proxy-set-headers": "`headers` of the listeners",
    **dict.fromkeys(
        ("otlp-collector-host", "otlp-collector-port"), "`tracing.endpoint` of the listeners"
    ),
    **dict.fromkeys(("otel-sampler", "otel-sampler-ratio"), "`tracing.sample` of the listeners"),
    "otel-sampler-parent-based": "`tracing.follow` of the listeners",
    "otel-service-name": "`tracing.service` of the listeners",
    "enable-syslog": "`access_log` of the listeners",
    "allow-snippet-annotations": "`kubernetes.allow_snippets`",
    "worker-processes": "`node.workers`",
}
"""The keys that are ignored, each with the option to use instead in the node's configuration file.
"""

REAL_IP_FLAGS: Final = ("use-forwarded-headers", "enable-real-ip")
"""The keys with which the client's address comes from the header of a proxy in front."""

_ON_IN_MESHLB: Final = (
    *("use-http2", "keep-alive", "upstream-keepalive-connections"),
    *("ssl-session-cache", "ssl-session-tickets", "allow-backend-server-header"),
)
"""The keys for features that are on in meshlb, so that turning one off deserves a warning too."""

_OFF_VALUES: Final = ("false", "off", "0")


@dataclass(frozen=True, slots=True)
class ControllerConfig:
    """The settings of the whole controller; without a ConfigMap, the defaults of ingress-nginx.

    Attributes:
        values: the keys that are applied, with their values. A key with the name of an annotation
            sets that annotation's default.
        notes: the warnings about keys that have no effect.
        fault: why all Ingresses are rejected; empty if they are not.
        has_config_map: whether these settings come from a ConfigMap.
        expects_proxy: whether one of the `REAL_IP_FLAGS` is on.
    """

    values: Mapping[str, str] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    fault: str = ""
    has_config_map: bool = False
    expects_proxy: bool = False

    @classmethod
    def from_data(cls, entries: Mapping[str, str] | None) -> ControllerConfig:
        """Parse the `data` of a ConfigMap; None means that the configured ConfigMap is missing."""
        if entries is None:
            return cls(fault="it does not exist, and may restrict access; create it, even if empty")
        values = {key: entries[key].strip() for key in APPLIED_KEYS if key in entries}
        findings = [finding for entry in entries.items() if (finding := _finding_of(*entry))]
        fault = next((str(finding) for finding in findings if finding.is_access_rule), "")
        expects_proxy = any(
            entries.get(key, "").strip().lower() not in ("", *_OFF_VALUES) for key in REAL_IP_FLAGS
        )
        notes = tuple(map(str, findings))
        return cls(values, notes, fault, has_config_map=True, expects_proxy=expects_proxy)

    def get_list(self, key: str, default: str = "") -> tuple[str, ...]:
        """Return the items of a key whose value is a comma-separated list."""
        return tuple(filter(None, map(str.strip, self.values.get(key, default).split(","))))

    @property
    def drops_underscore_headers(self) -> bool:
        """Whether a header such as `X_User` is dropped, which pods may mistake for `X-User`."""
        return self.values.get(UNDERSCORES_KEY, "").lower() not in ("1", "t", "true")

    def flag(self, key: str, *, default: bool) -> bool:
        """Return the value of a boolean key, or `default` if it is missing or empty."""
        return self.values[key].lower() not in _OFF_VALUES if self.values.get(key) else default


def _finding_of(key: str, value: str) -> Finding | None:
    """Return the warning for a key of the ConfigMap; None if it is applied or harmless."""
    text = value.strip().lower()
    if key in APPLIED_KEYS or not text or (text in _OFF_VALUES and key not in _ON_IN_MESHLB):
        return None
    if key in UNENFORCEABLE_KEYS or (key.endswith("-snippet") and may_refuse_clients(value)):
        return Finding(key, "meshlb cannot enforce it; remove it", is_access_rule=True)
    if key in REAL_IP_FLAGS:
        advice = f"set {REPLACEMENT_OPTIONS[key]}, or clients behind a proxy are not known"
        return Finding(key, advice)
    if key in REPLACEMENT_OPTIONS:
        return Finding(key, f"has no effect here; use {REPLACEMENT_OPTIONS[key]}")
    # Many keys are named like an annotation, and are harmless in the same cases. `TABLE` says how
    # meshlb treats each annotation of ingress-nginx.
    rule = TABLE.get(key.removeprefix("global-"))
    if rule is not None and (
        rule.treatment is Treatment.NOT_NEEDED or text in rule.harmless_values
    ):
        return None
    return Finding(key, "has no effect on meshlb")
