"""Translates annotations into the options of a pool: protocol, balancing, affinity, time-outs."""

import re
from typing import Final

from meshlb.config.schema import PoolSettings
from meshlb.config.values.kinds import show_duration
from meshlb.core.affinity.keys.key_kinds import KINDS
from meshlb.foreign_syntax.nginx.request_parts import request_parts
from meshlb.foreign_syntax.nginx.templates import sole_variable
from meshlb.kubernetes.translation.annotations import AS_IN_NGINX, SHARED_KEY, Annotations
from meshlb.kubernetes.translation.objects import (
    SERVICE_UPSTREAM,
    HashKey,
    HashKeyReader,
    Options,
    RejectedError,
    option_kind,
    schema_error,
)
from meshlb.kubernetes.translation.shared_key import shared_key_pool_options

DEFAULT_STREAM_TIMEOUT_S: Final = 60.0
"""How long the transfer of a body may stall by default, both in ingress-nginx and in meshlb."""

HASHED_TTL: Final = "1d"
"""The `ttl` of a sticky rule for `upstream-hash-by`, whose hash never expired."""

_PROTOCOLS: Final[dict[str, Options]] = {
    "HTTP": {},
    "HTTPS": {"tls": {"verify": False}},
    "GRPC": {"protocol": "h2"},
    "GRPCS": {"protocol": "h2", "tls": {"verify": False}},
}
"""The pool options for each value of `backend-protocol`."""

_TIMEOUTS: Final = {
    "proxy-connect-timeout": "connect_timeout",
    "proxy-read-timeout": "response_timeout",
}
"""Maps annotations for time-outs to the options of a pool."""


def one_variable_key(text: str) -> HashKey | None:
    """Return the key of a running node for `upstream-hash-by`; None unless it is one variable.

    Only an import accepts the host, the path, or a combination of variables. A running node serves
    such Ingresses without that hash, so starting to apply it would move their clients.
    """
    variable = sole_variable(text)
    if variable == "request_uri":
        return HashKey({"hash_by": "target"})
    # Unlike a plain hash, a sticky rule moves no client when the Service is scaled.
    rules = [
        {"by": by, **({"name": name} if name else {}), "ttl": HASHED_TTL}
        for by, name in request_parts(variable)
    ]
    return HashKey({"sticky": rules}) if rules else None


def pool_options_of(
    annotations: Annotations, read_hash_key: HashKeyReader = one_variable_key
) -> Options:
    """Return the options for the pools of an Ingress, without their backends.

    Raises:
        RejectedError: the pods cannot be reached in the way that the Ingress asks for.
    """
    pool = {
        **_protocol_options(annotations),
        **_balancing_options(annotations, read_hash_key),
    }
    for name, option in _TIMEOUTS.items():
        if seconds := annotations.number(name):
            pool[option] = _capped_duration(annotations, name, option, seconds)
    pool |= _stream_timeout(annotations)
    if annotations.flag("service-upstream") and "sticky" in pool:
        annotations.warn(
            "service-upstream", "sticky sessions need the addresses of the pods; ignored"
        )
    elif annotations.flag("service-upstream"):
        # This is not an option of the schema: it asks the caller to use the Service's cluster IP.
        pool[SERVICE_UPSTREAM] = True
    return pool


def _stream_timeout(annotations: Annotations) -> Options:
    """Return the option `stream_timeout`, the longest that the transfer of a body may stall.

    nginx has a time-out for each direction, and meshlb has one for both. The send time-out is used
    only if it exceeds both the read time-out and the default.
    """
    read_s = annotations.number("proxy-read-timeout")
    send_s = annotations.number("proxy-send-timeout")
    if send_s and send_s > max(read_s or 0, DEFAULT_STREAM_TIMEOUT_S):
        return {
            "stream_timeout": _capped_duration(
                annotations, "proxy-send-timeout", "stream_timeout", send_s
            )
        }
    if read_s:
        limit_s = option_kind(PoolSettings, "stream_timeout").value_range[1]
        return {"stream_timeout": show_duration(min(read_s, limit_s))}
    return {}


