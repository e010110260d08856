"""The table `[kubernetes]`: the API server, and which Ingress objects a node serves."""

from pathlib import Path
from typing import Annotated, Final

from pydantic import Field

from meshlb.config.schema.table import Table, unset
from meshlb.config.values.kinds import (
    FILE_PATH,
    FLAG,
    KUBERNETES_LABEL,
    NAME_OR_IP,
    host_text,
    public_text,
)

_CLASS: Final = public_text(r"[a-z0-9][a-z0-9./-]{0,252}", 'a class of Ingress, such as "nginx"')
_NAMESPACE: Final = public_text(KUBERNETES_LABEL, 'the name of a namespace, such as "shop"')
_SERVICE: Final = public_text(
    f"{KUBERNETES_LABEL}/{KUBERNETES_LABEL}", '"NAMESPACE/SERVICE", such as "meshlb/meshlb"'
)
_CONFIG_MAP: Final = public_text(
    f"{KUBERNETES_LABEL}/[a-z0-9][a-z0-9.-]{{0,252}}",
    '"NAMESPACE/NAME", such as "ingress-nginx/ingress-nginx-controller"',
)
_SECRET: Final = public_text(
    rf"{KUBERNETES_LABEL}/[a-z0-9][a-z0-9.-]{{0,252}}",
    '"NAMESPACE/SECRET", such as "meshlb/wildcard"',
)
_API: Final = host_text(
    r"https://(?:[A-Za-z0-9._-]{1,253}|\[[0-9A-Fa-f:.]+\])(?::[0-9]{1,5})?(?:/[!$-9A-~]{0,1023})?",
    'a URL that begins with https://, such as "https://10.0.0.1:6443"',
)


class KubernetesSettings(Table):
    """Access to the API server of [Kubernetes](kubernetes.md), for Ingress objects and pods.

    In a pod, the address and the credentials come from its service account. So a node there that
    only has pools with `discover = "k8s:…"` needs no such table.
    """

    ingress_class: Annotated[str, _CLASS] | None = unset("no Ingress is served")
    """The class of the Ingress objects that listeners with [`ingress`](#ingress) serve. Objects
    without a class are served too if the IngressClass of this name is the cluster's default.
    Requires `node.data_dir`."""

    namespaces: tuple[Annotated[str, _NAMESPACE], ...] = Field(
        default=(), json_schema_extra={"shown": "all"}
    )
    """The namespaces whose Ingress objects are served. The node then needs no access to others."""

    allow_snippets: Annotated[bool, FLAG] = False
    """Translate the annotations `configuration-snippet` and `server-snippet`. With `false`, an
    Ingress that has one is rejected. Allow them only if you trust everybody who may write an
    Ingress: a snippet can send requests to any address."""

    config_map: Annotated[str, _CONFIG_MAP] | None = unset("the defaults of ingress-nginx")
    """The ConfigMap of ingress-nginx, whose defaults and guards then apply to all objects. While it
    does not exist, all objects are rejected. The role must allow `list` and `watch` for it."""

    shared_hosts: Annotated[bool, FLAG] = True
    """Let objects of any namespace add paths to a host, as ingress-nginx does. With `false`, a host
    belongs to the namespace of the oldest object that has it as a host, as an alias or below a
    wildcard, and the rules of other namespaces for it are rejected."""

    default_certificate: Annotated[str, _SECRET] | None = unset("a self-signed one")
    """The Secret with the certificate for clients that get no other one, like ingress-nginx's
    `--default-ssl-certificate`. Listeners with a default certificate of their own keep that."""

    status_service: Annotated[str, _SERVICE] | None = None
    """The Service in front of the nodes. One node copies the addresses of its load balancer into
    the status of each Ingress, where tools such as external-dns read them. Set it only when no
    other controller writes the status of this class."""

    status_addresses: tuple[Annotated[str, NAME_OR_IP], ...] = ()
    """Addresses to write into the status of each Ingress, instead of those of `status_service`."""

    api: Annotated[str, _API] | None = unset("the API server of the pod's cluster")
    """The URL of the API server, for a node outside of a pod. Such a node needs a route to the
    addresses of pods."""

    token_file: Annotated[Path, FILE_PATH] | None = unset("the pod's service account")
    """A file with the bearer token for the API server. It is read for each request, so it may be
    replaced at any time."""

    ca_file: Annotated[Path, FILE_PATH] | None = unset("the pod's, or with `api` the system's CAs")
    """The CA certificates that the API server is verified against."""
