package bench

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/proto/limits"
)

// Target is the store under load. It must be safe for concurrent use, and must not modify values or retain them after Put
// returns.
type Target interface {
	Put(ctx context.Context, key string, value []byte) error
	// Get performs a linearizable read. A missing key is not an error.
	Get(ctx context.Context, key string) (found bool, err error)
	// GetStale reads key from a replica that may lag behind.
	GetStale(ctx context.Context, key string) (found bool, err error)
	// Transact reads keys and writes keys[:writes] in one interactive transaction.
	Transact(ctx context.Context, keys []string, writes int, value []byte) error
	// PutAll writes keys in a single-request transaction.
	PutAll(ctx context.Context, keys []string, value []byte) error
}

// Operations.
const (
	Put    = "put"
	Get    = "get"
	Mixed  = "mixed"
	Txn    = "txn" // reads some keys and writes them
	PutAll = "put-all"

	// The next three require a SessionOpener. Lock acquires and releases a lock. In LockHandOver, all clients contend for one
	// lock, and the latency is the time between consecutive holders.
	Lock         = "lock"
	LockHandOver = "hand-over"
	KeepAlive    = "keep-alive"
	// Queue passes a message through a Queuer.
	Queue = "queue"
)

// Distributions of operations over keys.
const (
	Uniform = "uniform"
	Zipf    = "zipf"
	// EachKeyOnce visits every key in scattered order before repeating any. It is meant for loading data.
	EachKeyOnce = "each"
)

// Config defaults.
const (
	DefaultPrefix      = "bench/"
	DefaultClients     = 64
	DefaultKeys        = 100_000
	DefaultKeySize     = 16
	DefaultValueSize   = 128
	DefaultReadPercent = 50
	DefaultTxnKeys     = 2
	DefaultTimeout     = 5 * time.Second
	DefaultDuration    = 10 * time.Second
)

// Config limits.
const (
	MaxClients   = 100_000
	MaxKeys      = 100_000_000
	MaxKeySize   = limits.MaxKeyBytes
	MaxKeyBytes  = 4 << 30 // total size of all keys, which are held in memory
	MaxValueSize = 64 << 20
	MaxTxnKeys   = 1000
)

// progressInterval is how often Config.Progress is called.
const progressInterval = 200 * time.Millisecond

// Config describes the load. Zero fields have their default values.
type Config struct {
	Operation   string // Put, Get, or another of the operations
	Stale       bool   // gets may be stale
	ReadPercent int    // percentage of gets in Mixed

	Clients  int           // operations in flight
	Total    int64         // number of operations, or 0 to run for Duration
	Duration time.Duration // how long to keep starting operations, or 0 to run until Total
	// Rate is the number of operations to start per second across all clients (open loop). If an operation has to wait for a
	// client, its latency counts from its scheduled start. If Rate is 0, each client starts an operation when its previous one
	// is done (closed loop).
	Rate float64

	Keys         int
	Prefix       string // common prefix of all keys
	KeySize      int    // in bytes, including the prefix
	ValueSize    int    // bytes; NoValue for empty values
	Distribution string // Uniform, Zipf or EachKeyOnce

	TxnKeys   int                     // keys per transaction
	TxnShards int                     // shards that each transaction spans, or 0 for any number
	ShardOf   func(key string) uint32 // maps a key to its shard
	TxnWrites int                     // how many of its keys a Txn writes after reading them, or 0 for all

	// Timeout is the per-operation timeout. The actual deadline may be up to a second later.
	Timeout time.Duration
	Seed    uint64

	// Progress, if set, is called every progressInterval.
	Progress func(Progress)
}

// NoValue is the ValueSize that selects empty values.
const NoValue = -1

// Progress is a snapshot of a running benchmark.
type Progress struct {
	Done, Errors int64
	Elapsed      time.Duration
	// Fraction is the completed fraction of the run, from 0 to 1.
	Fraction float64
}

func (c Config) withDefaults() Config {
	setDefault := func(field *int, value int) {
		if *field == 0 {
			*field = value
		}
	}

	setDefault(&c.Clients, DefaultClients)
	setDefault(&c.Keys, DefaultKeys)
	setDefault(&c.KeySize, DefaultKeySize)
	setDefault(&c.ValueSize, DefaultValueSize)
	setDefault(&c.ReadPercent, DefaultReadPercent)
	setDefault(&c.TxnKeys, DefaultTxnKeys)
	setDefault(&c.TxnWrites, c.TxnKeys)

	if c.Distribution == "" {
		c.Distribution = Uniform
	}
	if c.Prefix == "" {
		c.Prefix = DefaultPrefix
	}
	if c.Timeout == 0 {
		c.Timeout = DefaultTimeout
	}
	if c.Total == 0 && c.Duration == 0 {
		c.Duration = DefaultDuration
	}
	if c.ValueSize == NoValue {
		c.ValueSize = 0
	}
	return c
}

// Validate reports the first invalid field.
func (c Config) Validate() error {
	c = c.withDefaults()
	between := func(name string, value, low, high int64) error {
		if value < low || value > high {
			return fmt.Errorf("invalid %s %d: must be between %d and %d", name, value, low, high)
		}
		return nil
	}

	maxTxnKeys := int64(MaxTxnKeys)
	if c.Operation == Txn || c.Operation == PutAll {
		maxTxnKeys = min(maxTxnKeys, int64(c.Keys))
	}
	minKeySize := int64(len(c.Prefix) + digits(c.Keys))
	maxKeySize := min(MaxKeySize, MaxKeyBytes/int64(c.Keys))
	errs := []error{
		oneOf("operation", c.Operation, Put, Get, Mixed, Txn, PutAll, Lock, LockHandOver, KeepAlive, Queue),
		oneOf("distribution", c.Distribution, Uniform, Zipf, EachKeyOnce),
		between("clients", int64(c.Clients), 1, MaxClients),
		between("keys", int64(c.Keys), 1, MaxKeys),
		between("key size", int64(c.KeySize), minKeySize, maxKeySize),
		between("value size", int64(c.ValueSize), 0, MaxValueSize),
		between("reads", int64(c.ReadPercent), 0, 100),
		between("keys per transaction", int64(c.TxnKeys), 1, maxTxnKeys),
		between("writes per transaction", int64(c.TxnWrites), 1, int64(c.TxnKeys)),
		between("shards per transaction", int64(c.TxnShards), 0, int64(c.TxnKeys)),
	}
	for _, err := range errs {
		if err != nil {
			return err
		}
	}

	switch {
	case c.Total < 0 || c.Duration < 0:
		return fmt.Errorf("total and duration must not be negative")
	case c.Rate < 0:
		return fmt.Errorf("invalid rate %g: must not be negative", c.Rate)
	case c.Timeout < 0:
		return fmt.Errorf("invalid timeout %s: must be positive", c.Timeout)
	}
	return nil
}

func oneOf(name, value string, allowed ...string) error {
	if !slices.Contains(allowed, value) {
		return fmt.Errorf("invalid %s %q: must be one of %v", name, value, allowed)
	}
	return nil
}

// digits returns the number of decimal digits in the largest key index.
func digits(keys int) int {
	return len(fmt.Sprint(keys - 1))
}
