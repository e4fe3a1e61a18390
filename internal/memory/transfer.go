package memory

import "time"

// While a pool is short of memory, a connection with a transfer in that pool is closed if its client has read nothing for
// stallTimeout, or if the transfer has taken maxTransferTime. The second limit is for senders, and for clients that read
// only some of their streams.
const (
	stallTimeout       = 3 * time.Second
	maxTransferTime    = 30 * time.Second
	stallCheckInterval = 250 * time.Millisecond
)

// Transfer is a period in which reserved memory waits for a client. A nil Transfer is valid.
type Transfer struct {
	conn      *Conn
	pool      *pool
	receiving bool
	began     time.Duration // see Budget.now
	owned     Reservation   // is released at the end
}

// BeginSend records that r cannot be released until the client reads. The caller ends the transfer, and releases r.
func (c *Conn) BeginSend(r *Reservation) *Transfer { return c.begin(r, Transfer{}) }

// BeginReceive is BeginSend for memory that waits for the client to send.
func (c *Conn) BeginReceive(r *Reservation) *Transfer { return c.begin(r, Transfer{receiving: true}) }

// Adopt is like BeginSend, but moves the memory from r to the transfer. It is released when the transfer ends, at the latest
// when the connection is closed.
func (c *Conn) Adopt(r *Reservation) *Transfer {
	t := c.begin(r, Transfer{owned: *r})
	r.bytes = 0
	return t
}

func (c *Conn) begin(r *Reservation, template Transfer) *Transfer {
	p := r.consumer.poolFor(r.bytes)
	if p == nil {
		return nil
	}
	t := new(template)
	t.conn, t.pool, t.began = c, p, p.budget.now()
	if c == nil {
		return t
	}
	p.budget.mu.Lock()
	defer p.budget.mu.Unlock()
	if c.transfers == nil {
		t.endLocked()
		return nil
	}
	c.transfers[t] = struct{}{}
	p.transfers[t] = struct{}{}
	return t
}

// Progress records that the client has read a part of a transfer.
func (c *Conn) Progress() {
	if c != nil {
		c.lastProgress.Store(int64(c.budget.now()))
	}
}

// End ends the transfer. It is idempotent.
func (t *Transfer) End() {
	if t == nil {
		return
	}
	t.pool.budget.mu.Lock()
	defer t.pool.budget.mu.Unlock()
	t.endLocked()
}

func (t *Transfer) endLocked() {
	if t.conn != nil {
		delete(t.conn.transfers, t)
		delete(t.pool.transfers, t)
	}
	if t.owned.bytes > 0 {
		t.pool.charge(t.owned.account, -t.owned.bytes)
		t.owned.bytes = 0
		t.pool.serveWaiters()
	}
}

func (t *Transfer) isStalled(now time.Duration) bool {
	if now-t.began >= maxTransferTime {
		return true
	}
	return !t.receiving && now-max(t.began, time.Duration(t.conn.lastProgress.Load())) >= stallTimeout
}

// now returns the age of the budget, as a monotonic clock.
func (b *Budget) now() time.Duration { return time.Since(b.created) }

// recordShortage schedules a check for stalled clients in a pool. b.mu must be held.
func (b *Budget) recordShortage(p *pool) {
	if !p.checkScheduled {
		p.checkScheduled = true
		time.AfterFunc(stallCheckInterval, func() { b.closeStalled(p) })
	}
}

// closeStalled closes the connections with a stalled transfer in a pool. It repeats while the pool has waiters.
func (b *Budget) closeStalled(p *pool) {
	stalled := make(map[*Conn]struct{})
	now := b.now()
	b.mu.Lock()
	for t := range p.transfers {
		if t.isStalled(now) {
			stalled[t.conn] = struct{}{}
		}
	}
	b.disconnected += len(stalled)
	// The pool's capacity has grown if State has shrunk.
	p.serveWaiters()
	p.checkScheduled = false
	if len(p.queues) > 0 {
		b.recordShortage(p)
	}
	b.mu.Unlock()
	for conn := range stalled {
		_ = conn.Close()
	}
}

// Disconnected returns how many connections were closed because they stalled.
func (b *Budget) Disconnected() int {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.disconnected
}
