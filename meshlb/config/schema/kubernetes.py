"""The table `[kubernetes]`: the API server, and which Ingress objects a node serves."""

import re
from pathlib import Path
from typing import Annotated, Any, Final

from pydantic import Field

from meshlb.config.schema.table import Table, if_unset
from meshlb.config.values.kinds import (
    FILE_PATH,
    FLAG,
    KUBERNETES_LABEL,
    NAME_OR_IP,
    host_text,
    public_kind,
    public_text,
    whole_number,
)

# Most kinds of value below are a regular expression, and a description for errors and the manual.
# `public_text` is for values that are not secret; `host_text` also converts the host name to ASCII.
_INGRESS_CLASS: Final = public_text(
    r"[a-z0-9][a-z0-9./-]{0,252}", 'a class of Ingress, such as "nginx"'
)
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
_API_URL: Final = host_text(
    r"https://(?:[A-Za-z0-9._-]{1,253}|\[[0-9A-Fa-f:.]+\])(?::[0-9]{1,5})?(?:/[!$-9A-~]{0,1023})?",
    'a URL that begins with https://, such as "https://10.0.0.1:6443"',
)
_CONTROLLER_NAME: Final = public_text(
    r"[a-z0-9][a-z0-9.-]{0,126}/[A-Za-z0-9/._~-]{1,125}",
    'a domain and a path, such as "meshlb.io/gateway"',
)
_GATEWAY: Final = public_text(
    f"{KUBERNETES_LABEL}/[a-z0-9][a-z0-9.-]{{0,252}}", '"NAMESPACE/NAME", such as "meshlb/meshlb"'
)


def _read_port_range(raw: Any, _: Path) -> str:
    """Check a range of unprivileged ports, such as `20000-29999`, and return it as text."""
    bounds = re.fullmatch(r"([0-9]{4,5})-([0-9]{4,5})", str(raw))
    if bounds is None or not 1024 <= int(bounds[1]) <= int(bounds[2]) <= 65535:
        raise ValueError("not a range of ports")
    return bounds[0]


_PORT_RANGE: Final = public_kind(
    'a range within 1024-65535, such as "20000-29999"', _read_port_range
)


