# A three-node cluster on one host, with a volume per node:
#
#   docker compose -f deploy/compose.yaml up --detach
#   docker compose -f deploy/compose.yaml exec kvd-1 kvctl put greeting hello
#
# The "key" service generates the cluster key and the users' tokens in /etc/kvd, and kvctl in a node's container acts as
# the administrator. The network is internal, so only containers can reach it. Attach your applications to it, and give
# each the endpoints kvd-1:7400,kvd-2:7400,kvd-3:7400, the CA certificate and a token:
#
#   docker compose -f deploy/compose.yaml cp kvd-1:/etc/kvd/cluster.crt .
#   docker compose -f deploy/compose.yaml exec kvd-1 kvctl role grant shop read,write shop/
#   docker compose -f deploy/compose.yaml exec kvd-1 kvctl user add cart --role shop --token
#
# "docker compose down --volumes" deletes the data and the credentials.
name: kvd

x-image: &image
  image: ${KVD_IMAGE:-kvd}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  networks: [kvd]

x-node: &node
  <<: *image
  restart: unless-stopped # also retries until the cluster key exists
  stop_grace_period: 40s
  healthcheck:
    test: [CMD, kvctl, check, ready]
    interval: 10s
    start_period: 1m

x-settings: &settings
  KVD_INITIAL_CLUSTER: kvd-1=kvd-1:7401,kvd-2=kvd-2:7401,kvd-3=kvd-3:7401
  KVD_LISTEN_CLIENT: ":7400"
  KVD_LISTEN_PEER: ":7401"
  KVD_LISTEN_HTTP: ":7402"
  KVD_LISTEN_ETCD: ":2379" # for etcd clients: docs/compatibility/etcd.md
  KVD_CLUSTER_KEY_FILE: /etc/kvd/cluster.key
  KVD_INSECURE: ${KVD_INSECURE:-false} # true lets a cluster without authentication start
  KVD_MAX_MEMORY: ${KVD_MAX_MEMORY:-1GiB} # per node; otherwise each would plan for all of the host's memory
  KVCTL_CA: /etc/kvd/cluster.crt
  KVCTL_TOKEN_FILE: /etc/kvd/admin.token

services:
  key:
    <<: *image
    build: # only here, because Compose would otherwise build the same image once per service
      context: ..
      dockerfile: deploy/Containerfile
    entrypoint: [kvctl]
    command: [cert, create-key, /etc/kvd/cluster.key, --users, --keep] # an existing cluster keeps its key and users
    volumes: ["key:/etc/kvd"]
    tmpfs: [/var/lib/kvd]
  kvd-1:
    <<: *node
    environment: {<<: *settings, KVD_NAME: kvd-1, KVD_ADVERTISE_CLIENT: "kvd-1:7400", KVD_ADVERTISE_HTTP: "kvd-1:7402", KVD_ADVERTISE_ETCD: "kvd-1:2379"}
    volumes: ["kvd-1:/var/lib/kvd", "key:/etc/kvd:ro"]
  kvd-2:
    <<: *node
    environment: {<<: *settings, KVD_NAME: kvd-2, KVD_ADVERTISE_CLIENT: "kvd-2:7400", KVD_ADVERTISE_HTTP: "kvd-2:7402", KVD_ADVERTISE_ETCD: "kvd-2:2379"}
    volumes: ["kvd-2:/var/lib/kvd", "key:/etc/kvd:ro"]
  kvd-3:
    <<: *node
    environment: {<<: *settings, KVD_NAME: kvd-3, KVD_ADVERTISE_CLIENT: "kvd-3:7400", KVD_ADVERTISE_HTTP: "kvd-3:7402", KVD_ADVERTISE_ETCD: "kvd-3:2379"}
    volumes: ["kvd-3:/var/lib/kvd", "key:/etc/kvd:ro"]

networks:
  kvd:
    internal: true

volumes:
  key:
  kvd-1:
  kvd-2:
  kvd-3:
