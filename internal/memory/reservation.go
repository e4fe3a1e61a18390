package memory

import (
	"context"
	"fmt"
	"time"
)

const (
	// waiterBytes is the cost of a waiting request: its goroutine, stream and contexts.
	waiterBytes = 16 << 10
	// A wait gives up deadlineMargin before its deadline, or a tenth of the remaining time if that is shorter, so that the
	// client receives ErrOverloaded instead of timing out.
	deadlineMargin = 100 * time.Millisecond
)

// Reservation is memory that is charged to a user of a consumer. It is not safe for concurrent use. The zero value can only
// be released.
type Reservation struct {
	account
	bytes int
}

// For returns an empty reservation for a user. Each user gets a fair share: see share.WithinFairShare.
func (c *Consumer) For(user string) Reservation {
	return Reservation{account: account{consumer: c, user: user}}
}

// Bytes returns the size of the reservation.
func (r *Reservation) Bytes() int { return r.bytes }

// TryResize sets the size to n bytes if that is possible without waiting, and reports whether it was. Shrinking always
// succeeds.
func (r *Reservation) TryResize(n int) bool { return r.resize(n, n <= r.bytes /* force */) }

// TryReadAhead is like TryResize, for data that the client may not read soon. It leaves half of the pool to data that clients
// are waiting for.
func (r *Reservation) TryReadAhead(n int) bool {
	p := r.consumer.poolFor(n)
	if p == nil || n <= r.bytes {
		return r.TryResize(n)
	}
	p.budget.mu.Lock()
	withinHalf := p.used+n-r.bytes <= p.capacity()/2
	p.budget.mu.Unlock()
	return withinHalf && r.TryResize(n)
}

// ForceResize sets the size to n bytes even if that exceeds the budget. It is for memory that is allocated already.
func (r *Reservation) ForceResize(n int) { r.resize(n, true /* force */) }

// Release sets the size to 0. The reservation can be used again.
func (r *Reservation) Release() { r.resize(0, true /* force */) }

// resize sets the size to n bytes without waiting, and reports whether it did. With force, it ignores the budget.
//
// The size determines the pool, so the reservation may move from one pool to another. A nil pool means that the size is
// not charged. resize removes the old charge, tests n like a new reservation, and restores the charge if n is denied.
// It holds Budget.mu throughout, so no other reservation can take the old bytes in between.
func (r *Reservation) resize(n int, force bool) bool {
	from := r.consumer.poolFor(r.bytes)
	to := r.consumer.poolFor(n)
	uncharged := from == nil && to == nil
	if n == r.bytes || uncharged {
		r.bytes = n
		return true
	}

	b := r.consumer.budget
	b.mu.Lock()
	defer b.mu.Unlock()

	from.charge(r.account, -r.bytes)
	granted := force
	if !force && to.fits(r.account, n) {
		// A reservation that grows within its pool overtakes the waiters, because they are waiting for it to finish.
		granted = from == to || !to.mustQueue(r.account)
	}
	if !granted {
		from.charge(r.account, r.bytes)
		if to.class == State {
			r.consumer.usage.Rejected++
		} else {
			to.denied = Reservation{account: r.account, bytes: n}
			b.recordShortage(to)
		}
		return false
	}

	to.charge(r.account, n)
	r.bytes = n
	from.serveWaiters()
	return true
}

// Resize sets the size to n bytes, waiting if necessary. To keep growing reservations from deadlocking, it releases the
// reservation before it waits, so the caller must have dropped the data. On ErrTooLarge or ErrOverloaded, the reservation
// is left empty.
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
	return r.wait(ctx, n)
}

// Grow is like Resize for a caller that keeps its data while it waits. A large reservation keeps its memory meanwhile, also after an
// error; see pool for why that cannot deadlock. A small one counts as State instead, so that it delays no small message. n is capped
// at Consumer.Max, at which a reservation has its pool almost to itself.
func (r *Reservation) Grow(ctx context.Context, n int) error {
	n = min(n, r.consumer.Max())
	if r.TryResize(n) {
		return nil
	}
	if r.bytes > SmallBytes {
		return r.wait(ctx, n)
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

// wait queues an empty or a large reservation until it is granted n bytes.
func (r *Reservation) wait(ctx context.Context, n int) error {
	consumer := r.consumer
	budget := r.consumer.budget
	overhead := budget.waiting.For(r.user)
	if !overhead.TryResize(waiterBytes) {
		return ErrOverloaded
	}
	defer overhead.Release()

	if deadline, ok := ctx.Deadline(); ok {
		margin := min(time.Until(deadline)/10, deadlineMargin)
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, deadline.Add(-margin))
		defer cancel()
	}

	p := consumer.poolFor(n)
	w := &grower{waiter: waiter{bytes: n, granted: make(chan struct{})}, account: r.account, held: r.bytes}
	leave := func() bool { return p.removeGrower(w) }

	budget.mu.Lock()
	consumer.usage.Waiting++
	if r.bytes > 0 {
		p.addGrower(w)
	} else {
		q := p.enqueue(r.account, &w.waiter)
		leave = func() bool { return p.dequeue(q, &w.waiter) }
	}
	p.serveWaiters()
	budget.recordShortage(p)
	budget.mu.Unlock()

	endWait := budget.Meter.Begin(ctx, consumer.class.limit())
	select {
	case <-w.granted:
	case <-ctx.Done():
	}
	endWait()

	budget.mu.Lock()
	defer budget.mu.Unlock()
	consumer.usage.Waiting--

	// The grant can race with ctx. The queue decides: a waiter that is no longer in it has been charged.
	if leave() {
		consumer.usage.Rejected++
		p.serveWaiters()
		return ErrOverloaded
	}
	r.bytes = n
	return nil
}

// Load reads a value of unknown size and resizes r to fit it. If the value does not fit, Load drops it, waits for the
// memory, and calls read again. The caller must release r, even after an error.
func Load[T any](ctx context.Context, r *Reservation, read func() (value T, bytes int, err error)) (T, error) {
	for {
		value, n, err := read()
		if err != nil || r.TryResize(n) {
			return value, err
		}
		if err := r.Resize(ctx, n); err != nil {
			var zero T
			return zero, err
		}
	}
}
