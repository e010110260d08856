"""Teaches a `Cluster` the kinds of the Gateway API.

Our own definitions accept any content and fill in no defaults, which meshlb must not depend on.
To test with the official ones, name their folder in MESHLB_TEST_GATEWAY_API: it is
`config/crd/experimental` in a checkout of kubernetes-sigs/gateway-api.
"""

import os
from pathlib import Path

import yaml

from tests.peers.harness.child import wait_until
from tests.peers.harness.kubernetes import GROUPS, Cluster, Object, path_of, plural_of

OFFICIAL = os.environ.get("MESHLB_TEST_GATEWAY_API")
KINDS = tuple(kind for kind, group in GROUPS.items() if "/gateway." in group)


def define_gateway_api(cluster: Cluster, kinds: tuple[str, ...] = KINDS) -> None:
    """Create the definitions, and wait until the API server serves them."""
    cluster.create(*map(_definition, kinds))
    wait_until(
        lambda: all(cluster.request("GET", path_of(kind)).is_success for kind in kinds),
        "the API server knows the Gateway API",
    )


def _definition(kind: str) -> Object:
    _, group, version = GROUPS[kind].split("/")
    plural = plural_of(kind)
    if OFFICIAL:
        return dict(yaml.safe_load(Path(OFFICIAL, f"{group}_{plural}.yaml").read_text()))
    anything = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    served = {
        "name": version,
        "served": True,
        "storage": True,
        "schema": {"openAPIV3Schema": anything},
        "subresources": {"status": {}},
    }
    return {
        "kind": "CustomResourceDefinition",
        "metadata": {
            "name": f"{plural}.{group}",
            "annotations": {"api-approved.kubernetes.io": "unapproved, only for tests"},
        },
        "spec": {
            "group": group,
            "names": {"kind": kind, "plural": plural},
            "scope": "Cluster" if kind == "GatewayClass" else "Namespaced",
            "versions": [served],
        },
    }
