# Generated from docker/chart by docker/manifests.
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: meshlb
  labels:
    app.kubernetes.io/name: meshlb
value: 1000000 # Above applications, and below the classes of Kubernetes itself.
description: All traffic enters through these pods, so they are scheduled first and evicted last.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: meshlb
  labels:
    app.kubernetes.io/name: meshlb
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: meshlb }
---
apiVersion: v1
kind: Service
metadata:
  name: meshlb
  labels:
    app.kubernetes.io/name: meshlb
spec:
  type: choose-a-component-in-kustomization.yaml
  ipFamilyPolicy: PreferDualStack
  externalTrafficPolicy: Local
  selector: { app: meshlb }
  ports:
    - name: http
      port: 80
      targetPort: http
    - name: https
      port: 443
      targetPort: https
---
apiVersion: v1
kind: Service
metadata:
  name: meshlb-nodes
  labels:
    app.kubernetes.io/name: meshlb
spec:
  clusterIP: None
  publishNotReadyAddresses: true # A node is ready once it has met the others.
  selector: { app: meshlb }
  ports:
    - { name: mesh, port: 7946 }
    - { name: mesh-udp, port: 7946, protocol: UDP }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: meshlb
  labels:
    app.kubernetes.io/name: meshlb
spec:
  serviceName: meshlb-nodes
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: meshlb }
  template:
    metadata:
      labels:
        app: meshlb
        app.kubernetes.io/name: meshlb
    spec:
      # This is longer than `preStop` and `shutdown_timeout` together.
      terminationGracePeriodSeconds: 30
      serviceAccountName: meshlb
      priorityClassName: meshlb
      securityContext:
        fsGroup: 7946
        runAsGroup: 7946
        runAsNonRoot: true
        runAsUser: 7946
        seccompProfile:
          type: RuntimeDefault
      # The scheduler ignores both constraints below on machines that have no zone.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: { matchLabels: { app: meshlb } }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app: meshlb } }
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app: meshlb } }
      containers:
        - name: meshlb
          image: meshlb
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          resources:
            requests:
              cpu: 500m
              memory: 384Mi
          env:
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: NODE_ADDRESS
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            - { name: MESHLB_TOKEN_FILE, value: /run/secrets/meshlb/token }
          ports:
            - { name: http, containerPort: 8080 }
            - { name: https, containerPort: 8443 }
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
        - { name: meshlb-ca, secret: { secretName: meshlb-ca, defaultMode: 0440 } }
        - { name: run, emptyDir: {} }
        - { name: tmp, emptyDir: {} }
        # A new pod gets the pins from the other nodes, so no storage class is needed. Sessions
        # are lost only if all pods are deleted at once.
        - { name: pins, emptyDir: {} }
