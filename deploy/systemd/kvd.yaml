# Node configuration. See "kvd start --help" for all settings.
data-dir: /var/lib/kvd

# Each node needs its own name and addresses, and the same initial-cluster as its peers.
# Set them before the first start, or the node bootstraps a single-node cluster.
#
# The cluster key enables TLS. Generate it once, and copy cluster.key and cluster.crt to every host:
#   kvctl cert create-key /etc/kvd/cluster.key && chown kvd /etc/kvd/cluster.key
#cluster-key-file: /etc/kvd/cluster.key
# Enables authentication from the first start: see docs/operations/security.md#initial-users.
#initial-users: /etc/kvd/users.yaml
#name: n1
#listen-client: 10.0.0.1:7400
#listen-peer: 10.0.0.1:7401
#listen-http: 10.0.0.1:7402
#listen-etcd: 10.0.0.1:2379   # for etcd clients
#listen-consul: 10.0.0.1:8500 # for Consul clients
#listen-zookeeper: 10.0.0.1:2181 # for ZooKeeper clients
#initial-cluster:
#  n1: 10.0.0.1:7401
#  n2: 10.0.0.2:7401
#  n3: 10.0.0.3:7401