def _capped_duration(annotations: Annotations, name: str, option: str, seconds: int) -> str:
    """Format `seconds`, from the annotation `name`, as a duration within the limit of `option`."""
    limit_s = option_kind(PoolSettings, option).value_range[1]
    # A shortened connect time-out needs no warning: the kernel gives up at about that time anyway.
    if seconds > limit_s and option != "connect_timeout":
        annotations.warn(name, f"is shortened to {show_duration(limit_s)}")
    return show_duration(min(seconds, limit_s))


def _protocol_options(annotations: Annotations) -> Options:
    """Return the pool options for `backend-protocol` and `proxy-ssl-*`."""
    protocol = annotations.text("backend-protocol").upper() or "HTTP"
    if protocol == "FCGI":
        raise RejectedError("backend-protocol", "meshlb does not speak FastCGI", protocol)
    if protocol not in _PROTOCOLS:
        annotations.warn(
            "backend-protocol", f"expected one of {', '.join(_PROTOCOLS)}; pods get HTTP"
        )
    pool = _PROTOCOLS.get(protocol, {})

    # If pods are to be verified by this Secret, `Annotations` has already reported it.
    if "tls" in pool and annotations.has("proxy-ssl-secret") and not annotations.unenforceable_rule:
        annotations.warn("proxy-ssl-secret", "meshlb shows pods no certificate")
    verifies_pods = annotations.text("proxy-ssl-verify") == "on"
    if "tls" not in pool:
        return pool
    if not verifies_pods:
        return {**pool, "tls": {"verify": False, **_sni_option(annotations)}}
    tls = {}
    if server_name := annotations.text("proxy-ssl-name"):
        if fault := schema_error(PoolSettings, "tls.server_name", server_name):
            raise RejectedError("proxy-ssl-name", fault, server_name)
        tls["server_name"] = server_name
    return {**pool, "tls": tls}


def _sni_option(annotations: Annotations) -> Options:
    """Return the TLS option `server_name` (SNI) for pods whose certificates are not verified."""
    if not (name := annotations.text("proxy-ssl-name")):
        return {}
    if annotations.text("proxy-ssl-server-name") != "on":
        advice = f"has no effect without `proxy-ssl-server-name: on`, {AS_IN_NGINX}"
    elif fault := schema_error(PoolSettings, "tls.server_name", name):
        advice = f"{fault}; ignored"
    else:
        return {"server_name": name}
    annotations.warn("proxy-ssl-name", advice)
    return {}


def _balancing_options(annotations: Annotations, read_hash_key: HashKeyReader) -> Options:
    """Return the pool options that choose a pod for a request.

    In order of precedence, they come from `meshlb.io/shared-key`, cookie affinity,
    `upstream-hash-by` and `load-balance`. With cookie affinity, `load-balance` still places new
    sessions.
    """
    if shared_key_options := shared_key_pool_options(annotations):
        for name in filter(annotations.has, ("affinity", "upstream-hash-by", "load-balance")):
            annotations.warn(name, f"has no effect next to `{SHARED_KEY}`")
        return shared_key_options
    pool: Options = {}
    if annotations.text("affinity") == "cookie":
        pool["sticky"] = [_cookie_rule(annotations)]
        _warn_about_session_moves(annotations)
    elif annotations.text("affinity").lower() not in ("", "none", "false"):
        annotations.warn("affinity", "expected cookie; ignored")
    if pool and annotations.has("upstream-hash-by"):
        annotations.warn("upstream-hash-by", f"has no effect next to `affinity`, {AS_IN_NGINX}")
    if not pool and (hash_options := _hash_options(annotations, read_hash_key)):
        return {"balance": "rendezvous", **hash_options}
    if (method := annotations.text("load-balance")) in ("ewma", "least_conn"):
        pool["balance"] = "least-connections"
    elif method not in ("", "round_robin"):
        annotations.warn("load-balance", "expected round_robin or ewma; ignored")
    return pool


