# Common changes to docker/kubernetes.yaml. Copy this file to `kustomization.yaml` in a folder
# of yours, keep what you need, and run: kubectl apply -k FOLDER

resources: [../meshlb/docker] # In a checkout next to that folder.
namespace: shop

# Instead of a load balancer; at most one of them.
# components: [../meshlb/docker/kustomize/host-port]
# components: [../meshlb/docker/kustomize/ingress]

replicas: [{ name: meshlb, count: 5 }]
images: [{ name: meshlb, newName: registry.example/meshlb, newTag: "0.2" }]

# node.toml is the file from the ConfigMap in docker/kubernetes.yaml, with your pools. When it
# changes, the pods are replaced one by one.
configMapGenerator:
  - { name: meshlb-config, files: [node.toml] }

# Create the first two files with `meshlb keygen --output FILE`, and the others with
# `meshlb make-ca --folder .`. Or omit this, and name existing Secrets in the last lines.
secretGenerator:
  - { name: meshlb, files: [secret, token] }
  - { name: meshlb-ca, files: [issuer.pem, ca.pem] }

patches:
  - target: { kind: Service, name: ^meshlb$ }
    patch: |
      - { op: replace, path: /spec/type, value: NodePort }
      - op: add
        path: /metadata/annotations
        value: { example.com/owner: shop }
  - target: { kind: PodDisruptionBudget }
    patch: |
      - { op: replace, path: /spec/maxUnavailable, value: 2 }
  - target: { kind: StatefulSet }
    patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: { name: meshlb }
      spec:
        template:
          metadata:
            annotations: { example.com/owner: shop }
          spec:
            affinity:
              nodeAffinity:
                requiredDuringSchedulingIgnoredDuringExecution:
                  nodeSelectorTerms:
                    - matchExpressions: [{ key: edge, operator: Exists }]
            containers:
              - name: meshlb
                resources:
                  requests: { cpu: 500m, memory: 256Mi }
                  limits: { memory: 1Gi }
            volumes:
              - { name: config, configMap: { name: meshlb-config } }
              - { name: secret, secret: { secretName: meshlb } }
              - { name: meshlb-ca, secret: { secretName: meshlb-ca } }
