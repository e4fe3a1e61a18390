# Objects are named after the Helm release, written RELEASE below. See docs/operations/deployment.md.

image:
  # Required. Build deploy/Containerfile and push the image to your registry.
  repository: ""
  # Defaults to the chart's appVersion. Quote a numeric tag, or use --set-string.
  tag: ""
  # Names of Secrets with registry credentials.
  pullSecrets: []

# Number of nodes. Decommission the highest-numbered nodes before you lower it.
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
  #   host  The host itself. Pods may share a host, so use this if you have fewer hosts than pods.
  #         Host names must not exceed 63 characters.
  failureDomain: zone
  # Leave a pod pending rather than spread the pods unevenly across zones.
  requireEvenSpread: false

nodeSelector: {}
tolerations: []

tls:
  enabled: true
  # Secret with cluster.key and cluster.crt from "kvctl cert create-key". Defaults to RELEASE.
  secretName: ""
  # ConfigMap with cluster.crt under the key ca.crt, for backups and Prometheus. Defaults to RELEASE-ca.
  caConfigMap: ""
  # Additional certificate names, such as a load balancer's.
  extraHosts: []

gateways:
  etcd: {enabled: true, port: 2379}
  consul: {enabled: false, port: 8500}
  zookeeper: {enabled: false, port: 2181}

# Serve keys over the HTTP API and in the dashboard even while authentication is disabled.
httpKeys: false

# Additional flags for "kvd start", such as --log-format=json.
extraArgs: []

networkPolicy:
  enabled: true
  # Other namespaces that may connect to every port except the peer port. Include the one that runs Prometheus.
  allowedNamespaces: []

# Continuous backup to S3. deploy/kubernetes/backup.yaml describes the Secrets.
backup:
  enabled: false
  # Secret with the settings from backup.env. Defaults to RELEASE-backup.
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
  # If authentication is enabled, a Secret whose key "token" holds a token with the view role.
  tokenSecretName: ""
