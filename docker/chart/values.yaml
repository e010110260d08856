# A value has the name that it has in the chart of ingress-nginx if it means the same.
# Any name that is not listed here is an error, so nothing is ignored silently.

# The name of all objects. By default it is the release's name, plus `-meshlb` if that lacks it.
fullnameOverride: ""
commonLabels: {}
imagePullSecrets: []

# A Secret of yours with the keys `secret` (see `meshlb keygen`) and `token` (for the admin API).
# With a ServiceMonitor, it also needs a different token in the key `read-token`.
# By default a Job creates one if it is missing. Nothing changes or removes that Secret afterwards.
existingSecret: ""
# A Secret of yours with the CA of the admin API, in the keys `issuer.pem` and `ca.pem` (see
# `meshlb make-ca`). By default a second Job creates one in the same way, also with `existingSecret`.
existingCaSecret: ""
secretJob:
  # By default these Jobs request zero, so that they fit next to the nodes, and have their limits.
  # Set their requests and limits here if a LimitRange of the namespace demands others.
  resources: {}

controller:
  # The image is what docker/Dockerfile builds, in a registry that the cluster can reach.
  image:
    repository: meshlb
    tag: "" # By default, the chart's appVersion.
    digest: ""
    pullPolicy: ""

  # After you lower this, run the commands that `helm upgrade` prints: removed pods remain voters.
  replicaCount: 3
  # The disruption budget. `minAvailable` replaces `maxUnavailable` if you set it.
  maxUnavailable: 1
  minAvailable: ""
  minReadySeconds: 0
  # Pods are spread over zones and machines as far as possible, unless you list constraints here.
  topologySpreadConstraints: []
  nodeSelector: {}
  tolerations: []
  affinity: {}
  # By default the chart makes a class that is above applications.
  priorityClassName: ""
  # There are no limits: a throttled or killed node affects every site. Raise the requests to what
  # `kubectl top pod` shows at your peak.
  resources:
    requests: { cpu: 500m, memory: 384Mi }
  # A terminating pod accepts clients for `preStopSeconds`, until the load balancer has noticed.
  # Its clients then have the rest of the grace period, less 10 seconds, to finish.
  preStopSeconds: 10
  terminationGracePeriodSeconds: 30

  # A new pod gets the pins from the other nodes. With a volume for each pod, sessions also outlast
  # the loss of all pods, or of the only one. Kubernetes cannot change this after the installation.
  # `[redis]` needs it, unless `extraToml.node` has `ephemeral = true`.
  persistence:
    enabled: false
    storageClassName: ""
    size: 1Gi

  # The class of the Ingress objects to serve.
  ingressClass: nginx
  # These two are off so that meshlb can run next to the old controller, which owns the IngressClass
  # and writes its own address into each Ingress. Enable both once it is gone.
  ingressClassResource:
    enabled: false
    name: "" # If set, it replaces `ingressClass`.
    default: false
  publishService:
    enabled: false
    pathOverride: ""

  # Keys of ingress-nginx's ConfigMap; docs/annotations.md lists those that apply.
  config: {}
  # NAMESPACE/NAME of the old controller's ConfigMap, to use in place of `config`.
  existingConfigMap: ""
  allowSnippetAnnotations: false
  extraArgs:
    default-ssl-certificate: "" # NAMESPACE/SECRET

  # Further lines of the nodes' file, as TOML text; see docs/configuration.md. For example,
  # `node: workers = 2`, or `listeners: trusted_proxies = ["10.0.0.0/8"]`.
  # The file is an annotation of each pod, so name secrets by their files, never by their text.
  extraToml:
    node: ""
    kubernetes: ""
    listeners: ""
    tls: ""
    tables: "" # Whole tables, at the end of the file.

  service:
    # ClusterIP, NodePort or LoadBalancer. The last two publish every site of the class, whatever
    # address the old controller has, and without the access rules in its ConfigMap. So you have to
    # choose; only with `ingressClassResource.enabled` is there a default, LoadBalancer.
    type: ""
    annotations: {}
    labels: {}
    externalTrafficPolicy: Local # Nodes see the client's address.
    ipFamilyPolicy: PreferDualStack
    ipFamilies: []
    clusterIP: ""
    externalIPs: []
    loadBalancerClass: ""
    loadBalancerIP: ""
    loadBalancerSourceRanges: []
    enableHttp: true
    enableHttps: true
    ports: { http: 80, https: 443 }
    targetPorts: { http: http, https: https }
    nodePorts: { http: "", https: "" }

  # Objects for the Prometheus Operator. Prometheus gets a token that can only read.
  metrics:
    enabled: true # With `false`, neither object is made.
    serviceMonitor:
      enabled: false
      additionalLabels: {}
      scrapeInterval: 30s
      relabelings: []
      metricRelabelings: []
    prometheusRule:
      enabled: false
      additionalLabels: {}
      rules: [] # In addition to those of alerts.yml.

  annotations: {}
  labels: {}
  podAnnotations: {}
  podLabels: {}
  extraEnvs: []
  extraVolumes: []
  extraVolumeMounts: []
  # These meet the pod security standard `restricted`.
  podSecurityContext:
    runAsNonRoot: true
    runAsUser: 7946
    runAsGroup: 7946
    fsGroup: 7946
    seccompProfile: { type: RuntimeDefault }
  containerSecurityContext:
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities: { drop: [ALL] }

gateway:
  # Serve the Gateway API. If the cluster has its definitions, the chart also makes a GatewayClass,
  # and a Gateway at the address of `controller.service`.
  enabled: true
  annotations: {}
  allowedRoutes:
    namespaces: { from: All }
  # With certificates, such as `[{ name: wildcard }]`, the Gateway also has a listener for HTTPS.
  certificateRefs: []
  # How many further Gateways each namespace may have. Each gets a copy of `controller.service`,
  # which may be a paid load balancer, and which the logins and networks in the ConfigMap do not guard.
  perNamespace: 16

rbac:
  create: true
serviceAccount:
  create: true
  name: ""
  annotations: {}
