apiVersion: v2
name: kvd
description: A sharded, Raft-replicated key-value store that also serves etcd, Consul and ZooKeeper clients
type: application
version: 1.6.0
appVersion: 1.6.0
