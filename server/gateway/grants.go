package gateway

import (
	"context"

	"github.com/kvd-io/kvd/internal/grant"
	"github.com/kvd-io/kvd/internal/memory"
)

// Bind returns a context whose reads and takes are charged to the response before their values arrive.
func (r *Response) Bind(ctx context.Context) context.Context {
	return grant.NewContext(ctx, account{r})
}

// SetCopies sets how many copies of the values that it reads a request has at its peak. The default is 1.
func (r *Response) SetCopies(copies int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.copies = copies
}

// OnWait sets the function that is called before each wait for memory, on any goroutine. It gives up the request's slot of a
// concurrency limit, so that waiting requests do not delay small ones. The memory that they get limits them instead.
func (r *Response) OnWait(releaseSlot func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.onWait = releaseSlot
}

// account is the grant.Account of a response.
type account struct{ *Response }

// sizeWith returns the reservation for holding further bytes. Offers must not make a small response a large one, so they may overlap
// with it. The caller holds mu.
func (a account) sizeWith(bytes int) int {
	size := a.copies * (a.held + bytes)
	if size > memory.SmallBytes {
		size += a.copies * a.offered
	}
	return min(size, a.consumer.Max())
}

// Offer implements grant.Account. Offers leave half of a pool to known needs. Without any, memory.FreeBytes remain.
func (a account) Offer(wanted, parts int) (bytes int, ok bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.isClosed {
		return 0, true
	}
	if !a.tryCover(a.sizeWith(0)) {
		return 0, false
	}

	held := a.copies * a.held
	small := memory.SmallBytes
	if held > memory.SmallBytes {
		small += held
	}
	for _, size := range [...]int{held + a.copies*wanted, small, memory.FreeBytes} {
		isWorthTrying := size > held && !a.isFixed()
		if isWorthTrying && (size <= a.reservation.Bytes() || a.reservation.TryReadAhead(size)) {
			break
		}
	}

	spare := a.reservation.Bytes()/a.copies - a.held
	bytes = max(min(spare/max(parts, 1), spare-a.offered), 0)
	a.offered += bytes
	return bytes, true
}

// TryHold implements grant.Account.
func (a account) TryHold(bytes int) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.tryHold(bytes)
}

func (a account) tryHold(bytes int) bool {
	if !a.isClosed && !a.tryCover(a.sizeWith(bytes)) {
		return false
	}
	a.held += bytes
	return true
}

// Hold implements grant.Account. The request keeps its data while it waits; see memory.Reservation.Grow.
func (a account) Hold(ctx context.Context, bytes int) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	for a.waitEnded != nil {
		if err := a.awaitOtherWait(ctx); err != nil {
			return err
		}
	}
	if a.tryHold(bytes) {
		return nil
	}

	size := a.sizeWith(bytes)
	if err := a.wait(ctx, func(reservation *memory.Reservation) error { return reservation.Grow(ctx, size) }); err != nil {
		return err
	}
	a.held += bytes
	return nil
}

// Adjust implements grant.Account. The handler may have released the response in the meantime.
func (a account) Adjust(offered, held int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.offered += offered
	a.held = max(a.held+held, 0)
	if held > 0 {
		a.tryCover(a.sizeWith(0)) // otherwise the next read waits
	}
}

// Trim implements grant.Account.
func (a account) Trim() {
	a.mu.Lock()
	defer a.mu.Unlock()
	sharesSmallOffer := a.offered > 0 && a.reservation.Bytes() <= memory.SmallBytes // the last of its reads trims it
	size := max(a.declared, a.awaited, a.copies*(a.held+a.offered))
	if size < a.reservation.Bytes() && !sharesSmallOffer && !a.isFixed() {
		a.reservation.ForceResize(size)
	}
}
