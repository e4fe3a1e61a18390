package store

import (
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/kvd-io/kvd/internal/shrink"
	"github.com/kvd-io/kvd/store/vfs"
)

const (
	// MaxKeyBytes is the maximum length of a key. The server has a lower limit. This one keeps escaped keys below bbolt's
	// limit of 32 KiB.
	MaxKeyBytes = 8 << 10

	// minIdleTime is how long a store must be idle before a checkpoint writes even a small memtable.
	minIdleTime = time.Second

	// lockTimeout limits the wait for bbolt's file lock. After a process was killed, its lock may remain briefly.
	lockTimeout = 500 * time.Millisecond

	// defaultMmapBytes costs address space, not memory. It is small because some hosts give a process only 512 GiB of address
	// space, and a node may have thousands of stores.
	defaultMmapBytes = 64 << 20

	defaultMaxHistoryDropTime = 20 * time.Millisecond

	// defaultHintBufferBytes is the size at which buffered hints are written. Hints are results of lookups, which make the
	// replay after a crash faster (see hints.go). A crash loses those in the buffer, which are from about 300 puts.
	defaultHintBufferBytes = 16 << 10

	// defaultRewriteMinBytes is the size below which a rewrite is not worth its cost.
	defaultRewriteMinBytes = 64 << 20

	// defaultRewriteFreePercent makes a rewrite free at least as many bytes as it writes.
	defaultRewriteFreePercent = 50
)

// Config configures a store. Path is required.
type Config struct {
	// Path is the data file. Files that will replace it are built in the same directory.
	Path string
	// FS is the file system. The default is vfs.OS.
	FS vfs.FS
	// Budget is shared by all stores of a node. If it is nil, the store creates its own.
	Budget *MemoryBudget
	// Logger defaults to slog.Default().
	Logger *slog.Logger
	// Metrics is shared by all stores of a node. It may be nil.
	Metrics *Metrics
	// Shard is the label for metrics and log lines.
	Shard uint32
	// OnCheckpoint is called after each durable checkpoint with its applied index. The store's background goroutine calls
	// it, without any lock.
	OnCheckpoint func(index uint64)
	// OnFailure is called once, when the store has failed and must no longer be used. The goroutine that noticed the
	// failure calls it, without any lock.
	OnFailure func(error)
	// MmapBytes is the initial size of the memory map, which grows with the file. The default is 64 MiB.
	MmapBytes int64
	// FreeSpace returns how many more bytes of the disk the store may use. known is false if that cannot be determined. A
	// checkpoint waits while it needs more than that. If FreeSpace is nil, no checkpoint waits.
	FreeSpace func() (bytes int64, known bool)
	// SkipsCheckpointQueue lets the store write its checkpoints alongside those of the node's other stores, which can take many
	// seconds each. It is for a store that stays small, and whose checkpoints are waited for.
	SkipsCheckpointQueue bool
	// RewriteMinBytes is the size below which a file is not rewritten. The default is 64 MiB.
	RewriteMinBytes int64
	// RewriteFreePercent is the percentage of free pages at which the file is rewritten. The default is 50.
	RewriteFreePercent int
	// ShrinkLimits is for tests. It reduces the steps of a page, the ranges of cached counts, and the runs of foreign or
	// deleted keys that scans skip.
	ShrinkLimits shrink.Divisor

	// maxHistoryDropTime limits the time that a small checkpoint spends dropping old segments. The default is 20 ms.
	maxHistoryDropTime time.Duration
	// keysPerCountedRange is the number of keys in a new countCache range. The default is 1000.
	keysPerCountedRange int
	// minForeignRun is the number of consecutive foreign keys from which later scans jump over them. The default is 64.
	minForeignRun int
	// minEmptyRange is the number of tombstones at the start of a range from which later batches skip them. The default is 32.
	minEmptyRange int
	// hintBufferBytes is the size at which buffered hints are flushed. The default is 16 KiB.
	hintBufferBytes int

	// onStep is called at each named step of an operation that changes files, so that tests can simulate a crash there.
	onStep func(name string)
	// bboltVersion lets tests simulate another version of bbolt. Empty means the linked version.
	bboltVersion string
}

// Validate returns an error if the configuration cannot be used.
func (c Config) Validate() error {
	if c.Path == "" {
		return errors.New("store config: no path")
	}
	if c.MmapBytes < 0 || c.RewriteMinBytes < 0 {
		return errors.New("store config: negative size")
	}
	if c.RewriteFreePercent < 0 || c.RewriteFreePercent > 100 {
		return fmt.Errorf("store config: %d percent", c.RewriteFreePercent)
	}
	return nil
}

func (c Config) withDefaults() Config {
	if c.FS == nil {
		c.FS = vfs.OS
	}
	if c.Budget == nil {
		c.Budget = NewMemoryBudget(BudgetConfig{})
	}
	if c.Logger == nil {
		c.Logger = slog.Default()
	}
	c.Logger = c.Logger.With("shard", c.Shard)

	if c.MmapBytes == 0 {
		c.MmapBytes = defaultMmapBytes
	}
	if c.RewriteMinBytes == 0 {
		c.RewriteMinBytes = defaultRewriteMinBytes
	}
	if c.RewriteFreePercent == 0 {
		c.RewriteFreePercent = defaultRewriteFreePercent
	}

	if c.OnCheckpoint == nil {
		c.OnCheckpoint = func(uint64) {}
	}
	if c.OnFailure == nil {
		c.OnFailure = func(error) {}
	}

	if c.maxHistoryDropTime == 0 {
		c.maxHistoryDropTime = defaultMaxHistoryDropTime
	}
	if c.keysPerCountedRange == 0 {
		c.keysPerCountedRange = c.ShrinkLimits.Of(defaultKeysPerCountedRange)
	}
	if c.minForeignRun == 0 {
		c.minForeignRun = c.ShrinkLimits.Of(defaultMinForeignRun)
	}
	if c.minEmptyRange == 0 {
		c.minEmptyRange = c.ShrinkLimits.Of(defaultMinEmptyRange)
	}
	if c.hintBufferBytes == 0 {
		c.hintBufferBytes = defaultHintBufferBytes
	}
	if c.bboltVersion == "" {
		c.bboltVersion = linkedBboltVersion()
	}
	if c.onStep == nil {
		c.onStep = func(string) {}
	}
	return c
}
