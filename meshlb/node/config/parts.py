"""The parts that keep a node's configuration current, for the status and the admin API."""

from typing import TYPE_CHECKING

from meshlb.config.file import ConfigFile
from meshlb.node.acme.certificates import NodeCertificates
from meshlb.node.config.reloading import Reloader
from meshlb.node.kubernetes import NodeKubernetes
from meshlb.records import dataclass

if TYPE_CHECKING:
    from meshlb.node.config.pushing import ConfigPusher
    from meshlb.node.config.rotations import CredentialRotator


@dataclass(frozen=True, slots=True, kw_only=True)
class ConfigParts:
    """The components that change a node's configuration, during one membership in its cluster.

    Do not cache `reloader.settings`, which a reload replaces.
    """

    file: ConfigFile
    reloader: Reloader
    kubernetes: NodeKubernetes
    certificates: NodeCertificates
    pusher: ConfigPusher | None
    """Gives all nodes the same file; None without a cluster, or on a member that only votes."""
    rotator: CredentialRotator | None
    """Replaces tokens, the Redis password and the CA on all nodes; None without `pusher`."""