def _hash_options(annotations: Annotations, read_hash_key: HashKeyReader) -> Options:
    """Return the pool options for `upstream-hash-by`; empty if a pool cannot hash that key."""
    if not (text := annotations.text("upstream-hash-by")):
        return {}
    variable = text.strip("${}")
    key = read_hash_key(f"${variable}" if re.fullmatch(r"\w+", variable, re.ASCII) else text)
    rules = key.options.get("sticky", ()) if key else ()
    if key is None or not all(_is_valid_name(rule["by"], rule.get("name")) for rule in rules):
        advice = "expected one variable for the address, the URI, a header, a cookie or an argument"
        annotations.warn("upstream-hash-by", f"{advice}; ignored")
        return {}
    if key.warning:
        annotations.warn("upstream-hash-by", key.warning)
    return key.options


def _warn_about_session_moves(annotations: Annotations) -> None:
    """Warn about annotations that ask to move or keep sessions differently from meshlb."""
    if (mode := annotations.text("affinity-mode")) == "balanced":
        annotations.warn(
            "affinity-mode", "new pods get only new sessions, so that nobody loses one"
        )
    elif mode not in ("", "persistent"):
        annotations.warn("affinity-mode", "expected persistent or balanced; ignored")
    if not annotations.flag("session-cookie-change-on-failure", default=True):
        annotations.warn(
            "session-cookie-change-on-failure", "a session moves if its pod cannot be reached"
        )


def _is_valid_name(by: str, name: str | None) -> bool:
    """Return whether `name` is valid in a sticky rule of the kind `by`, such as `cookie`."""
    name_syntax = KINDS[by].name_syntax
    if name is None or name_syntax is None:
        return True
    return not schema_error(PoolSettings, "sticky.*.name", name) and bool(
        name_syntax.is_valid(name)
    )


def _cookie_rule(annotations: Annotations) -> Options:
    """Return the sticky rule for `affinity: cookie`, from the annotations `session-cookie-*`."""
    rule: Options = {"by": "cookie"}
    name = annotations.text("session-cookie-name")
    if name and _is_valid_name("cookie", name):
        rule["name"] = name
    elif name:
        annotations.warn("session-cookie-name", "is not a valid name of a cookie; ignored")

    # Browsers follow Max-Age if a cookie has both, so that annotation comes first.
    for annotation in ("session-cookie-max-age", "session-cookie-expires"):
        if seconds := annotations.number(annotation):
            rule |= {
                "ttl": _capped_duration(annotations, annotation, "sticky.*.ttl", seconds),
                "persistent": True,
            }
            break
        if seconds == 0:
            annotations.warn(annotation, "browsers would delete the cookie at once; ignored")

    if annotations.flag("session-cookie-secure"):
        rule["secure"] = True
    if (same_site := annotations.text("session-cookie-samesite").lower()) in (
        "lax",
        "strict",
        "none",
    ):
        rule["same_site"] = same_site
    elif same_site:
        annotations.warn("session-cookie-samesite", "expected Lax, Strict or None; ignored")

    # Browsers accept a `__Host-` cookie only without a domain, and with the path `/`.
    if domain := annotations.text("session-cookie-domain").removeprefix("."):
        if name.lower().startswith("__host-") or schema_error(
            PoolSettings, "sticky.*.domain", domain
        ):
            annotations.warn("session-cookie-domain", "browsers would reject the cookie; ignored")
        else:
            rule["domain"] = domain
    if (path := annotations.text("session-cookie-path")) not in ("", "/"):
        if fault := schema_error(PoolSettings, "sticky.*.path", path):
            annotations.warn("session-cookie-path", f"{fault}; ignored")
        elif name.lower().startswith("__host-"):
            annotations.warn("session-cookie-path", "browsers would reject the cookie; ignored")
        else:
            rule["path"] = path
    return rule
