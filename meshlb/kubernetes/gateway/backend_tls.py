"""Translates BackendTLSPolicy (GEP-1897) into the `tls` of a pool.

If the policy for a Service's port is invalid, or policies cannot be listed, the port gets no
requests: meshlb falls back neither to plain text nor to a weaker policy.
"""

from pathlib import Path
from typing import Final

from pydantic import ValidationError

from meshlb.config.schema import PoolTlsSettings
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.gateway.objects import Fault, Lookup, ObjectId, PolicyFindings
from meshlb.kubernetes.gateway.policies import conflicted, policies_for
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.secret_files import SecretFiles
from meshlb.kubernetes.translation.objects import Options
from meshlb.records import dataclass

_KIND: Final = "BackendTLSPolicy"
_FIELDS: Final = {"hostname", "subjectAltNames", "caCertificateRefs", "wellKnownCACertificates"}


@dataclass(frozen=True, slots=True)
class BackendTls:
    """How the pods behind a port are reached.

    Attributes:
        options: the `tls` of their pool; None if there is no valid policy.
        fault: why they must get no requests; empty if they may.
        policies: what became of each policy for this port.
    """

    options: Options | None = None
    fault: str = ""
    policies: tuple[PolicyFindings, ...] = ()


def unlisted_in(namespace: str) -> ObjectId:
    """Return the id of the marker that a namespace's policies are unknown; "" means all."""
    return ObjectId("Unlisted", Name(namespace, _KIND))


def backend_tls(service: Name, port: int, lookup: Lookup, files: SecretFiles) -> BackendTls:
    """Return the effect of the policies for a port. One that names the port takes precedence.

    Raises:
        OSError: the file for the CAs cannot be written.
    """
    if any(lookup.get(*unlisted_in(each)) is not None for each in ("", service.namespace)):
        return BackendTls(
            fault=f"cannot tell whether the Service {service} needs TLS; check that the role of"
            " meshlb allows `list` and `watch` for backendtlspolicies"
        )
    ports = (lookup.get("Service", service) or {}).get("ports", ())
    port_name = next((name for name, number in ports if number == port), "")
    by_section: dict[str, BackendTls] = {}
    found: list[PolicyFindings] = []
    for policy, manifest, section in policies_for(_KIND, service, lookup):
        if section and all(section != name for name, _ in ports):
            fault = Fault("TargetNotFound", f"the Service {service} has no port named {section}")
            found.append(PolicyFindings(policy, manifest, fault))
        elif section in by_section:
            found.append(conflicted(policy, manifest, by_section[section].policies[0].id))
        elif section in ("", port_name):
            by_section[section] = _translate(policy, manifest, lookup, files)
            found += by_section[section].policies
    chosen = by_section.get(port_name) or by_section.get("") or BackendTls()
    return BackendTls(chosen.options, chosen.fault, tuple(found))


def _translate(
    policy: ObjectId, manifest: Object, lookup: Lookup, files: SecretFiles
) -> BackendTls:
    ca = refused = unresolved = None
    try:
        options = _names(manifest["spec"])
    except ValueError as error:
        refused = Fault("Invalid", str(error))
    else:
        if references := manifest["spec"]["validation"].get("caCertificateRefs"):
            ca, unresolved = _authorities(policy.name, references, lookup, files)
            options["ca"] = str(ca)
            if unresolved and ca is None:
                refused = Fault("NoValidCACertificate", unresolved.message)
    found = (PolicyFindings(policy, manifest, refused, unresolved, ca),)
    if refused:
        return BackendTls(None, f"the {policy} is invalid: {refused.message}", found)
    return BackendTls(options, "", found)


def _names(spec: Object) -> Options:
    """Return a policy's `server_name` and `alt_names`; raise `ValueError` if it is invalid."""
    asked = spec.get("validation") or {}
    unknown = [*(spec.keys() - {"targetRefs", "validation", "options"}), *(asked.keys() - _FIELDS)]
    if unknown := [*unknown, *(spec.get("options") or ())]:
        raise ValueError(f"meshlb does not support {min(unknown)}; remove it")
    cas = bool(asked.get("caCertificateRefs")), asked.get("wellKnownCACertificates") or ""
    if cas not in ((True, ""), (False, "System")):
        raise ValueError("expected either caCertificateRefs, or wellKnownCACertificates: System")
    options = {
        "server_name": asked.get("hostname") or "",
        "alt_names": [
            each.get(str(each.get("type")).lower()) or ""
            for each in asked.get("subjectAltNames") or ()
        ],
    }
    try:
        PoolTlsSettings.model_validate(options)
    except ValidationError as error:
        raise ValueError(
            "expected a DNS name in hostname, and DNS names or URIs in subjectAltNames, but found"
            f" {error.errors()[0]['input']!r}"
        ) from None
    return options


def _authorities(
    policy: Name, references: list[Object], lookup: Lookup, files: SecretFiles
) -> tuple[Path | None, Fault | None]:
    """Return a file with the CAs of the valid references, and the first invalid one's fault."""
    texts = []
    faults = []
    for each in references:
        name = Name(policy.namespace, each.get("name", ""))
        if (each.get("group") or "", each.get("kind")) != ("", "ConfigMap"):
            kind = f"{each.get('kind')}.{each.get('group') or ''}".rstrip(".")
            faults.append(Fault("InvalidKind", f"expected a ConfigMap with CAs, but found {kind}"))
        elif text := (lookup.get("ConfigMap", name) or {}).get("ca.crt"):
            texts.append(text)
        else:
            faults.append(
                Fault("InvalidCACertificateRef", f"there is no ConfigMap {name} with `ca.crt`")
            )
    try:
        path = files.backend_authorities(policy, tuple(texts)) if texts else None
    except ValueError as error:
        return None, Fault("InvalidCACertificateRef", str(error))
    return path, next(iter(faults), None)
