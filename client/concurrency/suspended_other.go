//go:build !linux

package concurrency

import "time"

// suspended returns how long the host has been suspended since boot. It is measured only on Linux.
var suspended = func() time.Duration { return 0 }
