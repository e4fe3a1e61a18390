#!/usr/bin/env bash
# The story of kvd in half a minute: three nodes, a write, kill -9 of a leader,
# the write is still there, and new writes go on.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
work=$(mktemp -d)
export KVD_CLUSTER_DIR=$work KVD_CLUSTER_PORT=${KVD_CLUSTER_PORT:-17400}
p=$KVD_CLUSTER_PORT
export KVCTL_ENDPOINTS=127.0.0.1:$p,127.0.0.1:$((p + 10)),127.0.0.1:$((p + 20))
cleanup() {
	"$root/scripts/cluster.sh" stop >/dev/null 2>&1 || true
	rm -rf "$work"
}
trap cleanup EXIT
kvctl=$root/bin/kvctl

say() { printf '\n\033[1m%s\033[0m\n' "$*"; }
run() { # with time for an election on a busy machine
	printf '$ kvctl %s\n' "$*"
	"$kvctl" --timeout 30s "$@"
}
field() { # KEY: the string value of a key on the standard input's first match
	grep -o "\"$1\": *\"[^\"]*\"" | head -n 1 | sed 's/.*: *"\(.*\)"/\1/'
}

say "1. Start three nodes, each with its own data directory"
"$root/scripts/cluster.sh" start

say "2. Write a key: it is acknowledged once two of the three nodes have synced it"
run put greeting "hello from kvd"
run get greeting | cat; echo

say "3. Show the leader of each shard"
run status -o table

# Of four shards, the second has the key greeting: where a key belongs is for ever.
leader=
for _ in $(seq 150); do # it has none while an election is under way
	leader=$("$kvctl" status -o json | tr -d ' \n' | grep -o '"id":2,"leader":"[^"]*"' | field leader) || true
	[ -z "$leader" ] || break
	sleep 0.2
done
say "4. kill -9 $leader, the leader of the key's shard"
"$root/scripts/cluster.sh" kill "${leader#n}"

say "5. The key is still there, and writes still succeed"
began=$(date +%s%N)
run get greeting | cat; echo
run put greeting "still here"
echo "(total time for the get and put, including failover: $((($(date +%s%N) - began) / 1000000)) ms)"
run get greeting | cat; echo

say "6. Restart $leader and let it catch up"
"$root/scripts/cluster.sh" start
run status -o table

say "What happened"
cat <<EOF
Each shard is a Raft group with a replica on every node. The write was on a
majority of disks before it was acknowledged, so it survived the crash. The
remaining nodes elected new leaders, and the client failed over automatically.
EOF
