{{- $name := include "meshlb.name" . }}
{{- $controller := .Values.controller }}
{{- $service := $controller.service }}
{{- $type := include "meshlb.serviceType" . }}
apiVersion: v1
kind: Service
{{ include "meshlb.metadata" (dict "root" . "labels" $service.labels "annotations" $service.annotations) }}
spec:
  type: {{ $type }}
  {{- include "meshlb.fields" (list 2 (pick $service "ipFamilyPolicy" "ipFamilies" "clusterIP" "externalIPs")) }}
  {{- if or (ne $type "ClusterIP") $service.externalIPs }}
  {{- include "meshlb.fields" (list 2 (pick $service "externalTrafficPolicy")) }}
  {{- end }}
  {{- include "meshlb.fields" (list 2 (pick $service "loadBalancerClass" "loadBalancerIP" "loadBalancerSourceRanges")) }}
  selector: { app: {{ $name }} }
  ports:
    {{- range $port, $enabled := dict "http" $service.enableHttp "https" $service.enableHttps }}
    {{- if $enabled }}
    - name: {{ $port }}
      port: {{ get $service.ports $port }}
      targetPort: {{ get $service.targetPorts $port }}
      {{- with and (ne $type "ClusterIP") (get $service.nodePorts $port) }}
      nodePort: {{ . }}
      {{- end }}
    {{- end }}
    {{- end }}
---
apiVersion: v1
kind: Service
{{ include "meshlb.metadata" (dict "root" . "name" (print $name "-nodes")) }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # A node is ready once it has met the others.
  selector: { app: {{ $name }} }
  ports:
    - { name: mesh, port: 7946 }
    - { name: mesh-udp, port: 7946, protocol: UDP }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "meshlb.metadata" (dict "root" .) }}
spec:
  {{- if toString $controller.minAvailable }}
  minAvailable: {{ $controller.minAvailable }}
  {{- else }}
  maxUnavailable: {{ $controller.maxUnavailable }}
  {{- end }}
  selector:
    matchLabels: { app: {{ $name }} }
{{- if not $controller.priorityClassName }}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
{{ include "meshlb.metadata" (dict "root" . "global" true) }}
value: 1000000 # Above applications, and below the classes of Kubernetes itself.
description: All traffic enters through these pods, so they are scheduled first and evicted last.
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
{{ include "meshlb.metadata" (dict "root" . "labels" $controller.labels "annotations" $controller.annotations) }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ $controller.replicaCount }}
  {{- include "meshlb.fields" (list 2 (pick $controller "minReadySeconds")) }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: {{ $name }} }
  template:
    metadata:
      {{- $labels := dict "app" $name "app.kubernetes.io/name" "meshlb" }}
      labels: {{- merge $labels $controller.podLabels .Values.commonLabels | toYaml | nindent 8 }}
      {{- /*
      node.toml is part of the pod, so a change replaces the pods one by one, and a faulty file stops
      at the first. A shared ConfigMap would reach the others at their next restart.
      */}}
      {{- $file := include "meshlb.toml" . }}
      {{- /* Kubernetes allows 256 KiB for all annotations of a pod together. */}}
      {{- if gt (len $file) 200000 }}
      {{- fail (printf "expected a node.toml of up to 200000 bytes, got %d; shorten controller.extraToml" (len $file)) }}
      {{- end }}
      annotations:
        {{- with $controller.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
        {{- if contains "/run/secrets/meshlb-ca/issuer.pem" $file }}
        meshlb.io/admin-scheme: https
        {{- end }}
        meshlb.io/node.toml: |
          {{- nindent 10 $file }}
    spec:
      # This is longer than `preStop` and `shutdown_timeout` together.
      terminationGracePeriodSeconds: {{ $controller.terminationGracePeriodSeconds }}
      serviceAccountName: {{ include "meshlb.account" . | toYaml }}
      {{- include "meshlb.pod" . }}
      {{- with $controller.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- else }}
      # The scheduler ignores both constraints below on machines that have no zone.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: { matchLabels: { app: {{ $name }} } }
      {{- end }}
      topologySpreadConstraints:
        {{- range $controller.topologySpreadConstraints }}
        - {{ ternary . (merge (dict "labelSelector" (dict "matchLabels" (dict "app" $name))) .) (hasKey . "labelSelector") | toJson }}
        {{- else }}
        {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
        - maxSkew: 1
          topologyKey: {{ . }}
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app: {{ $name }} } }
        {{- end }}
        {{- end }}
      containers:
        - name: meshlb
          {{- include "meshlb.container" . }}
          {{- include "meshlb.fields" (list 10 (pick $controller "resources")) }}
          env:
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: NODE_ADDRESS
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            - { name: MESHLB_TOKEN_FILE, value: /run/secrets/meshlb/token }
            {{- with $controller.extraEnvs }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - { name: http, containerPort: 8080 }
            - { name: https, containerPort: 8443 }
            - { name: admin, containerPort: 7900 }
            - { name: mesh, containerPort: 7946 }
            - { name: mesh-udp, containerPort: 7946, protocol: UDP }
          lifecycle:
            # New clients keep coming until every machine, and any load balancer in front, knows
            # that the pod is terminating. The node serves them meanwhile, and leaves after that.
            preStop: { exec: { command: [sleep, "{{ $controller.preStopSeconds }}"] } }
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
            - { name: node-toml, mountPath: /etc/meshlb }
            - { name: secret, mountPath: /run/secrets/meshlb, readOnly: true }
            - { name: meshlb-ca, mountPath: /run/secrets/meshlb-ca, readOnly: true }
            - { name: run, mountPath: /run/meshlb }
            - { name: tmp, mountPath: /tmp }
            - { name: pins, mountPath: /var/lib/meshlb }
            {{- with $controller.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - name: node-toml
          downwardAPI:
            items:
              - path: node.toml
                fieldRef: { fieldPath: "metadata.annotations['meshlb.io/node.toml']" }
        - { name: secret, secret: { secretName: {{ include "meshlb.secret" . | toYaml }}, defaultMode: 0440 } }
        - { name: meshlb-ca, secret: { secretName: {{ include "meshlb.caSecret" . | toYaml }}, defaultMode: 0440 } }
        - { name: run, emptyDir: {} }
        - { name: tmp, emptyDir: {} }
        {{- with $controller.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  {{- if not $controller.persistence.enabled }}
        # A new pod gets the pins from the other nodes, so no storage class is needed. Sessions
        # are lost only if all pods are deleted at once.
        - { name: pins, emptyDir: {} }
  {{- else }}
  volumeClaimTemplates:
    - metadata: { name: pins }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: {{ $controller.persistence.size }} } }
        {{- include "meshlb.fields" (list 8 (pick $controller.persistence "storageClassName")) }}
  {{- end }}
