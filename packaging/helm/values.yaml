# docs/operations/kubernetes.md explains the tasks.

# Build the image from the Containerfile, and push it to a registry that your nodes reach.
image:
  repository: localhost/pontoon
  tag: "" # Default: the chart's appVersion.
  pullPolicy: IfNotPresent
  pullSecrets: [] # Such as [{ name: registry }].

# Three servers survive the loss of one, and five the loss of two. Run `pontoon remove-server` before you lower this.
replicas: 3

# The first slots of further shards, each with `replicas` servers: [8192] gives two shards, [4096, 8192, 12288] four.
# This sets `cluster-mode strict`, and can't be undone: read docs/operations/shards.md first.
shards: []
# Databases that stay in one shard each, as "DATABASE:SLOT": ["1:0", "2:8192"]. They're set just before the first split, and then final.
pins: []
# Accepts that pipelines keep their order only within a slot. The first split needs this if a database without a pin has keys.
acceptReordering: false

# A job with this image records that the cluster exists. From then on, servers without data never begin an empty one.
kubectlImage: registry.k8s.io/kubectl:v1.34.3

# The volume of each server. Kubernetes doesn't allow changes after the installation.
# Writes fail when less than 1 GiB is free.
storage:
  size: 10Gi
  className: "" # Default: the cluster's default class.

# A server sizes its caches by the memory limit, and leaves room for the largest requests. Below 2Gi, such requests
# can get all servers killed at once: see docs/operations/memory.md.
resources:
  requests: { cpu: 500m, memory: 2Gi }
  limits: { memory: 2Gi }

# More settings of `pontoon serve`, as environment variables: { PONTOON_LOG_FORMAT: json }
env: {}

# A Secret of your own, with the keys `password` (for clients) and `secret` (for servers, at least 16 characters).
# Without it, the chart creates random ones. Set this if a tool renders the chart with `helm template`, as Argo CD does.
existingSecret: ""

tls:
  # A Secret with the keys tls.crt, tls.key and ca.crt, as cert-manager writes it. Clients must then use TLS.
  existingSecret: ""

# required: never two servers of a shard on one node. preferred: only if there are too few nodes, as on a laptop.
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
  # Before a server stops, it waits at most this long until all servers answer, have caught up and vote.
  waitSeconds: 60
  # Then it fails its readiness probe, and still serves for this long.
  drainSeconds: 5

# Pause between two servers of a rolling restart. DNS servers may give out a pod's old address for this long.
minReadySeconds: 30

clusterDomain: cluster.local

backup:
  enabled: false
  schedule: "17 3 * * *"
  keep: 14
  size: 50Gi
  className: ""
  existingClaim: "" # A volume of your own, instead of a new one.

# Continuous backup: docs/operations/archive.md
archive:
  url: "" # Such as s3://backups/orders. Without it, no archiver runs.
  retention: 7d
  # Such as { AWS_REGION: eu-central-1, PONTOON_ARCHIVE_ENCRYPT_TO: age1... }
  env: {}
  # Either a Secret with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or a service account with a role.
  existingSecret: ""
  serviceAccountName: ""
  # It needs this much for each shard.
  resources:
    requests: { cpu: 100m, memory: 128Mi }

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 10s
  labels: {}

# An application with the proxy as its sidecar, to try and to copy.
example:
  enabled: false
  image: redis:8
