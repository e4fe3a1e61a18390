package memory

import (
	"context"
	"fmt"
	"time"
)

const (
	// waiterBytes is the cost of a waiting request: its goroutine, stream and contexts.
	waiterBytes = 16 << 10
	// A wait ends deadlineMargin before its deadline, or a tenth of the time if that is less, so that the client receives
	// ErrOverloaded and does not time out first.
	deadlineMargin = 100 * time.Millisecond
)

// Reservation is memory that is charged to a user of a consumer. It is not safe for concurrent use. The zero value can only
// be released.
type Reservation struct {
	account
	bytes int
}

// For returns an empty reservation for a user. Each user gets a fair share: see share.WithinFairShare.
func (c *Consumer) For(user string) Reservation { return Reservation{account: account{c, user}} }

// Bytes returns the size of the reservation.
func (r *Reservation) Bytes() int { return r.bytes }

// TryResize sets the size to n bytes if that is possible without waiting, and reports whether it was. Shrinking always
// succeeds.
func (r *Reservation) TryResize(n int) bool { return r.resize(n, n <= r.bytes) }

// TryReadAhead is like TryResize, for data that the client may not read soon. It leaves half of the pool to data that clients
// are waiting for.
func (r *Reservation) TryReadAhead(n int) bool {
	p := r.consumer.poolFor(n)
	if p == nil || n <= r.bytes {
		return r.TryResize(n)
	}
	p.budget.mu.Lock()
	spare := p.used+n-r.bytes <= p.capacity()/2
	p.budget.mu.Unlock()
	return spare && r.TryResize(n)
}

// ForceResize sets the size to n bytes even if that exceeds the budget. It is for memory that is allocated already.
func (r *Reservation) ForceResize(n int) { r.resize(n, true) }

// Release sets the size to 0. The reservation can be used again.
func (r *Reservation) Release() { r.resize(0, true) }

func (r *Reservation) resize(n int, force bool) bool {
	from, to := r.consumer.poolFor(r.bytes), r.consumer.poolFor(n)
	if n == r.bytes || (from == nil && to == nil) {
		r.bytes = n
		return true
	}

	b := r.consumer.budget
	b.mu.Lock()
	defer b.mu.Unlock()

	from.charge(r.account, -r.bytes)
	// A reservation that grows within its pool overtakes the waiters, because they wait for it to finish.
	granted := force || (to.fits(r.account, n) && (from == to || !to.mustQueue(r.account)))
	if !granted {
		from.charge(r.account, r.bytes)
		if to.class == State {
			r.consumer.usage.Rejected++
		} else {
			to.denied = Reservation{r.account, n}
			b.recordShortage(to)
		}
		return false
	}

	to.charge(r.account, n)
	r.bytes = n
	from.serveWaiters()
	return true
}

// Resize sets the size to n bytes, and waits for them if necessary. It releases the reservation before it waits, so that
// growing reservations cannot deadlock: the caller must have dropped the data. It returns ErrTooLarge or ErrOverloaded, and
// the reservation is empty then.
func (r *Reservation) Resize(ctx context.Context, n int) error {
	if r.TryResize(n) {
		return nil
	}
	r.Release()

	c := r.consumer
	if c.class == State {
		return ErrOverloaded
	}
	if n > c.Max() {
		c.budget.mu.Lock()
		defer c.budget.mu.Unlock()
		c.usage.Rejected++
		return fmt.Errorf("%w (it needs %d MiB, and the limit is %d MiB)", ErrTooLarge, n>>20, c.Max()>>20)
	}

	overhead := c.budget.waiting.For(r.user)
	if !overhead.TryResize(waiterBytes) {
		return ErrOverloaded
	}
	defer overhead.Release()

	if deadline, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, deadline.Add(-min(time.Until(deadline)/10, deadlineMargin)))
		defer cancel()
	}
	return r.wait(ctx, n)
}

// Grow is like Resize for a caller that keeps its data while it waits. The data counts as State meanwhile, so that growing
// reservations cannot deadlock. n is capped at Consumer.Max, at which a reservation has its pool almost to itself.
func (r *Reservation) Grow(ctx context.Context, n int) error {
	n = min(n, r.consumer.Max())
	if r.TryResize(n) {
		return nil
	}

	kept := r.consumer.budget.waiting.For(r.user)
	if !kept.TryResize(r.bytes) {
		r.Release()
		return ErrOverloaded
	}
	defer kept.Release()
	return r.Resize(ctx, n)
}

// WithDecoded returns the charge for a request, given its encoded size and the size of its decoded structs. An ordinary
// request's structs are not charged, so that it waits for memory only once, and a small one stays in the reserve.
func WithDecoded(encoded, decoded int) int {
	if decoded <= max(encoded, SmallBytes) {
		return encoded
	}
	return encoded + decoded
}

// wait queues an empty reservation until it is granted n bytes.
func (r *Reservation) wait(ctx context.Context, n int) error {
	c := r.consumer
	b := r.consumer.budget
	p := r.consumer.poolFor(n)
	w := &waiter{bytes: n, granted: make(chan struct{})}

	b.mu.Lock()
	c.usage.Waiting++
	q := p.enqueue(r.account, w)
	p.serveWaiters()
	b.recordShortage(p)
	b.mu.Unlock()

	select {
	case <-w.granted:
	case <-ctx.Done():
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	c.usage.Waiting--
	if p.dequeue(q, w) {
		c.usage.Rejected++
		p.serveWaiters()
		return ErrOverloaded
	}
	r.bytes = n
	return nil
}

// Load reads a value of unknown size, and resizes r to that size. If the value does not fit, Load drops it, waits for the
// memory, and calls read again. The caller releases r, also after an error.
func Load[T any](ctx context.Context, r *Reservation, read func() (value T, bytes int, err error)) (T, error) {
	for {
		value, n, err := read()
		if err != nil || r.TryResize(n) {
			return value, err
		}
		if err := r.Resize(ctx, n); err != nil {
			var none T
			return none, err
		}
	}
}
