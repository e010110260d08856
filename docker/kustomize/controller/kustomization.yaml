# Three nodes that serve all Ingress objects of class `nginx`, next to the controller that you have.
#
#   kubectl apply -k docker/kustomize/controller
#   kubectl create secret generic meshlb --namespace meshlb \
#       --from-literal=secret="$(openssl rand -base64 32)" --from-literal=token="$(openssl rand -hex 32)"
#   kubectl get service meshlb --namespace meshlb
#
# The second command is needed because kustomize cannot make random secrets; the pods wait for it.
# The third shows the address to try, and then to put into DNS. The nodes change no Ingress until
# you enable `status_service` in node.toml.
#
# The image is what docker/Dockerfile builds. Name a registry that the cluster can reach:
# images: [{ name: meshlb, newName: registry.example/meshlb, newTag: "0.4.0" }]

namespace: meshlb # node.toml names it too.
resources:
  - access.yaml
  - nodes.yaml
  # Enable this in a cluster without ingress-nginx. Until then the class belongs to the old
  # controller, which would stop serving if `kubectl delete -k` removed it.
  # - class.yaml
  # Enable this in a cluster that has the definitions of the Gateway API.
  # - gateway.yaml

# When node.toml changes, the pods are replaced one by one.
configMapGenerator:
  - { name: meshlb, files: [node.toml] }
