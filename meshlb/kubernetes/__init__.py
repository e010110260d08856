"""Kubernetes as a source of backends and of routes.

    api ─▶ mirror ─┬─▶ pods ─▶ terminating_pods  the backends of pools with `discover = "k8s:…"`
                   └─▶ ingresses ─▶ hosts        routes and pools, by `translation`
                           ├─▶ gateway           the same for the Gateway API
                           └─▶ reports ─▶ api    the status of Ingress objects, and Events

Each node has its own watches, and `node.kubernetes` passes the results to the data plane. Decision:
docs/adr/0055-each-node-watches-kubernetes.md.

A site is the routes and certificates of one host name, like a `server` block of nginx. A variable
`obj` holds a Kubernetes object that `kinds` has trimmed to the fields which meshlb reads.
"""
