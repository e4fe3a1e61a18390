# See docs/operations/kubernetes.md.

# The name of the objects, written RELEASE below. Defaults to the release name, so set it in a subchart. It cannot be
# changed after installation.
fullnameOverride: ""

image:
  # Required. Build deploy/Containerfile and push the image to your registry.
  repository: ""
  # Defaults to the chart's appVersion. Quote a numeric tag, or use --set-string.
  tag: ""
  # Names of Secrets with registry credentials.
  pullSecrets: []

# Number of nodes. Each shard has three replicas however many nodes there are, and tolerates one failure. To tolerate
# two, use five or more nodes and run "kvctl policy set --replicas 5".
replicas: 3

# Kubernetes does not allow changes to these values after installation.
storage:
  size: 20Gi
  # Defaults to the cluster's default StorageClass.
  className: ""

# kvd derives its memory budget from the memory limit.
resources:
  requests: {cpu: 500m, memory: 2Gi}
  limits: {memory: 2Gi}

zones:
  # The failure domain across which kvd spreads each shard's replicas:
  #   zone  The host's topology.kubernetes.io/zone label (Kubernetes 1.35 or later). Each pod needs its own host.
  #         On earlier versions the zone is empty, so with more pods than zones, one zone may hold a shard's majority.
  #   host  The host itself. Pods may share a host, so use this if you have fewer hosts than pods.
  #         Host names must not exceed 63 characters.
  failureDomain: zone
  # Leave a pod pending rather than spread the pods unevenly across zones.
  requireEvenSpread: false

updates:
  # Start an update even if pods are not ready. Set this to roll out a repair.
  allowUnready: false
  # The termination grace period. If a quorum depends on a deleted pod, it keeps serving until only the 40 seconds for
  # its shutdown remain. Kubernetes cannot shorten that wait once it has begun.
  gracePeriodSeconds: 340
  # Finalize an upgrade once all pods run the new version. You cannot roll back to an earlier version after that.
  finalize: false

# The Jobs that decommission nodes, check readiness and finalize upgrades.
hooks:
  # They need a tool that runs Helm hooks.
  enabled: true
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {cpu: 500m, memory: 128Mi}

# Added to all objects.
commonLabels: {}
commonAnnotations: {}

# These apply to all pods.
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
# If set, replaces the default user and groups (65532). On OpenShift, which assigns them, use {runAsNonRoot: true}.
podSecurityContext: {}
# Overrides fields of each container's restricted security context.
securityContext: {}

# The nodes do not use the Kubernetes API. Use an account for workload identity, so that backups need no S3 keys.
serviceAccount:
  create: false
  # Defaults to RELEASE if create is true.
  name: ""
  annotations: {}

tls:
  # Without TLS, there is no authentication either.
  enabled: true
  # Your own Secret, with the files from "kvctl cert create-key --users cluster.key". By default, a Job generates the
  # Secret RELEASE unless it exists.
  secretName: ""
  # ConfigMap with cluster.crt under the key ca.crt, for Jobs, backups and Prometheus. Defaults to RELEASE-ca.
  # Required only with cert-manager, or for the ServiceMonitor of an open cluster.
  caConfigMap: ""
  # Additional certificate names, such as a load balancer's.
  extraHosts: []
  # Get certificates from cert-manager's CSI driver instead of the cluster key, such as {name: my-ca, kind: Issuer}.
  issuerRef: {}

# The users of a new cluster. Manage them with kvctl after that.
auth:
  #   auto   The users in the Secret, which a generated one has.
  #   true   The users admin, operator, backup and metrics, with admin.token and so on in the Secret, and those below.
  #          Helm rejects this for an existing open cluster.
  #   false  None: any client has full access. The pods of an open cluster start only with this value.
  enabled: auto
  # Additional entries for "kvd start --initial-users". A token-file is a key of the same Secret.
  users: {} # cart: {roles: [shop], token-file: cart.token}
  roles: {} # shop: {read: [shop/], write: [shop/]}

gateways:
  etcd: {enabled: true, port: 2379}
  consul: {enabled: false, port: 8500}
  zookeeper: {enabled: false, port: 2181}

# Serve keys over the HTTP API and in the dashboard even while authentication is disabled.
httpKeys: false

# Additional flags for "kvd start", such as --log-format=json.
extraArgs: []
# Added to the nodes' pods.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# The Service RELEASE-client, for clients outside Kubernetes. Also set tls.extraHosts and networkPolicy.allowedCIDRs.
service:
  enabled: false
  type: ClusterIP
  annotations: {}

networkPolicy:
  enabled: true
  # Other namespaces that may connect to every port except the peer port. Include the one that runs Prometheus.
  allowedNamespaces: []
  # Address ranges that may connect to the same ports.
  allowedCIDRs: []

# Continuous backup to S3. deploy/kubernetes/backup.yaml describes the Secrets.
backup:
  enabled: false
  # s3://BUCKET/PREFIX, and the retention period for it. Credentials come from workload identity, or from the key
  # aws-credentials of the Secret tls.secretName, in the format of ~/.aws/credentials.
  url: ""
  keep: 168h
  # Encrypt with the key backup.key of the Secret tls.secretName or keySecretName.
  encrypted: false
  # Added to the backup and restore pods, such as [{name: AWS_REGION, value: eu-west-1}].
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  # Secret with the settings from backup.env, which is optional if url is set. Defaults to RELEASE-backup.
  secretName: ""
  # Optional Secret with the encryption key. Defaults to RELEASE-backup-key.
  keySecretName: ""
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  # Verifies the backup and restores it into a temporary node.
  check:
    schedule: "20 3 * * 0"
    resources:
      requests: {cpu: 500m, memory: 1Gi}

# Starts a new cluster from a backup. Requires auth.enabled=true, and uses the credentials and resources of backup.
restore:
  # s3://BUCKET/PREFIX
  from: ""
  # The cluster ID from "kvctl backup list", if the location has backups of several.
  cluster: ""
  # The point in time to restore. Defaults to the latest.
  asOf: ""

# Runs this cluster as a standby. deploy/kubernetes/mirror.yaml describes the Secret.
mirror:
  enabled: false
  # Defaults to RELEASE-mirror.
  secretName: ""
  primaryContext: east
  standbyContext: west
  resources:
    requests: {cpu: 100m, memory: 256Mi}

# Requires the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  # Labels that your Prometheus selects ServiceMonitors by.
  labels: {}
  # If you enabled authentication with kvctl, a Secret whose key "token" holds a token with the view role.
  tokenSecretName: ""

# The alerting rules. They cover all clusters, so enable them in one release per Prometheus.
prometheusRule:
  enabled: false
  labels: {}
