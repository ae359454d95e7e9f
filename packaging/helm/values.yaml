# See docs/operations/kubernetes.md for installation and operation.

# Build the image from the Containerfile, and push it to a registry that your nodes can reach.
image:
  repository: localhost/pontoon
  tag: "" # Default: the chart's appVersion.
  pullPolicy: IfNotPresent
  pullSecrets: [] # For example, [{ name: registry }].

# Three servers survive the loss of one, and five the loss of two. Run `pontoon remove-server` before you lower this.
replicas: 3

# The first slot of each additional shard. Every shard has `replicas` servers.
# [8192] gives two shards, [4096, 8192, 12288] four.
# This sets `cluster-mode strict`, and can't be undone: read docs/operations/shards.md first.
shards: []
# Databases to pin to a single shard, as "DATABASE:SLOT": ["1:0", "2:8192"].
# Pins are applied just before the first split and can't be changed afterwards.
pins: []
# Confirms that pipelines will be ordered only within a slot. Required for the first split if it spreads any
# database, even an empty one. Database 0 is spread unless you pin it.
acceptReordering: false
# The first split also pins each empty database other than 0. Set this to spread them across the shards instead.
spread: false

# Image for the job that marks the cluster as bootstrapped, so that servers that lose their data never start an empty one.
kubectlImage: registry.k8s.io/kubectl:v1.34.3

# The per-server volume. Kubernetes doesn't allow changing these values after installation.
# Writes fail when less than 1 GiB is free.
storage:
  size: 10Gi
  className: "" # Default: the cluster's default class.

# A server sizes its caches by the memory limit, and leaves room for the largest requests. Below 2Gi, such requests
# can get all servers OOM-killed at once: see docs/operations/memory.md.
resources:
  requests: { cpu: 500m, memory: 2Gi }
  limits: { memory: 2Gi }

# Cluster settings, which a job applies without restarting servers: { db1-bytes-max: 1GiB, db1-eviction: allkeys }
# Removing an entry leaves the setting unchanged.
settings: {}

# Additional `pontoon serve` settings, as environment variables: { PONTOON_LOG_FORMAT: json }
env: {}

# An existing Secret, with the keys `password` (for clients) and `secret` (for servers, as from `pontoon secret`).
# If empty, the chart generates both. Set this if a tool renders the chart with `helm template`, as Argo CD does.
existingSecret: ""

tls:
  # A Secret with the keys tls.crt, tls.key and ca.crt, as created by cert-manager. Clients must then use TLS.
  existingSecret: ""
  # A Secret with a client certificate and its CA (tls.crt, tls.key and ca.crt), for the chart's own jobs and proxies.
  # If you set this, the servers and the shared proxy require a certificate from every client.
  clientSecret: ""
  # A ConfigMap whose ca.crt lists all trusted CAs, as created by trust-manager. It replaces the ca.crt of both Secrets.
  caBundle: ""

# A shared proxy at RELEASE-proxy:6379, for applications that can't have a sidecar: docs/proxy.md#a-shared-proxy
proxy:
  enabled: false
  replicas: 2
  # A Secret with tls.crt and tls.key for the proxy's Service name. Default: tls.existingSecret.
  tlsSecret: ""
  # ClientIP keeps a pod's connections on one proxy. None spreads them over all proxies.
  sessionAffinity: ClientIP
  # Additional `pontoon proxy` settings: { PONTOON_PROXY_SPLIT_COMMANDS: true }
  env: {}
  # A proxy uses at most one core, and by default up to 1 GiB for requests and replies.
  resources:
    requests: { cpu: 100m, memory: 128Mi }
    limits: { memory: 1536Mi }

# required: servers of the same shard never share a node.
# preferred: they may share one if there are too few nodes, as on a laptop.
antiAffinity: required
nodeSelector: {}
tolerations: []
podAnnotations: {}
priorityClassName: ""

# Where the platform assigns user ids, as OpenShift does, set the three ids to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }

stop:
  # Before stopping, a server waits up to this long for all servers to be reachable, caught up and voting.
  waitSeconds: 60
  # It then fails its readiness probe but keeps serving for this long, as does a shared proxy.
  drainSeconds: 5

# Delay between servers during a rolling restart, because DNS may cache a pod's old address for this long.
minReadySeconds: 30

clusterDomain: cluster.local

backup:
  enabled: false
  schedule: "17 3 * * *"
  keep: 14
  size: 50Gi
  className: ""
  existingClaim: "" # Use an existing PersistentVolumeClaim instead of creating one.

# Continuous backup: docs/operations/archive.md
archive:
  url: "" # For example, s3://backups/orders. Leave empty to disable the archiver.
  retention: 7d
  # For example, { AWS_REGION: eu-central-1, PONTOON_ARCHIVE_ENCRYPT_TO: age1... }
  env: {}
  # Either a Secret with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or a service account with a role.
  existingSecret: ""
  serviceAccountName: ""
  # The volume for the spool, which needs room for two backups plus 4 GiB: { persistentVolumeClaim: { claimName: spool } }
  spool: {} # Default: an emptyDir.
  # The archiver needs this much per shard.
  resources:
    requests: { cpu: 100m, memory: 128Mi }

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 10s
  labels: {}

# An example application with a proxy sidecar, which you can use as a template.
example:
  enabled: false
  image: redis:8
