# Three nodes that serve all Ingress objects of class `nginx`, next to the controller that you have.
#
# First choose one of the components below. Then run these commands in Bash:
#
#   kubectl apply -k docker/kustomize/controller
#   kubectl create secret generic meshlb --namespace meshlb \
#       --from-file=secret=<(openssl rand -base64 32) --from-file=token=<(openssl rand -hex 32)
#   meshlb make-ca --folder .
#   kubectl create secret generic meshlb-ca --namespace meshlb --from-file=issuer.pem --from-file=ca.pem
#   rm issuer.pem
#   kubectl get service meshlb --namespace meshlb
#
# Kustomize cannot make random secrets, so the pods wait for these two. Prometheus needs ca.pem.
# The last command shows the address to try, and then to put into DNS. The nodes change no Ingress
# until you enable `status_service` in node.toml.
#
# The image is what docker/Dockerfile builds. Name a registry that the cluster can reach:
# images: [{ name: meshlb, newName: registry.example/meshlb, newTag: "0.11.0" }]

namespace: meshlb # node.toml names it too.
resources:
  - access.yaml
  - nodes.yaml
  # Enable this in a cluster without ingress-nginx. Until then the class belongs to the old
  # controller, which would stop serving if `kubectl delete -k` removed it.
  # - class.yaml
  # Enable this in a cluster that has the definitions of the Gateway API.
  # - gateway.yaml

# Enable one of these; until then the API server refuses the Service, and leaves an existing one as
# it is. A load balancer publishes every site of the class, whatever address the old controller
# has, so first enable `config_map` in node.toml.
# components: [../cluster-ip]
# components: [../load-balancer]

# When node.toml changes, the pods are replaced one by one.
configMapGenerator:
  - { name: meshlb, files: [node.toml] }