class KubernetesSettings(Table):
    """Access to the API server of [Kubernetes](kubernetes.md), for Ingress objects and pods.

    In a pod, the address and the credentials come from its service account. So a node there that
    only has pools with `discover = "k8s:…"` needs no such table.
    """

    ingress_class: Annotated[str, _INGRESS_CLASS] | None = if_unset("no Ingress is served")
    """The class of the Ingress objects that listeners with [`ingress`](#listeneringress) serve.
    Objects without a class are served too if the IngressClass of this name is the cluster's
    default. Requires `node.data_dir`.

    Unlike ingress-nginx, meshlb chooses objects by the name of their class, ignores topology hints,
    and passes on headers with `_` in their names. It applies the access rule of an
    `ImplementationSpecific` path `/admin` to `/admin.php` too, reads a `*` without `use-regex` as
    any characters, and redirects no host without a certificate to HTTPS. Its redirects keep a final
    `/`, name no default port, leave a path relative, and escape the whole address for a login page.
    Pods get `X-Original-Forwarded-*` only behind trusted proxies. An `ExternalName` that does not
    resolve answers 503, not 502.
    """

    namespaces: tuple[Annotated[str, _NAMESPACE], ...] = Field(
        default=(), json_schema_extra={"shown": "all"}
    )
    """The namespaces whose Ingress objects are served. The node then needs no access to others.

    It starts without those that it may not read, unless that is all of them.
    """

    allow_snippets: Annotated[bool, FLAG] = False
    """Translate the annotations `configuration-snippet` and `server-snippet`, if they have only
    [supported directives](reference/ingress.md#snippets). With `false`, an Ingress that has one is
    rejected. Allow them only if you trust everybody who may write an Ingress: a `server-snippet`
    applies to all paths of its host."""

    config_map: Annotated[str, _CONFIG_MAP] | None = if_unset("the defaults of ingress-nginx")
    """The ConfigMap of ingress-nginx, whose defaults and access rules then apply to all objects. If
    it is deleted, a node keeps its last version; one that has never seen it rejects all objects.
    The role must allow `list` and `watch` for it."""

    shared_hosts: Annotated[bool, FLAG] = True
    """Let objects of any namespace add paths to a host, as ingress-nginx does. With `false`, a host
    belongs to the namespace of the oldest object that has it as a host, as an alias or below a
    wildcard, and the rules of other namespaces for it are rejected."""

    default_certificate: Annotated[str, _SECRET] | None = if_unset("a self-signed one")
    """The Secret with the certificate for clients that get no other one, like ingress-nginx's
    `--default-ssl-certificate`. Listeners with a default certificate of their own keep that."""

    status_service: Annotated[str, _SERVICE] | None = None
    """The Service in front of the nodes. One node copies the addresses of its load balancer into
    the status of each Ingress, where tools such as external-dns read them. Set it only when no
    other controller writes the status of this class."""

    status_addresses: tuple[Annotated[str, NAME_OR_IP], ...] = ()
    """Addresses to write into the status of each Ingress, instead of those of `status_service`."""

    gateway_controller: Annotated[str, _CONTROLLER_NAME] | None = if_unset("no Gateway is served")
    """The `controllerName` of the GatewayClasses whose Gateways the node serves. Requires
    `ingress_class`.

    Listeners speak HTTP, or HTTPS with the mode `Terminate`. meshlb refuses `parametersRef`, fixed
    `addresses`, `infrastructure`, `allowedListeners`, a Gateway's `tls` and a listener's
    `tls.options`.

    A rule is refused if it changes headers for framing or connections, sets or adds `Cookie`,
    or sets `Set-Cookie`. So is one with a header value that has braces like `{host}` or is not
    printable ASCII, a new path with `?` or `#`, a `backoff` above a minute, `exposeHeaders: ["*"]`
    with `allowCredentials`, or an unknown field. Within `backendRefs`, only header filters work,
    and they must be the same for one Service.
    """

    gateway: Annotated[str, _GATEWAY] | None = None
    """The Gateway that stands for the listeners with `ingress`, so that its routes have the address
    of the Ingress objects. It may have one port for HTTP and one for HTTPS."""

    gateway_service: Annotated[str, _SERVICE] | None = if_unset("only `gateway` is served")
    """The Service in front of the nodes. Each other Gateway gets a copy of it in the same
    namespace, and so an address of its own. The role must allow `create`, `patch` and
    `delete` for Services there.

    The copy has the Service's type, source ranges and annotations, except annotations that name one
    address or load balancer. It has neither its labels nor its `loadBalancerIP`, so it may be
    public if only these keep the original private. Such a Gateway may have 8 ports. Its listeners
    have the options of the first one with `ingress`, such as `client_ca`, but no HSTS, and none of
    its certificates, pools or routes, not even routes that refuse clients.
    """

    gateway_ports: Annotated[str, _PORT_RANGE] = "20000-29999"
    """The ports at which nodes listen for these Gateways. No other program may use them. A port
    that becomes free is not used again for an hour."""

    gateways_per_namespace: Annotated[int, whole_number(0, 1_000)] = 16
    """How many Gateways of one namespace get a Service; newer ones are refused. In a cloud, each
    Service of the type `LoadBalancer` costs money."""

    api: Annotated[str, _API_URL] | None = if_unset("the API server of the pod's cluster")
    """The URL of the API server, for a node outside of a pod. Such a node needs a route to the
    addresses of pods."""

    token_file: Annotated[Path, FILE_PATH] | None = if_unset("the pod's service account")
    """A file with the bearer token for the API server. It is read for each request, so it may be
    replaced at any time."""

    ca_file: Annotated[Path, FILE_PATH] | None = if_unset(
        "the pod's, or with `api` the system's CAs"
    )
    """The CA certificates that the API server is verified against. The node reads the file again
    when a connection to the server fails."""
