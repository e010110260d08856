"""The interface by which a pool gets the pods of a Kubernetes Service.

Each pod becomes a backend. `meshlb.kubernetes.terminating_pods` decides which pods get sessions.
"""

from collections.abc import Collection, Iterable
from typing import NamedTuple, Protocol

from meshlb.config.schema import BackendSettings
from meshlb.config.schema.table import shorten_to_label
from meshlb.config.values.kinds import ServicePort
from meshlb.model import Address, BackendName


class Pod(NamedTuple):
    """A pod of a Service that can take requests."""

    name: str
    ip: str
    port: int
    is_draining: bool = False
    """Whether the pod only keeps its existing sessions, and gets no new ones."""
    is_terminating: bool = False
    """Whether the pod is shutting down; it drains only if its Service has pods that stay."""

    @property
    def backend_name(self) -> BackendName:
        """The name of the backend that stands for this pod."""
        return BackendName(shorten_to_label(self.name))

    @property
    def settings(self) -> BackendSettings:
        """The settings of the backend that stands for this pod."""
        address = Address(self.ip, self.port)
        return BackendSettings.model_construct(name=self.backend_name, address=address)


class PodSource(Protocol):
    """Provides the current pods of Kubernetes Services."""

    async def wait_for(self, sources: Iterable[ServicePort]) -> None:
        """Wait until the pods of these Services are known."""

    def follow(self, sources: Iterable[ServicePort]) -> None:
        """Watch these Services from now on, and no others."""

    def pods(self, source: ServicePort) -> Collection[Pod]:
        """Return the known pods of a Service, one for each backend, the draining ones last."""

    def age_and_fault(self, source: ServicePort) -> tuple[float | None, str]:
        """Return (age of the pod list in seconds, error message) for a Service.

        The age is None if the pods were never listed, and the message is empty if all is well.
        """

    async def fetch(self, source: ServicePort) -> Collection[Pod] | None:
        """Ask the API server for the current pods of a Service; None if it does not answer."""
