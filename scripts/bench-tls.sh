#!/usr/bin/env bash
# Measures the overhead of TLS and authentication on two local three-node clusters: one in plaintext, one with mutual TLS
# and a user with one grant. Runs are interleaved; SECONDS_EACH and ROUNDS set their duration and number.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
make -s -C "$root" build
kvd=$root/bin/kvd kvctl=$root/bin/kvctl work=$(mktemp -d)
pids=()
cleanup() {
	kill "${pids[@]}" 2>/dev/null || true
	wait 2>/dev/null || true
	rm -rf "$work"
}
trap cleanup EXIT

start() { # NAME FIRST_PORT FLAGS...
	local name=$1 port=$2 initial=""
	shift 2
	for i in 1 2 3; do initial+=${initial:+,}n$i=127.0.0.1:$((port + 10 * i + 1)); done
	for i in 1 2 3; do
		local at=$((port + 10 * i))
		"$kvd" start --name "n$i" --data-dir "$work/$name/n$i" --initial-cluster "$initial" "$@" \
			--listen-client "127.0.0.1:$at" --listen-peer "127.0.0.1:$((at + 1))" --listen-http "127.0.0.1:$((at + 2))" \
			>"$work/$name-n$i.log" 2>&1 &
		pids+=($!)
	done
}
mkdir -p "$work/plain" "$work/tls"
"$kvctl" cert create-key "$work/key" >/dev/null
start plain 18000
start tls 18100 --cluster-key-file "$work/key"
plain=(--endpoints "127.0.0.1:18010,127.0.0.1:18020,127.0.0.1:18030")
tls=(--endpoints "127.0.0.1:18110,127.0.0.1:18120,127.0.0.1:18130" --tls-dir "$work/certs/bench")
(cd "$work" && "$kvctl" cert create-client bench --cluster-key-file key && "$kvctl" cert create-client root --cluster-key-file key) >/dev/null
ready() { for _ in $(seq 60); do "$kvctl" "$@" put ready 1 >/dev/null 2>&1 && return; sleep 0.5; done; echo "timed out waiting for the cluster to become ready" >&2; exit 1; }
ready "${plain[@]}"
ready "${tls[@]}"
socket=(--endpoints "unix:$work/tls/n1/admin.sock")
"$kvctl" "${socket[@]}" role grant --raw-prefix bench read,write bench >/dev/null 2>&1
"$kvctl" "${socket[@]}" user add bench --role bench >/dev/null
"$kvctl" "${socket[@]}" user add root --role admin >/dev/null
"$kvctl" "${tls[@]:0:2}" --tls-dir "$work/certs/root" auth on >/dev/null

rate() { "$kvctl" "$@" --duration "${SECONDS_EACH:-5}s" -o json | grep -o '"ops_per_second": *[0-9.]*' | grep -o '[0-9.]*$'; }
median() { sort -n | awk '{a[NR]=$1} END {print a[int((NR+1)/2)]}'; }
printf '%-14s %10s %10s %6s\n' workload plain/s TLS/s ratio
while read -r name flags; do
	: >"$work/p"
	: >"$work/t"
	for _ in $(seq "${ROUNDS:-3}"); do
		# shellcheck disable=SC2086 # several flags
		rate "${plain[@]}" bench $flags >>"$work/p"
		# shellcheck disable=SC2086
		rate "${tls[@]}" bench $flags >>"$work/t"
	done
	awk -v n="$name" -v p="$(median <"$work/p")" -v t="$(median <"$work/t")" 'BEGIN {printf "%-14s %10.0f %10.0f %6.2f\n", n, p, t, t/p}'
done <<-'ROWS'
	put-256 put --clients 256
	put-1024 put --clients 1024
	get-256 get --clients 256 --load --keys 10000
	put-256-unary put --clients 256 --mode unary
	put-16KiB put --clients 64 --value-size 16384 --keys 2000
	ROWS
