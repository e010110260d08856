"""Kubernetes as a source of backends and of routes.

    api ─▶ mirror ─┬─▶ pods ─▶ terminating_pods  the backends of pools with `discover = "k8s:…"`
                   └─▶ ingresses ─▶ hosts        routes and pools, by `translation`
                           ├─▶ gateway           the same for the Gateway API
                           └─▶ reports ─▶ api    the status of Ingress objects, and Events

Each node has its own watches. Must not know the data plane or the cluster: `node.kubernetes`
connects them. Decision: docs/adr/0055-each-node-watches-kubernetes.md.
"""
