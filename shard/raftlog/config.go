package raftlog

import (
	"errors"
	"fmt"
	"log/slog"
	"slices"

	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/shard/latency"
	"github.com/kvd-io/kvd/store/vfs"
)

const (
	// maxCacheBytes bounds the entries that each log keeps in memory; the newest is always kept.
	maxCacheBytes = 16 << 20
	// stallAfter is how long a write may take before the disk is considered stalled.
	stallAfter = timing.StalledWrite
	// A write that takes hungStallFactor times as long as stallAfter is considered hung: it may never complete.
	hungStallFactor = int64(timing.HungWrite / timing.StalledWrite)
)

// Config configures a Factory.
type Config struct {
	// Dir is the node's data directory. Per-shard logs are in Dir/shard-N/log.db, and the shared node log is in Dir/log.
	Dir string
	// Kind selects the log backend. Default: the kind recorded in Dir, or Node if there is none.
	Kind Kind
	FS   vfs.FS // default vfs.OS
	// SegmentBytes is the size of the node log's segment files. Default: nodelog.DefaultSegmentBytes.
	SegmentBytes int64
	// TotalCacheBytes limits the combined cache size of all open logs, which get equal shares. Zero means no limit.
	TotalCacheBytes int64
	Logger          *slog.Logger // default: none
	Metrics         *Metrics     // default: none
	// Latency receives the durations of the writes to all logs. Default: a new window.
	Latency *latency.Window
	// VerifyCommand checks the data of a command that was read from a log of the kind Bolt, which has no checksums of its own.
	VerifyCommand func(data []byte) error
	// OnUnreadable is called if an entry cannot be read, but the log keeps working. It must not block.
	OnUnreadable func()
}

// Validate returns an error if the configuration is invalid.
func (c *Config) Validate() error {
	if c.Dir == "" {
		return errors.New("log: no data directory")
	}
	if c.Kind != "" && !slices.Contains(Kinds, c.Kind) {
		return fmt.Errorf("log: unknown kind %q", c.Kind)
	}
	if c.SegmentBytes < 0 {
		return errors.New("log: negative segment size")
	}
	return nil
}

func (c Config) withDefaults() Config {
	if c.FS == nil {
		c.FS = vfs.OS
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.Metrics == nil {
		c.Metrics = NewMetrics(nil)
	}
	if c.Latency == nil {
		c.Latency = new(latency.Window)
	}
	if c.OnUnreadable == nil {
		c.OnUnreadable = func() {}
	}
	return c
}
