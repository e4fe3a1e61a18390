// Package singlenode has what tests need that run a node without others in their own process.
//
// This package is not a stable API; see docs/internals/formats.md.
package singlenode

import (
	"time"

	"github.com/kvd-io/kvd/shard"
)

// Timing lets a node elect itself immediately if it is alone in its cluster. Its leader lease can be short even on a busy
// host, because no other node could take over.
var Timing = shard.Timing{
	LeaderLease: 25 * time.Millisecond,
	Silence:     25 * time.Millisecond,
	Heartbeat:   160 * time.Millisecond,
	Election:    160 * time.Millisecond,
	Commit:      30 * time.Millisecond,
}
