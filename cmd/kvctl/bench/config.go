package bench

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/proto/limits"
)

// Target is the store under load. Its methods are called by many goroutines at
// once. Values must not be modified or kept after Put returns.
type Target interface {
	Put(ctx context.Context, key string, value []byte) error
	// Get reads key, linearizably. A missing key is no error.
	Get(ctx context.Context, key string) (found bool, err error)
	// GetStale reads key from a replica that may lag behind.
	GetStale(ctx context.Context, key string) (found bool, err error)
	// Transact reads keys and writes the first of them, in one interactive transaction.
	Transact(ctx context.Context, keys []string, writes int, value []byte) error
	// PutAll puts keys in one transaction, in one call.
	PutAll(ctx context.Context, keys []string, value []byte) error
}

// Operations.
const (
	Put    = "put"
	Get    = "get"
	Mixed  = "mixed"
	Txn    = "txn" // reads some keys and writes them
	PutAll = "put-all"

	// The next two need a Target with Sessions. Lock acquires a lock and releases it. In
	// LockHandOver all clients want the same lock, and the latency is the time from one holder to
	// the next.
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
	// EachKeyOnce takes every key once before any key a second time, in a scattered
	// order: for loading.
	EachKeyOnce = "each"
)

// Defaults of a Config.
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

// Bounds of a Config.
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
	Total    int64         // operations to do; 0: as many as Duration allows
	Duration time.Duration // how long to begin operations; 0: until Total is done
	// Rate is the number of operations to start per second across all clients (open loop). If an operation has to wait for a
	// client, its latency counts from its scheduled start. If Rate is 0, each client starts an operation when its previous one
	// is done (closed loop).
	Rate float64

	Keys         int
	Prefix       string // common prefix of all keys
	KeySize      int    // bytes, the prefix included
	ValueSize    int    // bytes; NoValue for empty values
	Distribution string // Uniform, Zipf or EachKeyOnce

	// TxnKeys is the number of keys of a transaction. TxnShards is the number of shards on which they are; 0: any
	// number. ShardOf returns the shard of a key.
	TxnKeys, TxnShards int
	ShardOf            func(key string) uint32
	// A Txn reads all its keys, and writes the first TxnWrites of them; 0: all.
	TxnWrites int

	// Timeout of an operation. An operation may have up to a second more.
	Timeout time.Duration
	Seed    uint64

	// Progress, if set, is called every progressInterval.
	Progress func(Progress)
}

// NoValue is the ValueSize that selects empty values.
const NoValue = -1

// Progress of a run.
type Progress struct {
	Done, Errors int64
	Elapsed      time.Duration
	// Fraction of the run that is over, from 0 to 1.
	Fraction float64
}

func (c Config) withDefaults() Config {
	set := func(field *int, value int) {
		if *field == 0 {
			*field = value
		}
	}

	set(&c.Clients, DefaultClients)
	set(&c.Keys, DefaultKeys)
	set(&c.KeySize, DefaultKeySize)
	set(&c.ValueSize, DefaultValueSize)
	set(&c.ReadPercent, DefaultReadPercent)
	set(&c.TxnKeys, DefaultTxnKeys)
	set(&c.TxnWrites, c.TxnKeys)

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
	for _, err := range []error{
		oneOf("operation", c.Operation, Put, Get, Mixed, Txn, PutAll, Lock, LockHandOver, KeepAlive, Queue),
		oneOf("distribution", c.Distribution, Uniform, Zipf, EachKeyOnce),
		between("clients", int64(c.Clients), 1, MaxClients),
		between("keys", int64(c.Keys), 1, MaxKeys),
		between("key size", int64(c.KeySize), int64(len(c.Prefix)+digits(c.Keys)), min(MaxKeySize, MaxKeyBytes/int64(c.Keys))),
		between("value size", int64(c.ValueSize), 0, MaxValueSize),
		between("reads", int64(c.ReadPercent), 0, 100),
		between("keys per transaction", int64(c.TxnKeys), 1, maxTxnKeys),
		between("writes per transaction", int64(c.TxnWrites), 1, int64(c.TxnKeys)),
		between("shards per transaction", int64(c.TxnShards), 0, int64(c.TxnKeys)),
	} {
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

// digits returns how many decimal digits the numbers in the keys have.
func digits(keys int) int {
	return len(fmt.Sprint(keys - 1))
}
