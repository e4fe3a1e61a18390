package memory

import "time"

// A client that stops reading a response or sending a request pins the memory reserved for it. Such a reservation is
// registered as a Transfer, both with its connection and with its pool, so that a pool that runs out of memory can find
// the stalled connections (see stall.go).
//
// BeginSend and BeginReceive leave the reservation with the caller. Adopt takes it over, for a response that remains
// queued after its sender has returned.

// Transfer tracks reserved memory that is pinned until a client reads or sends data. A nil Transfer is valid.
type Transfer struct {
	conn      *Conn
	pool      *pool
	receiving bool
	began     time.Duration // see Budget.now
	held      Reservation
	owned     bool // ending the transfer releases held
}

// BeginSend records that r is pinned until the client reads. The caller must end the transfer and release r.
func (c *Conn) BeginSend(r *Reservation) *Transfer { return c.begin(r, Transfer{}) }

// BeginReceive is like BeginSend, for memory that is pinned until the client sends.
func (c *Conn) BeginReceive(r *Reservation) *Transfer { return c.begin(r, Transfer{receiving: true}) }

// Adopt is like BeginSend, but moves the memory from r to the transfer. It is released when the transfer ends, at the latest
// when the connection is closed.
func (c *Conn) Adopt(r *Reservation) *Transfer {
	t := c.begin(r, Transfer{owned: true})
	r.bytes = 0
	return t
}

func (c *Conn) begin(r *Reservation, template Transfer) *Transfer {
	p := r.consumer.poolFor(r.bytes)
	if p == nil {
		return nil
	}

	t := new(template)
	t.conn = c
	t.pool = p
	t.held = *r
	t.began = p.budget.now()
	if c == nil {
		return t
	}

	p.budget.mu.Lock()
	defer p.budget.mu.Unlock()
	if c.transfers == nil { // the connection is closed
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
	if t.owned {
		t.owned = false
		t.pool.charge(t.held.account, -t.held.bytes)
		t.pool.serveWaiters()
	}
}

// now returns the age of the budget, as a monotonic clock.
func (b *Budget) now() time.Duration { return time.Since(b.created) }
