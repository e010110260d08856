"""Kubernetes as a source of backends and of routes.

    api ─▶ mirror ─┬─▶ pods ─▶ terminating_pods  the backends of pools with `discover = "k8s:…"`
                   └─▶ ingresses ─▶ hosts        routes and pools, by `translation`
                           ├─▶ gateway           the same for the Gateway API
                           └─▶ reports ─▶ api    the status of Ingress objects, and Events

Each node has its own watches, and `node.kubernetes` passes the results to the data plane. Decision:
docs/adr/0055-each-node-watches-kubernetes.md.

In this package, a *site* is the routes and certificates of one host name. A *guard* is an access
rule, such as a login or an address list. `obj` is an object as `kinds` has trimmed it.
"""
