package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

// Sizes of the comparison.
const (
	// hotKeyCount is the number of keys for most rows. They are loaded before the first measurement, so that each get finds
	// its key.
	hotKeyCount  = 100_000
	valueSize    = 128
	millionKeys  = 1_000_000
	bigValueSize = 256
	loadClients  = 1024
)

// row is one comparison of kvd with etcd.
type row struct {
	name  string
	label string
	unary bool // kvd's client does not group calls
	load  bench.Config
	// preload describes the keys that must exist before the measurement. The zero value means the hot keys.
	preload bench.Config
	// comparesLatency rows compare the median latency, where less is better. The others compare the throughput.
	comparesLatency bool
	// wantedRatio is the aim for kvd's result divided by etcd's: a maximum for latency rows, and a minimum for the
	// others.
	wantedRatio float64
	// shards is the shard count of a separate kvd cluster for this row, or 0 to use the shared cluster. A separate cluster is
	// compared with the shared one, and its p99 must not exceed etcd's.
	shards int
	// tool is set if etcd's benchmark tool generates the load.
	tool *toolLoad
	// fleet is set if separate clients generate the load.
	fleet *fleetLoad
}

// selectRows returns the rows that --only names, or all if it names none.
func selectRows(candidates []row, only []string) ([]row, error) {
	return selectByName(candidates, func(r row) string { return r.name }, only)
}

func selectByName[Row any](candidates []Row, nameOf func(Row) string, only []string) ([]Row, error) {
	var names []string
	for _, r := range candidates {
		names = append(names, nameOf(r))
	}
	for _, name := range only {
		if !slices.Contains(names, name) {
			return nil, fmt.Errorf("--only: there is no row %q, only %v", name, names)
		}
	}
	return slices.DeleteFunc(candidates, func(r Row) bool { return len(only) > 0 && !slices.Contains(only, nameOf(r)) }), nil
}

const (
	unitOps = "ops/s"
	unitUS  = "us"
)

func (r row) unit() string {
	if r.comparesLatency {
		return unitUS
	}
	return unitOps
}

func (r row) comparedValue(s sample) float64 {
	if r.comparesLatency {
		return s.Latency.P50
	}
	return s.OpsPerSecond
}

func (r row) isAimReached(ratio float64) bool {
	if r.comparesLatency {
		return ratio <= r.wantedRatio
	}
	return ratio >= r.wantedRatio
}

func hotLoad(operation string, clients int) bench.Config {
	return bench.Config{Operation: operation, Clients: clients, Keys: hotKeyCount, ValueSize: valueSize}
}

func staleLoad(c bench.Config) bench.Config { c.Stale = true; return c }

func millionLoad(c bench.Config) bench.Config {
	c.Prefix = "million/"
	c.Keys = millionKeys
	c.ValueSize = bigValueSize
	return c
}

// rows returns the rows in the order in which they are measured and printed.
func rows() []row {
	return []row{
		{name: "put-1-p50", label: "put, 1 client, p50", load: hotLoad(bench.Put, 1), comparesLatency: true, wantedRatio: 1},
		// Two-phase commit needs two log entries in sequence, where etcd needs one.
		{name: "txn-2x-1-p50", label: "2-shard txn, 1 client, p50", load: txnLoad(1, 2), comparesLatency: true, wantedRatio: 2},
		{name: "put-256", label: "put, 256 clients", load: hotLoad(bench.Put, 256), wantedRatio: 6},
		{name: "put-1024", label: "put, 1,024 clients", load: hotLoad(bench.Put, 1024), wantedRatio: 12},
		{name: "put-256-unary", label: "put, 256 clients, unary", unary: true, load: hotLoad(bench.Put, 256), wantedRatio: 1.7},
		{name: "get-256", label: "linearizable get, 256 clients", load: hotLoad(bench.Get, 256), wantedRatio: 8},
		{name: "get-256-unary", label: "get, 256 clients, unary", unary: true, load: hotLoad(bench.Get, 256), wantedRatio: 1.5},
		{name: "get-stale-256", label: "stale get, 256 clients", load: staleLoad(hotLoad(bench.Get, 256)), wantedRatio: 8},
		{name: "txn-2-256", label: "1-shard txn, 256 clients", load: txnLoad(256, 1), wantedRatio: 4},
		{name: "txn-2x-256", label: "2-shard txn, 256 clients", load: txnLoad(256, 2), wantedRatio: 1.2},
		{name: "stm-64", label: "interactive txn, 64 clients", load: stmLoad(0), wantedRatio: 3},
		{name: "stm-64-1", label: "1-shard interactive txn, 64 clients", load: stmLoad(1), wantedRatio: 3},
		{
			name:        "lease-64",
			label:       "lease keep-alive, 64 clients",
			wantedRatio: 4,
			load:        bench.Config{Operation: bench.KeepAlive, Clients: 64},
		},
		{
			name:        "lock-64",
			label:       "lock and unlock, 64 clients",
			wantedRatio: 4,
			load:        bench.Config{Operation: bench.Lock, Clients: 64, Distribution: bench.EachKeyOnce, Prefix: "lock/"},
		},
		shardsRow(16, 0.9),
		shardsRow(64, 0.8),
		// This row is last, because its keys would slow down the checkpoints of all later rows.
		{
			name:        "put-256-1m",
			label:       "put, 256 clients, Zipf, 1M keys",
			wantedRatio: 3,
			load:        millionLoad(bench.Config{Operation: bench.Put, Clients: 256, Distribution: bench.Zipf}),
			preload:     millionLoad(bench.Config{}),
		},
	}
}

// shardsRow measures the same load as put-256 on a cluster with the given number of shards.
func shardsRow(shards int, aim float64) row {
	return row{
		name:        fmt.Sprintf("put-256-s%d", shards),
		label:       fmt.Sprintf("put, 256 clients, %d shards", shards),
		load:        hotLoad(bench.Put, 256),
		wantedRatio: aim,
		shards:      shards,
	}
}

// txnLoad returns a load of transactions with two puts each. They use the given number of shards, if the system has
// shards.
func txnLoad(clients, shards int) bench.Config {
	c := hotLoad(bench.PutAll, clients)
	c.TxnKeys, c.TxnShards = 2, shards
	return c
}

// stmLoad returns a load of interactive transactions with two reads and a write. They use the given number of shards; 0
// means any.
func stmLoad(shards int) bench.Config {
	return bench.Config{
		Operation: bench.Txn,
		Clients:   64,
		Keys:      1000,
		Prefix:    "stm/",
		ValueSize: valueSize,
		TxnKeys:   2,
		TxnWrites: 1,
		TxnShards: shards,
	}
}

// loadEachOnce changes c to write each of its keys once.
func loadEachOnce(c bench.Config) bench.Config {
	if c.Keys == 0 {
		c.Keys, c.ValueSize = hotKeyCount, valueSize
	}
	c.Operation = bench.Put
	c.Clients = loadClients
	c.Distribution = bench.EachKeyOnce
	c.Total, c.Duration = int64(c.Keys), 0
	c.Timeout = 30 * time.Second
	return c
}
