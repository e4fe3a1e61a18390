package memory

import (
	"cmp"
	"maps"
	"slices"
	"time"
)

// A transfer is a message that holds memory while it is sent to or received from a client. A client that stops reading or
// sending could hold that memory forever, so it is disconnected, but only if the pool is short of memory:
//
//  1. A reservation that is denied or has to wait calls recordShortage, which schedules closeStalled.
//  2. chooseVictims ranks the stalled connections by the memory that they hold, and picks as many as it takes.
//  3. closeStalled closes them, and runs again after stallCheckInterval while the shortage lasts.
//
// For example, if stalled connections hold 30, 20 and 5 MiB, and the waiters fit once 40 MiB are released, the first two
// are closed and the third stays open.

// A transfer is stalled if its client has read nothing for stallTimeout, or if it has taken maxTransferTime. The second limit
// is for senders, and for clients that read only some of their streams.
const (
	stallTimeout       = 3 * time.Second
	maxTransferTime    = 30 * time.Second
	stallCheckInterval = 250 * time.Millisecond
)

func (t *Transfer) isStalled(now time.Duration) bool {
	if now-t.began >= maxTransferTime {
		return true
	}
	if t.receiving {
		return false
	}
	lastActive := max(t.began, time.Duration(t.conn.lastProgress.Load()))
	if now-lastActive < stallTimeout {
		return false
	}

	// A write to a slow client can block for much longer than stallTimeout, so only the kernel sees its progress.
	if idle, ok := sendQueueIdleTime(t.conn.Conn); ok && idle < stallTimeout {
		t.conn.lastProgress.Store(int64(now - idle))
		return false
	}
	return true
}

// recordShortage schedules a check for stalled clients in a pool. b.mu must be held.
func (b *Budget) recordShortage(p *pool) {
	if !p.checkScheduled {
		p.checkScheduled = true
		time.AfterFunc(stallCheckInterval, func() { b.closeStalled(p) })
	}
}

// closeStalled closes just enough stalled connections to relieve a pool's shortage. It reschedules itself while the
// shortage lasts.
func (b *Budget) closeStalled(p *pool) {
	b.mu.Lock()
	// The pool's capacity has grown if State has shrunk.
	p.serveWaiters()
	victims := p.chooseVictims(b.now())
	b.disconnected += len(victims)
	p.denied = Reservation{}
	p.checkScheduled = false
	if len(p.queues) > 0 || len(p.growers) > 0 || p.isOverdrawn() {
		b.recordShortage(p)
	}
	b.mu.Unlock()

	for _, conn := range victims {
		_ = conn.Close()
	}
}

// isOverdrawn reports whether several transfers keep the pool above its capacity. A single message may exceed it.
func (p *pool) isOverdrawn() bool { return len(p.transfers) > 1 && p.used > p.capacity() }

// isShort reports whether the pool lacks memory for its waiters, which need waitingBytes in total, or for a denied reservation.
func (p *pool) isShort(waitingBytes int) bool {
	if p.isOverdrawn() {
		return true
	}
	if p.denied.bytes > 0 && !p.fits(p.denied.account, p.denied.bytes) {
		return true
	}
	if len(p.growers) > 0 && !p.isHeldByGrowers() && !p.hasSpaceFor(p.growers[0]) {
		return true
	}
	return slices.ContainsFunc(p.queues, func(q *waitQueue) bool { return !p.fits(q.account, waitingBytes) })
}

// chooseVictims returns the stalled connections to close in order to relieve the shortage, largest first.
func (p *pool) chooseVictims(now time.Duration) []*Conn {
	stalledBytes := make(map[*Conn]int)
	for t := range p.transfers {
		if stalledBytes[t.conn] > 0 || t.isStalled(now) {
			stalledBytes[t.conn] += t.held.bytes
		}
	}

	waitingBytes := 0
	for _, q := range p.queues {
		for _, w := range q.waiters {
			waitingBytes += w.bytes
		}
	}

	largestFirst := func(a, b *Conn) int { return cmp.Compare(stalledBytes[b], stalledBytes[a]) }
	stalled := slices.SortedFunc(maps.Keys(stalledBytes), largestFirst)
	for i, conn := range stalled {
		if !p.isShort(waitingBytes) {
			return stalled[:i]
		}
		// Fair shares depend on who holds the memory, so simulate its release until this function returns.
		for t := range conn.transfers {
			if t.pool == p {
				p.charge(t.held.account, -t.held.bytes)
				defer p.charge(t.held.account, t.held.bytes)
			}
		}
	}
	return stalled
}

// Disconnected returns how many connections were closed because they stalled.
func (b *Budget) Disconnected() int {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.disconnected
}
