package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/history"
)

// Recipes combines all work that needs more than single keys: a bank, rooms, locks, leases and queues. Its timeouts
// suit clusters of processes, and not virtual time.
type Recipes struct {
	Recorder *history.Recorder
	Seed     uint64
	Connect  func(client.Config) *client.Client

	bank    Bank
	rooms   Rooms
	locks   Locks
	leases  Leases
	queues  Queues
	stop    context.CancelFunc
	clients sync.WaitGroup
}

// Numbers of clients. Each does all work of its group.
const (
	bankerCount = 2 // bank, watches of the bank, and rooms
	holderCount = 3 // locks, leases and queues
)

// Start starts the work, which runs until Stop or the end of ctx.
func (w *Recipes) Start(ctx context.Context) {
	ctx, w.stop = context.WithCancel(ctx)
	const timeout, ttl = 3 * time.Second, 2 * time.Second
	w.bank = Bank{Recorder: w.Recorder, Accounts: 6, Pause: 200 * time.Millisecond, CallTimeout: timeout}
	w.rooms = Rooms{Recorder: w.Recorder, Rooms: 3, Pause: 200 * time.Millisecond, CallTimeout: timeout}
	w.locks = Locks{Recorder: w.Recorder, Locks: 2, Pause: 400 * time.Millisecond, TTL: ttl, Patience: 20 * time.Second}
	w.leases = Leases{Recorder: w.Recorder, Pause: 400 * time.Millisecond, TTL: ttl, CallTimeout: timeout}
	w.queues = Queues{Recorder: w.Recorder, Pause: 200 * time.Millisecond, Visibility: ttl, CallTimeout: timeout}
	w.run(ctx, holderCount, 600, w.locks.Run, w.leases.Run, w.queues.Run)
	w.run(ctx, bankerCount, 400, w.bank.Run, w.rooms.Run, func(ctx context.Context, cl *client.Client, _ int, _ *rand.Rand) { w.bank.Watch(ctx, cl) })
}

// CheckableAnytime returns the parts whose invariants hold at any time, and not only at the end.
func (w *Recipes) CheckableAnytime() (*Bank, *Rooms) { return &w.bank, &w.rooms }

// run starts n clients, each of which does all kinds of work.
func (w *Recipes) run(ctx context.Context, n, stream int, kinds ...func(context.Context, *client.Client, int, *rand.Rand)) {
	for i := range n {
		cl := w.Connect(client.Config{Unary: i%2 == 0})
		for k, work := range kinds {
			rng := rand.New(rand.NewPCG(w.Seed, uint64(stream+100*k+i)))
			w.clients.Go(func() { work(ctx, cl, i, rng) })
		}
	}
}

// Stop stops the work, and returns when all clients have stopped.
func (w *Recipes) Stop() {
	w.stop()
	w.clients.Wait()
}

// Check returns the errors of the whole run, after Stop. It writes to the cluster, too.
func (w *Recipes) Check(ctx context.Context, cl *client.Client) error {
	w.awaitExpiry(ctx, cl)
	queuesErr := w.queues.Check(ctx, cl)
	for errors.Is(queuesErr, concurrency.ErrNotTaken) && ctx.Err() == nil {
		// The check of a release fails if a busy host delays its acknowledgement beyond the visibility timeout.
		queuesErr = w.queues.Check(ctx, cl)
	}
	return errors.Join(queuesErr, w.locks.Check(ctx, cl), w.leases.Check(ctx, cl), w.bank.Check(ctx, cl), w.rooms.Check(ctx, cl))
}

// awaitExpiry waits until the leases of the stopped clients have expired, or until ctx is done. The checks allow that only a
// few seconds, which holds in virtual time. But a busy host causes elections, and each one restarts the TTLs.
func (w *Recipes) awaitExpiry(ctx context.Context, cl *client.Client) {
	isShort := func(l client.LeaseInfo) bool { return l.TTL <= 2*w.queues.Visibility }
	for ctx.Err() == nil {
		if leases, err := cl.Leases(ctx); err == nil && !slices.ContainsFunc(leases, isShort) {
			return
		}
		time.Sleep(100 * time.Millisecond)
	}
}

func (w *Recipes) String() string {
	return fmt.Sprint(&w.locks, "\n", &w.leases, "\n", &w.queues, "\n", &w.bank, "\n", &w.rooms)
}
