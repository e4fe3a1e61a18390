//go:build !linux

package memory

import (
	"net"
	"time"
)

// sendQueueIdleTime is only implemented on Linux. Elsewhere, only completed writes count as progress.
func sendQueueIdleTime(net.Conn) (idle time.Duration, ok bool) { return 0, false }
