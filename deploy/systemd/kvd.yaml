# Node configuration. See "kvd start --help" for all settings.
data-dir: /var/lib/kvd

# A new node does not start until it is configured. Each node needs its own name and addresses, and the same
# initial-cluster as its peers. For a single node on loopback, the name is enough.
#
# A cluster that other hosts can reach needs TLS and users. Generate both once, and copy the new files to every host:
#   kvctl cert create-key --users /etc/kvd/cluster.key && chown kvd /etc/kvd/cluster.key /etc/kvd/*.token
#cluster-key-file: /etc/kvd/cluster.key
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
