package web

import (
	"cmp"
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/server/gateway"
)

// The state of a lock has a few bytes, or up to 4 MiB if its tickets carry values, and a node sends it without waiting for
// memory. Reserving for the largest state would make all reads of locks wait behind large requests. Instead, concurrent
// requests share what they learn: the first one reads alone, and the others reserve the size that it has found.

// lockReads has what concurrent reads of locks share. The zero value is ready for use.
type lockReads struct {
	stateSizes sharedValues[lockPageKey, *knownSize]
	listSizes  sharedValues[gateway.Login, *knownSize] // a list depends on the caller's permissions
	waits      sharedValues[holderWaitKey, *holderWait]
}

// lockPageKey identifies the tickets of a lock whose tokens are greater than after.
type lockPageKey struct {
	lock  string
	after uint64
}

// knownSize is the memory that the latest of several equal reads has needed.
type knownSize struct {
	bytes atomic.Int64  // 0 until a read has succeeded
	turn  chan struct{} // has capacity 1, and is full while a request reads without knowing the size
}

func newKnownSize() *knownSize { return &knownSize{turn: make(chan struct{}, 1)} }

// reserveAndRead charges the known size, and then calls read, which returns the current one. It has to run in Collect.
func (s *knownSize) reserveAndRead(ctx context.Context, response *gateway.Response, read func() (bytes int, err error)) error {
	if s.bytes.Load() == 0 {
		select {
		case s.turn <- struct{}{}:
		case <-ctx.Done():
			return ctx.Err()
		}
		if s.bytes.Load() == 0 {
			defer func() { <-s.turn }()
		} else {
			<-s.turn
		}
	}

	if err := response.Add(int(s.bytes.Load())); err != nil {
		return err
	}
	response.Restart()
	bytes, err := read()
	if err == nil {
		s.bytes.Store(int64(max(bytes, 1)))
	}
	return err
}

func listLocks(ctx context.Context, c *call) error {
	known, leave := c.lockReads.listSizes.join(c.credentials, newKnownSize)
	defer leave()

	return c.Collect(ctx, func() error {
		var size pageSize
		var locks []client.LockState
		err := known.reserveAndRead(ctx, &c.Response, func() (_ int, err error) {
			locks, err = c.client.Internal().LocksWithQuota(ctx, func(l *client.LockState) error { return c.Response.Add(size.add(sizeOfLock(l))) })
			return min(size.streamingBytes(), c.memory.Responses.Max()), err
		})
		if err != nil {
			return err
		}
		return streamList(c, "locks", locks, size, jsonapi.NewListedLock, struct{}{})
	})
}

// listedTicketBytes is the memory for each ticket of a lock, without its owner and value.
const listedTicketBytes = 128

func sizeOfLock(l *client.LockState) int {
	bytes := len(l.Name)
	for _, ticket := range l.Queue {
		bytes += listedTicketBytes + len(ticket.Owner) + len(ticket.Value)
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
	return c.withLockState(ctx, after, func(state client.LockState) error {
		state.Name = c.resourceName
		return c.respond(withValueField(c.hasValueField(), jsonapi.NewLock(&state)))
	})
}

// withLockState reads the state of the request's lock, and passes it to use once there is memory to encode it.
func (c *call) withLockState(ctx context.Context, after uint64, use func(client.LockState) error) error {
	known, leave := c.lockReads.stateSizes.join(lockPageKey{c.resourceName, after}, newKnownSize)
	defer leave()

	return c.Collect(ctx, func() error {
		var state client.LockState
		err := known.reserveAndRead(ctx, &c.Response, func() (_ int, err error) {
			state, err = c.client.Internal().LockStateAfter(ctx, c.resourceName, after)
			return c.encodingBytes(sizeOfLock(&state)), err
		})
		if err != nil {
			return err
		}
		if err := c.Response.Set(c.encodingBytes(sizeOfLock(&state))); err != nil {
			return err
		}
		return use(state)
	})
}

// lockState returns the state of the request's lock. Its memory stays charged until the request responds.
func (c *call) lockState(ctx context.Context) (state client.LockState, err error) {
	err = c.withLockState(ctx, 0 /* after */, func(current client.LockState) error {
		state = current
		return nil
	})
	return state, err
}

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
	shared, leave := c.lockReads.waits.join(holderWaitKey{c.credentials, c.resourceName, known}, newHolderWait)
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
