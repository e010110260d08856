"""The interface through which the rest of a node uses its ACME certificates.

It imports `meshlb.node.acme.orders` only once a listener has an `acme` table, even if that comes
with a reload. In a node without such a listener, this module does nothing.
"""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.config import Settings
from meshlb.core.configuration.acme_schedule import Issuance, IssuedCertificates
from meshlb.wire.seal import Keyring
lazy from meshlb.cluster.values.replicated_values import ReplicatedValues
lazy from meshlb.node.acme.orders import CERTIFICATES, FILE, TELL_S, CertificateIssuer
lazy from meshlb.store.values.encrypted_values import KeptValues


class NodeCertificates:
    """The ACME certificates of a node, during one membership in its cluster.

    Attributes:
        issuer: obtains the certificates; None until a listener asks for one.
    """

    def __init__(
        self,
        directory: Path,
        mesh: Mesh,
        values: ReplicatedValues | None,
        *,
        keyring: Callable[[], Keyring],
        give_to_listeners: Callable[[IssuedCertificates], None],
    ) -> None:
        """Store the dependencies; nothing happens before `use_settings`.

        Args:
            directory: the data directory of the node.
            mesh: the connection to the other members.
            values: the values that all members share; None for a node without a cluster.
            keyring: returns the keys that encrypt the certificates on this node's disk.
            give_to_listeners: makes all listeners use certificates and answer challenges.
        """
        self._directory = directory
        self._mesh = mesh
        self._values = values
        self._keyring = keyring
        self._give_to_listeners = give_to_listeners
        self._is_wanted = trio.Event()
        self.issuer: CertificateIssuer | None = None

    def use_settings(self, settings: Settings) -> None:
        """Obtain the certificates that these settings ask for."""
        if self.issuer is not None:
            self.issuer.use(settings)
        elif any(
            listener.tls is not None and listener.tls.acme is not None
            for listener in settings.listeners
        ):
            self.issuer = self._new_issuer(settings)
            self._is_wanted.set()

    def _new_issuer(self, settings: Settings) -> CertificateIssuer:
        mesh = self._mesh
        local_copies = KeptValues(self._directory / FILE, self._keyring())
        issuer = CertificateIssuer(
            settings,
            values=local_copies if self._values is None else self._values,
            kept=local_copies,
            show=self._give_to_listeners,
            tell=lambda challenge: mesh.broadcasts.broadcast(
                CERTIFICATES, challenge, timeout_s=TELL_S
            ),
        )
        mesh.broadcasts.handle(CERTIFICATES, issuer.receive)
        return issuer

    def issuances(self) -> Sequence[tuple[tuple[str, ...], Issuance]]:
        """Return, for each wanted certificate, its host names and its last known state."""
        return () if self.issuer is None else self.issuer.known()

    def text_records(self) -> Mapping[str, Sequence[str]]:
        """Return the TXT records with which this node's name server answers challenges."""
        return {} if self.issuer is None else self.issuer.text_records

    def on_secrets_changed(self) -> None:
        """Re-encrypt the certificates on this node's disk after its secrets have changed."""
        if self.issuer is not None:
            self.issuer.seal_with(self._keyring())

    async def run(self, is_serving: trio.Event) -> None:
        """Obtain and renew certificates until cancelled, starting once `is_serving` is set."""
        await self._is_wanted.wait()
        await is_serving.wait()
        assert self.issuer is not None
        await self.issuer.run()
