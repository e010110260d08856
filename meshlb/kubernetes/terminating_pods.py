"""Decides which pods are backends and get new sessions, from their conditions in EndpointSlices.

- A pod that is ready gets new sessions at once, as Kubernetes has probed it.
- A terminating pod keeps its sessions for as long as it is `serving`, and gets no new ones.
- If all pods are terminating, they get new sessions too.
- Once a terminating pod has closed its port, requests that a ready pod can take do not wait.
- Any other pod is not a backend.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from meshlb.model import BackendName
from meshlb.upstream.discovery.pod_source import Pod


def is_terminating(conditions: Mapping[str, Any]) -> bool:
    """Return whether the pod of an endpoint with these conditions is terminating."""
    return bool(conditions.get("terminating"))


def is_backend(conditions: Mapping[str, Any]) -> bool:
    """Return whether the pod of an endpoint with these conditions is a backend."""
    is_ready = conditions.get("ready") is not False
    # With `publishNotReadyAddresses`, Kubernetes reports a pod as ready even if it is not serving.
    is_serving = bool(conditions.get("serving", is_ready))
    return is_serving or (is_ready and not is_terminating(conditions))


def as_backends(staying: Iterable[Pod], terminating: Iterable[Pod]) -> list[Pod]:
    """Return one pod for each backend, with the draining ones last.

    Terminating pods drain (get no new sessions), unless there are no others. A pod that is moving
    between two EndpointSlices may be passed twice, even in both arguments; its first entry wins.
    """
    active = sorted(staying)
    leaving = [
        pod._replace(is_draining=bool(active), is_terminating=True) for pod in sorted(terminating)
    ]
    by_name: dict[BackendName, Pod] = {}
    for pod in active + leaving:
        by_name.setdefault(pod.backend_name, pod)
    return list(by_name.values())
