package coordination

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/notify"
)

// requeuePause separates two requests for a lock during an outage.
const requeuePause = 250 * time.Millisecond

var (
	errWaitExpired   = errors.New("timed out waiting for the lock")
	errWaiterRemoved = errors.New("removed from the lock's queue while waiting")
)

// waiter waits for a lock or a leadership, and then holds it. Unlike a holder, a waiter has nothing to protect, so if an outage
// outlasts its session, it queues again with a new one.
type waiter[Grant any] struct {
	app     *cli.App
	client  *client.Client
	ttl     time.Duration
	request func(context.Context, *concurrency.Session) (Grant, error)
	hold    func(Grant) error

	// connected is set once the cluster has responded. An earlier failure is final, because the endpoints may be wrong.
	connected bool
}

// run calls hold at most once. ctx bounds only the wait, and its deadline results in errWaitExpired.
func (w *waiter[Grant]) run(ctx context.Context) error {
	for {
		requeue := false
		err := inSession(ctx, w.app, w.client, w.ttl, func(s *concurrency.Session) error {
			grant, err := w.await(ctx, s)
			if err != nil {
				requeue = errors.Is(err, concurrency.ErrSessionLost)
				return err
			}
			return w.hold(grant)
		})
		if !requeue {
			return err
		}

		w.connected = true
		fmt.Fprintln(w.app.Stderr, "kvctl: lost contact with the cluster while waiting for the lock: queuing again")
	}
}

// await repeats the request while the cluster is unavailable. The session withdraws a request whose outcome is unknown.
func (w *waiter[Grant]) await(ctx context.Context, s *concurrency.Session) (Grant, error) {
	for {
		grant, err := w.request(ctx, s)
		transient := cli.IsAnyError(err, client.ErrUnavailable, client.ErrOutcomeUnknown, context.DeadlineExceeded)
		switch {
		case err == nil:
			return grant, nil
		case errors.Is(ctx.Err(), context.DeadlineExceeded):
			return grant, errWaitExpired
		case ctx.Err() != nil:
			return grant, ctx.Err()
		case errors.Is(err, client.ErrClusterReplaced):
			return grant, client.ErrClusterReplaced
		case errors.Is(err, concurrency.ErrLockLost):
			return grant, errWaiterRemoved
		case !transient || !w.connected:
			return grant, err
		}
		_ = notify.Pause(ctx, requeuePause) // the next request reports that ctx is done
	}
}
