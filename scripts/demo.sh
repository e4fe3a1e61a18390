#!/usr/bin/env bash
# Demonstrates failover and scale-out: kills a leader of a three-node cluster, then adds a node and two shards under load.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
work=$(mktemp -d)
export KVD_CLUSTER_DIR=$work KVD_CLUSTER_PORT=${KVD_CLUSTER_PORT:-17400}
p=$KVD_CLUSTER_PORT
export KVCTL_ENDPOINTS=127.0.0.1:$p,127.0.0.1:$((p + 10)),127.0.0.1:$((p + 20))
cleanup() {
	for pid in $(jobs -p); do kill "$pid" 2>/dev/null || true; done
	"$root/scripts/cluster.sh" stop >/dev/null 2>&1 || true
	wait
	rm -rf "$work"
}
trap cleanup EXIT
kvctl=$root/bin/kvctl

say() { printf '\n\033[1m%s\033[0m\n' "$*"; }
run() { # with time for an election on a busy host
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

# In a new cluster of four shards, the key "greeting" always hashes to shard 2.
leader=
for _ in $(seq 150); do # it has none while an election is under way
	leader=$("$kvctl" status -o json | tr -d ' \n' | grep -o '"id":2,"leader":"[^"]*"' | field leader) || true
	[ -z "$leader" ] || break
	sleep 0.2
done
say "4. kill -9 $leader, the leader of the key's shard"
"$root/scripts/cluster.sh" kill "${leader#n}"

say "5. The key is still there, and writes still succeed"
TIMEFORMAT='(total time for the get and put, including failover: %R s)'
time {
	run get greeting | cat; echo
	run put greeting "still here"
}
run get greeting | cat; echo

say "6. Restart $leader and let it catch up"
"$root/scripts/cluster.sh" start
run status -o table

say "7. Start writing 1,000 keys per second in the background"
"$kvctl" --timeout 30s bench put --rate 1000 --keys 5000 --duration 10m >"$work/load.txt" &
load=$!

say "8. Start a fourth node, which joins automatically"
"$root/bin/kvd" start --name n4 --data-dir "$work/n4" \
	--listen-client "127.0.0.1:$((p + 30))" --listen-peer "127.0.0.1:$((p + 31))" --listen-http "127.0.0.1:$((p + 32))" \
	--initial-cluster "n1=127.0.0.1:$((p + 1)),n2=127.0.0.1:$((p + 11)),n3=127.0.0.1:$((p + 21))" >"$work/n4.log" 2>&1 &
n4=$!
deadline=$((SECONDS + 60))
until "$kvctl" node list 2>/dev/null | grep -w n4 >/dev/null; do
	if ! kill -0 "$n4" 2>/dev/null || ((SECONDS > deadline)); then
		echo "n4 did not join; last lines of its log:" >&2
		tail -n 3 "$work/n4.log" >&2
		exit 1
	fi
	sleep 0.2
done
echo "n4 joined"

say "9. Add two shards, which take over a third of the keys"
run shard add --count 2 --wait
run shard list -o table

say "10. Stop the load and check that no write failed"
kill "$load"
wait "$load" || true # an interrupted benchmark still prints its results
cat "$work/load.txt"
grep -Eq 'ops [1-9][0-9]* +errors 0 ' "$work/load.txt" || { echo "writes failed while the cluster was growing" >&2; exit 1; }

say "What happened"
cat <<EOF
Each shard is a Raft group with three replicas. The write was on a
majority of disks before it was acknowledged, so it survived the crash. The
remaining nodes elected new leaders, and the client failed over automatically.
The cluster then moved keys to the new shards while it kept serving writes.
EOF
