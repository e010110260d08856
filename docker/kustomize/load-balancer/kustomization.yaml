# The nodes get the address of a load balancer, which is public in most clouds.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: { kind: Service, name: ^meshlb$ }
    patch: |
      - { op: replace, path: /spec/type, value: LoadBalancer }
