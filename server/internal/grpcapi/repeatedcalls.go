package grpcapi

import (
	"sync"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/authz"
)

const (
	// repeatInterval is the window within which a similar request is considered a repetition.
	repeatInterval = 15 * time.Minute
	// maxRememberedCalls bounds the tracked requests. On overflow the table is reset, so each request is logged once more.
	maxRememberedCalls = 1024
)

// repeatedCall identifies a request that a backup or mirror sends periodically while it follows the cluster's changes.
type repeatedCall struct {
	call       string
	user       string
	result     string
	callerAddr string // address with the port, which distinguishes processes
	holdID     uint64
}

// repeatedCalls remembers the calls that backups and mirrors repeat, so that only the first one is in the audit log. It
// is safe for concurrent use.
type repeatedCalls struct {
	mu            sync.Mutex // guards lastCallTimes
	lastCallTimes map[repeatedCall]time.Time
}

// isRepetition reports whether a call repeats an earlier one: it renews or moves a hold on history, or polls the users and
// permissions.
func (c *repeatedCalls) isRepetition(method string, caller *authz.Caller, req any, result string, now time.Time) bool {
	call := repeatedCall{
		call:       method,
		user:       caller.Name(),
		result:     result,
		callerAddr: caller.Addr(),
	}
	switch r := req.(type) {
	case *kvdpb.HoldHistoryRequest:
		call.holdID = r.Id
	case *kvdpb.GetAccessRecordsRequest:
	default:
		return false
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	last, found := c.lastCallTimes[call]
	overflows := !found && len(c.lastCallTimes) >= maxRememberedCalls
	if c.lastCallTimes == nil || overflows {
		c.lastCallTimes = make(map[repeatedCall]time.Time)
	}
	c.lastCallTimes[call] = now
	return found && now.Sub(last) < repeatInterval
}
