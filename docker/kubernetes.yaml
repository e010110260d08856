# Three nodes in front of the pods of a StatefulSet `app`. Its headless Service is also `app`, with
# a port named `http`. The nodes find the pods through it: `kubectl scale statefulset app` is enough.
#
# In Bash:
#
#   kubectl create secret generic meshlb \
#       --from-file=secret=<(openssl rand -base64 32) --from-file=token=<(openssl rand -hex 32)
#   meshlb make-ca --folder .
#   kubectl create secret generic meshlb-ca --from-file=issuer.pem --from-file=ca.pem
#   rm issuer.pem
#   kubectl apply -f docker/kubernetes.yaml
#   kubectl exec meshlb-0 -- meshlb members
#
# `image` is what docker/Dockerfile builds, in a registry that the cluster can reach. In an IPv6
# cluster the entry point makes the node listen on IPv6; in a dual-stack cluster it uses the family
# of the pod's first address.

apiVersion: v1
kind: Service
metadata:
  name: meshlb
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local # Nodes see the client's address.
  selector: { app: meshlb }
  ports:
    - { name: web, port: 80, targetPort: web }
---
apiVersion: v1
kind: Service
metadata:
  name: meshlb-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true # A node is ready once it has met the others.
  selector: { app: meshlb }
  ports:
    - { name: mesh, port: 7946 }
    - { name: mesh-udp, port: 7946, protocol: UDP }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: meshlb
spec:
  maxUnavailable: 1 # Nodes leave one at a time, also while machines are drained.
  selector:
    matchLabels: { app: meshlb }
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: meshlb
data:
  node.toml: |
    # The entry point of the image fills in ${NODE_NAME} and ${NODE_ADDRESS}.
    [node]
    name = "${NODE_NAME}"
    data_dir = "/var/lib/meshlb"
    shutdown_timeout = "10s"

    [cluster]
    name = "kubernetes"
    bind = "${NODE_ADDRESS}:7946"
    join = ["dns:meshlb-nodes:7946"]
    secrets_file = "/run/secrets/meshlb/secret"

    [admin]
    bind = "0.0.0.0:7900"
    token_file = "/run/secrets/meshlb/token"
    tls = { issuer_file = "/run/secrets/meshlb-ca/issuer.pem" } # Probes and commands in the pod need no TLS.

    [[listener]]
    name = "web"
    bind = "0.0.0.0:8080"
    pool = "app"

    [pool.app]
    discover = "srv:_http._tcp.app"
    sticky = [{ by = "cookie", name = "route", ttl = "2d", persistent = true }]
    health = { path = "/healthz" }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: meshlb
spec:
  serviceName: meshlb-nodes
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: meshlb }
  template:
    metadata:
      labels: { app: meshlb }
    spec:
      terminationGracePeriodSeconds: 30 # Longer than `preStop` and `shutdown_timeout` together.
      securityContext: # With that of the container, it meets the pod security standard `restricted`.
        runAsNonRoot: true
        runAsUser: 7946
        runAsGroup: 7946
        fsGroup: 7946
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app: meshlb } }
      containers:
        - name: meshlb
          image: meshlb
          env:
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: NODE_ADDRESS
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            - { name: MESHLB_TOKEN_FILE, value: /run/secrets/meshlb/token }
          ports:
            - { name: web, containerPort: 8080 }
            - { name: admin, containerPort: 7900 }
            - { name: mesh, containerPort: 7946 }
            - { name: mesh-udp, containerPort: 7946, protocol: UDP }
          lifecycle:
            # New clients keep coming until every machine, and any load balancer in front, knows
            # that the pod is terminating. The node serves them meanwhile, and leaves after that.
            preStop: { exec: { command: [sleep, "10"] } }
          startupProbe: # The node checks all its pins and values before it answers.
            httpGet: { path: /healthz, port: admin }
            periodSeconds: 2
            failureThreshold: 1800
          readinessProbe:
            httpGet: { path: /readyz, port: admin }
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe:
            httpGet: { path: /healthz, port: admin }
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/meshlb }
            - { name: secret, mountPath: /run/secrets/meshlb, readOnly: true }
            - { name: meshlb-ca, mountPath: /run/secrets/meshlb-ca, readOnly: true }
            - { name: run, mountPath: /run/meshlb }
            - { name: tmp, mountPath: /tmp }
            - { name: pins, mountPath: /var/lib/meshlb }
      volumes:
        - { name: config, configMap: { name: meshlb } }
        - { name: secret, secret: { secretName: meshlb, defaultMode: 0440 } }
        # It is optional because a node.toml of yours may have another certificate.
        - { name: meshlb-ca, secret: { secretName: meshlb-ca, defaultMode: 0440, optional: true } }
        - { name: run, emptyDir: {} }
        - { name: tmp, emptyDir: {} }
  volumeClaimTemplates:
    - metadata: { name: pins }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 1Gi } }
