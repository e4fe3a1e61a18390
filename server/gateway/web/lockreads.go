package web

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

func listLocks(ctx context.Context, c *call) error {
	size := 0
	locks, err := c.client.Internal().LocksWithQuota(ctx, func(l *client.LockState) error {
		bytes := sizeOfLock(l)
		size += bytes
		return c.Response.Add(bytes) // a list has no pages, so this rejects one that can never fit
	})
	if err != nil {
		return err
	}
	form := c.keyForm()
	return streamList(c, "locks", locks, size, func(l client.LockState) jsonapi.Lock { return jsonapi.NewListedLock(l, form) }, struct{}{})
}

func sizeOfLock(l *client.LockState) int {
	bytes := len(l.Name)
	for _, ticket := range l.Queue {
		bytes += kvdpb.ItemBytes + len(ticket.Owner) + len(ticket.Value)
	}
	return bytes
}

// showLock responds with the state of a lock. With ?wait=, it first waits for another holder than ?holder=.
func showLock(ctx context.Context, c *call) error {
	holder, holderErr := c.uintParam("holder", 1<<63)
	wait, waitErr := c.waitParam()
	after, afterErr := c.uintParam("after", 1<<63)
	if err := cmp.Or(holderErr, waitErr, afterErr); err != nil {
		return err
	}
	if c.hasParam("holder") != c.hasParam("wait") {
		return badRequest("holder and wait must be used together: pass the token of the last known holder, or 0 for none")
	}

	if wait > 0 {
		if err := c.awaitOtherHolder(holder, wait); err != nil {
			return err
		}
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(c.waitCtx, c.timeout)
		defer cancel()
	}

	// Read even after a wait, which also ends without news if this node is partitioned.
	return c.Collect(ctx, func() error {
		state, err := c.client.Internal().LockStateAfter(ctx, c.resourceName, after)
		if err != nil {
			return err
		}
		state.Name = c.resourceName
		return c.respond(jsonapi.NewLock(&state, c.keyForm()))
	})
}

// lockState returns the state of the request's lock.
func (c *call) lockState(ctx context.Context) (client.LockState, error) {
	return c.client.Internal().LockStateAfter(ctx, c.resourceName, 0 /* after */)
}

// holderWaits has the waits that requests share.
type holderWaits = sharedValues[holderWaitKey, *holderWait]

type holderWaitKey struct {
	credentials gateway.Login
	lock        string
	holder      uint64
}

// holderWait is shared by the requests that wait for the same holder to be replaced. Only one of them observes the lock,
// because each observer is sent the whole state after every change.
type holderWait struct {
	turn     chan struct{} // has capacity 1, and is full while a request observes, and after the change
	replaced chan struct{} // closed by the request that observes the change
}

func newHolderWait() *holderWait {
	return &holderWait{turn: make(chan struct{}, 1), replaced: make(chan struct{})}
}

// awaitOtherHolder returns when the wait ends, or the lock's first holder has another token. A free lock counts as token 0.
func (c *call) awaitOtherHolder(known uint64, wait time.Duration) error {
	ctx, endWait, err := c.beginWait(c.waitCtx, wait, lockWaitBytes)
	if err != nil {
		return err
	}
	defer endWait()
	shared, leave := c.holderWaits.join(holderWaitKey{c.credentials, c.resourceName, known}, newHolderWait)
	defer leave()

	select {
	case shared.turn <- struct{}{}:
		var replaced bool
		replaced, err = c.observeHolder(ctx, known)
		if replaced {
			close(shared.replaced)
		} else {
			<-shared.turn
		}
	case <-shared.replaced:
	case <-ctx.Done():
		err = ctx.Err()
	}
	if err == nil || errors.Is(err, context.DeadlineExceeded) {
		return c.recheckLogin()
	}
	return err
}

// observeHolder blocks until the lock's first holder has another token, or an error occurs.
func (c *call) observeHolder(ctx context.Context, known uint64) (replaced bool, err error) {
	for state, err := range c.client.ObserveLock(ctx, c.resourceName) {
		if err != nil {
			return false, err
		}
		var current uint64
		if holders := state.Holders(); len(holders) > 0 {
			current = holders[0].Token
		}
		if current != known {
			return true, nil
		}
	}
	return false, nil
}
