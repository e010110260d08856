"""Which sessions a pod gets while it is ready, and while it terminates.

- A pod that is ready gets new sessions at once, as Kubernetes has probed it.
- A pod that is terminating keeps its sessions for as long as it serves, and gets no new ones.
- If all pods are terminating, they get new sessions too.
- Any other pod is not a backend.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from meshlb.model import BackendName
from meshlb.upstream.discovery.pod_source import Pod


def is_terminating(conditions: Mapping[str, Any]) -> bool:
    """Return whether the pod of an endpoint with these conditions is terminating."""
    return bool(conditions.get("terminating"))


def serves(conditions: Mapping[str, Any]) -> bool:
    """Return whether the pod of an endpoint with these conditions is a backend."""
    is_ready = conditions.get("ready") is not False
    # With `publishNotReadyAddresses` a pod is ready, whether it serves or not.
    is_serving = bool(conditions.get("serving", is_ready))
    return is_serving or (is_ready and not is_terminating(conditions))


def as_backends(staying: Iterable[Pod], terminating: Iterable[Pod]) -> list[Pod]:
    """Return one pod for each backend, those that get new sessions first.

    A pod that is moving between two slices may be given twice, even as staying and as terminating.
    """
    first = sorted(staying)
    last = [pod._replace(is_draining=bool(first)) for pod in sorted(terminating)]
    by_name: dict[BackendName, Pod] = {}
    for pod in first + last:
        by_name.setdefault(pod.backend_name, pod)
    return list(by_name.values())
