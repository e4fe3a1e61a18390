# Three nodes on one machine, each with its own volume:
#
#   docker compose -f deploy/compose.yaml up --detach
#   docker compose -f deploy/compose.yaml exec kvd-1 kvctl put greeting hello
#
# The service "key" makes a secret, from which the nodes make their certificates. The network is
# internal, so that only containers reach it. Give programs that use kvd this network, too, the
# endpoints kvd-1:7400,kvd-2:7400,kvd-3:7400, and the CA, which "docker compose cp" gets from
# kvd-1:/etc/kvd/cluster.crt. "docker compose down --volumes" deletes the data and the secret.
name: kvd

x-image: &image
  image: ${KVD_IMAGE:-kvd}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  networks: [kvd]

x-node: &node
  <<: *image
  restart: unless-stopped # also until the key is there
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
  KVCTL_CA: /etc/kvd/cluster.crt

services:
  key:
    <<: *image
    build: # here alone: Compose builds all services at once, and would make the same image several times
      context: ..
      dockerfile: deploy/Containerfile
    entrypoint: [kvctl]
    command: [cert, create-key, /etc/kvd/cluster.key, --keep]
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
