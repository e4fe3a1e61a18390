package grpcapi

import (
	"fmt"
	"net"
	"sync"
	"time"
)

const (
	// failedLoginInterval is the minimum interval between audit entries for failed logins and denied pages from one address.
	// Without it, a retry loop would soon push everything else out of the log.
	failedLoginInterval = time.Second
	// maxFailedLoginAddrs bounds the addresses that are tracked individually. All others share one entry. At the limit,
	// addresses that have been idle for failedLoginMemory are evicted.
	maxFailedLoginAddrs = 1024
	failedLoginMemory   = time.Minute
)

// failedLoginLimiter rate-limits audit entries for failed logins, per address. It is safe for concurrent use.
type failedLoginLimiter struct {
	mu     sync.Mutex // guards byAddr
	byAddr map[string]*failedLogins
}

type failedLogins struct {
	lastLogged    time.Time // time of the latest audit entry
	unloggedCount int       // failed logins since then
}

// allow reports whether a failed login from an address should be logged now. If so, note says how many were suppressed.
func (l *failedLoginLimiter) allow(addr string, now time.Time) (note string, ok bool) {
	if host, _, err := net.SplitHostPort(addr); err == nil {
		addr = host
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if l.byAddr == nil {
		l.byAddr = make(map[string]*failedLogins)
	}

	entry := l.byAddr[addr]
	if entry == nil && len(l.byAddr) >= maxFailedLoginAddrs {
		for addr, old := range l.byAddr {
			idle := now.Sub(old.lastLogged)
			nothingPending := idle >= failedLoginInterval && old.unloggedCount == 0
			if idle >= failedLoginMemory || nothingPending {
				delete(l.byAddr, addr)
			}
		}
		if len(l.byAddr) >= maxFailedLoginAddrs {
			addr = "" // the shared entry
			entry = l.byAddr[addr]
		}
	}
	if entry == nil {
		entry = new(failedLogins)
		l.byAddr[addr] = entry
	}

	if !entry.lastLogged.IsZero() && now.Sub(entry.lastLogged) < failedLoginInterval {
		entry.unloggedCount++
		return "", false
	}
	if entry.unloggedCount > 0 {
		note = fmt.Sprintf(" (and %d earlier failures from the same source)", entry.unloggedCount)
	}
	entry.lastLogged = now
	entry.unloggedCount = 0
	return note, true
}
