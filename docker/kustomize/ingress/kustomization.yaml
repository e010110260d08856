# An ingress controller is in front of the nodes. Add it to `trusted_proxies` in node.toml, so that
# the nodes see the client's address.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [ingress.yaml]
patches:
  - target: { kind: Service, name: ^meshlb$ }
    patch: |
      - { op: replace, path: /spec/type, value: ClusterIP }
      - { op: remove, path: /spec/externalTrafficPolicy }
