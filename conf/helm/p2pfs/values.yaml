image:
  # No image is published: push the one of `make image` to your registry, and name it here.
  repository: localhost/p2pfs
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The number of nodes: 1, or 3 and more. Before you lower it, drain the nodes that go away.
# If you raise it again and they get their old volumes, run `p2pfs-cli drain --cancel` in them.
replicaCount: 3

# A Secret with the keys clusterSecret, accessKey and secretKey. Empty: the chart generates one and keeps it. Tools that
# only render the chart, such as Argo CD, would generate another each time, so they need this.
existingSecret: ""

# Buckets to create.
buckets: []

# Buckets, their settings and access keys, in the format of `p2pfs-cli apply`. Each pod applies them when it starts, and
# a change of `config` replaces the pods in turn.
apply:
  # config: |
  #   [bucket backups]
  #   quota = 500GiB
  #   [key restic]
  #   role = restic
  #   buckets = backups
  #   secret_file = /secrets/s3-keys/restic
  config: ""
  # Secrets to mount, each at /secrets/NAME: [s3-keys]. After changing one, restart the pods.
  secrets: []

tls:
  # A Secret with tls.crt and tls.key. S3, the console and websites then speak only HTTPS. A renewal needs no restart.
  secretName: ""

# An Ingress for each one that has hosts. The controller must meet docs/SECURITY.md: allow bodies of any size and, with
# tls.secretName, connect by HTTPS. Name its addresses in env.P2PFS_GATEWAY_TRUSTED_PROXIES.
ingress:
  s3:
    # For virtual-hosted buckets, add a wildcard: [s3.example.org, "*.s3.example.org"]
    hosts: []
    className: ""
    annotations: {}
    tlsSecretName: ""
  console:
    hosts: []
    className: ""
    annotations: {}
    tlsSecretName: ""

# For the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}
  interval: 30s
  # The alert rules take each job for one cluster, and P2pfsNodeDown looks for this name.
  job: p2pfs
  # A Secret whose key `token` holds a token with the role read. Required.
  tokenSecret: ""
  # With tls.secretName. Empty: trust ca.crt of that Secret, and expect the name SERVICE.NAMESPACE.svc.
  tlsConfig: {}

# Static websites (docs/WEBSITES.md), through a service of their own.
website:
  enabled: false
  domains: []
  port: 80

# A JSON line for each request, on standard output.
accessLog: false

# More options, as environment variables (docs/CONFIGURATION.md): {P2PFS_CLUSTER_PARITY: 4+2}
env: {}

# Volumes for the files that options name. Give a Secret `defaultMode: 0440`: a node refuses what everyone can read.
extraVolumes: []
extraVolumeMounts: []

# Kubernetes does not let an upgrade change these.
persistence:
  data:
    size: 100Gi
    # Empty: the default class.
    storageClass: ""
  # Master keys for encryption by the server. They protect a disk of blocks only if they are on another.
  keys:
    size: 1Gi
    storageClass: ""

service:
  type: ClusterIP
  annotations: {}
  s3Port: 4881
  consolePort: 4880

# required: at most one node on a machine. preferred: also runs on fewer machines, which may then hold all replicas.
antiAffinity: required

podDisruptionBudget:
  enabled: true

resources:
  requests:
    cpu: 250m
    memory: 512Mi

# On OpenShift, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

podAnnotations: {}
nodeSelector: {}
tolerations: []
