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
from meshlb.kubernetes.gateway.policies import conflict_findings, policies_for
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.secret_files import SecretFiles
from meshlb.kubernetes.translation.objects import Options
from meshlb.records import dataclass

_KIND: Final = "BackendTLSPolicy"
_VALIDATION_FIELDS: Final = {
    "hostname",
    "subjectAltNames",
    "caCertificateRefs",
    "wellKnownCACertificates",
}


@dataclass(frozen=True, slots=True)
class BackendTls:
    """The TLS settings with which meshlb connects to the pods behind a Service's port.

    Attributes:
        options: the `tls` option of their pool; None if there is no valid policy.
        fault: why the pods must get no requests; empty if they may.
        policies: the outcome for each policy that concerns this port, for that policy's status.
    """

    options: Options | None = None
    fault: str = ""
    policies: tuple[PolicyFindings, ...] = ()


def unlisted_marker_id(namespace: str) -> ObjectId:
    """Return the id of a pseudo-object that marks a namespace's policies as unknown.

    The controller stores this marker while it cannot list the BackendTLSPolicies of `namespace`.
    The namespace "" stands for all namespaces.
    """
    return ObjectId("Unlisted", Name(namespace, _KIND))


def backend_tls(service: Name, port: int, lookup: Lookup, files: SecretFiles) -> BackendTls:
    """Return the TLS settings that the BackendTLSPolicies give a Service's port.

    A policy that names the port in `sectionName` takes precedence over one for the whole Service.
    Among policies with the same target, the oldest wins.

    Raises:
        OSError: the file for the CA certificates cannot be written.
    """
    if any(
        lookup.get(*unlisted_marker_id(namespace)) is not None
        for namespace in ("", service.namespace)
    ):
        return BackendTls(
            fault=f"cannot tell whether the Service {service} needs TLS; check that the role of"
            " meshlb allows `list` and `watch` for backendtlspolicies"
        )

    # The ports of the cached Service are pairs of (name, number).
    ports = (lookup.get("Service", service) or {}).get("ports", ())
    port_name = next((name for name, number in ports if number == port), "")
    # The key is a `sectionName`: the name of a port, or "" for the whole Service.
    by_section: dict[str, BackendTls] = {}
    findings: list[PolicyFindings] = []
    for policy, manifest, section in policies_for(_KIND, service, lookup):
        if section and all(section != name for name, _ in ports):
            fault = Fault("TargetNotFound", f"the Service {service} has no port named {section}")
            findings.append(PolicyFindings(policy, manifest, fault))
        elif section in by_section:
            winner = by_section[section].policies[0].id
            findings.append(conflict_findings(policy, manifest, winner))
        elif section in ("", port_name):
            by_section[section] = _translate_policy(policy, manifest, lookup, files)
            findings += by_section[section].policies

    effective = by_section.get(port_name) or by_section.get("") or BackendTls()
    return BackendTls(effective.options, effective.fault, tuple(findings))


def _translate_policy(
    policy: ObjectId, manifest: Object, lookup: Lookup, files: SecretFiles
) -> BackendTls:
    """Translate one policy. An invalid CA reference does not refuse it if another one is usable."""
    ca_file = refusal = reference_fault = None
    try:
        options = _name_options(manifest["spec"])
    except ValueError as error:
        refusal = Fault("Invalid", str(error))
    else:
        if references := manifest["spec"]["validation"].get("caCertificateRefs"):
            ca_file, reference_fault = _write_ca_file(policy.name, references, lookup, files)
            options["ca"] = str(ca_file)
            if reference_fault and ca_file is None:
                refusal = Fault("NoValidCACertificate", reference_fault.message)
    findings = (PolicyFindings(policy, manifest, refusal, reference_fault, ca_file),)
    if refusal:
        return BackendTls(None, f"the {policy} is invalid: {refusal.message}", findings)
    return BackendTls(options, "", findings)


def _name_options(spec: Object) -> Options:
    """Return the options `server_name` and `alt_names` for a policy's `spec`.

    Raises:
        ValueError: the policy is invalid, or has a field that meshlb does not support.
    """
    validation = spec.get("validation") or {}
    unknown_fields = [
        *(spec.keys() - {"targetRefs", "validation", "options"}),
        *(validation.keys() - _VALIDATION_FIELDS),
    ]
    # The keys in `options` are specific to each implementation, and meshlb has none.
    unsupported = [*unknown_fields, *(spec.get("options") or ())]
    if unsupported:
        raise ValueError(f"meshlb does not support {min(unsupported)}; remove it")

    has_ca_references = bool(validation.get("caCertificateRefs"))
    well_known_cas = validation.get("wellKnownCACertificates") or ""
    if (has_ca_references, well_known_cas) not in ((True, ""), (False, "System")):
        raise ValueError("expected either caCertificateRefs, or wellKnownCACertificates: System")

    options = {
        "server_name": validation.get("hostname") or "",
        "alt_names": [
            # The type `Hostname` has its value in the field `hostname`, and `URI` in `uri`.
            alt_name.get(str(alt_name.get("type")).lower()) or ""
            for alt_name in validation.get("subjectAltNames") or ()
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


def _write_ca_file(
    policy: Name, references: list[Object], lookup: Lookup, files: SecretFiles
) -> tuple[Path | None, Fault | None]:
    """Write the CA certificates that a policy's `caCertificateRefs` name to one file.

    Return that file, or None if there are no usable certificates; and the fault of the first
    invalid reference, or None.
    """
    pem_texts = []
    faults = []
    for reference in references:
        name = Name(policy.namespace, reference.get("name", ""))
        if (reference.get("group") or "", reference.get("kind")) != ("", "ConfigMap"):
            kind = f"{reference.get('kind')}.{reference.get('group') or ''}".rstrip(".")
            faults.append(Fault("InvalidKind", f"expected a ConfigMap with CAs, but found {kind}"))
        elif pem_text := (lookup.get("ConfigMap", name) or {}).get("ca.crt"):
            pem_texts.append(pem_text)
        else:
            faults.append(
                Fault("InvalidCACertificateRef", f"there is no ConfigMap {name} with `ca.crt`")
            )

    try:
        path = files.backend_ca_file(policy, tuple(pem_texts)) if pem_texts else None
    except ValueError as error:
        return None, Fault("InvalidCACertificateRef", str(error))
    return path, next(iter(faults), None)
