package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/history"
)

// Shop sells two bounded counters, and lets many callers push, replace, cancel and acknowledge jobs of three names, through Transact,
// JobTxn and HTTP. Each transaction writes a marker key, so a watch gives its revision. The checker replays all revisions, and compares
// each result with the state just before its commit.
//
// The work is divided into rounds with keys and a queue of their own. A compaction that overtakes a watch spoils only one round.
type Shop struct {
	Recorder    *history.Recorder
	Reached     func(path string)
	Pause       time.Duration // between the bursts in which all callers work
	Visibility  time.Duration
	CallTimeout time.Duration
	NodesAhead  time.Duration // of the callers' clocks
	// HadWrongClocks reports whether the cluster's time was wrong between two times, which can shorten a delay.
	HadWrongClocks func(from, to time.Time) bool

	failure firstError

	mu      sync.Mutex
	current *shopRound // nil while the shop is closed
}

// ShopReceipts is the prefix of the keys that some orders add. Each round deletes its own, so a small quota keeps filling and emptying.
const ShopReceipts = "shop-receipts/"

// ShopWorkName is the name under which Shop records its calls.
const ShopWorkName = "shop"

// The rare paths that Shop reports.
const (
	pathShopChecked          = "shop: round replayed"
	pathShopSoldOut          = "shop: sold out"
	pathShopCanceled         = "shop: job canceled"
	pathShopDeadLetter       = "shop: dead letter"
	pathShopPurgeInterrupted = "shop: purge interrupted"
)

// ShopPaths lists the paths that Shop reports.
var ShopPaths = []string{pathShopChecked, pathShopSoldOut, pathShopCanceled, pathShopDeadLetter, pathShopPurgeInterrupted}

const (
	shopBurstsPerRound = 8
	// shopCloseTimeout outlasts every fault.
	shopCloseTimeout = 10 * time.Minute
	// shopEndKey follows each prefix of a round, and is the last key that its watches report.
	shopEndKey = "end"
)

var shopJobNames = []string{"a", "b", "c"}

// shopRound is the record of one round.
type shopRound struct {
	queue    string
	prefixes [2]string // of the counters and markers, and of the queue

	calls   sync.WaitGroup
	watches errgroup.Group
	changes [2][]shopChange // by prefix; each belongs to its watch until that has ended

	purgedSince time.Time // when the first purge began

	mu   sync.Mutex // guards the fields below
	ops  map[string]*shopOp
	pops []shopPop
}

// shopChange is an event of a watch.
type shopChange struct {
	*client.Event
	seenAt time.Time
}

// shopPop is a delivery that a caller has received.
type shopPop struct {
	id, payload string
	at          time.Time
}

func (r *shopRound) key(name string) string { return r.prefixes[0] + name }

func (r *shopRound) markerKey(id string) string { return r.key("marker/" + id) }

func (r *shopRound) receiptKey(id string) string { return ShopReceipts + r.queue + "/" + id }

// Manage runs and checks rounds until ctx ends. The callers must stop at the same time.
func (s *Shop) Manage(ctx context.Context, cl *client.Client, rng *rand.Rand) {
	closing := context.WithoutCancel(ctx)
	var previous *shopRound
	for number := 0; ; number++ {
		round := s.openRound(ctx, cl, number)
		s.mu.Lock()
		s.current = round
		s.mu.Unlock()
		if previous != nil {
			if err := s.closeRound(closing, cl, previous); err != nil {
				s.failure.set(fmt.Errorf("%s: %w", previous.queue, err))
			}
		}
		if round == nil {
			return
		}

		for range shopBurstsPerRound {
			s.awaitBurst(ctx)
		}
		s.interruptPurge(ctx, concurrency.NewQueue(cl, round.queue), round, rng)
		s.awaitBurst(ctx)
		previous = round
	}
}

// Check returns the first violation. Manage must have returned.
func (s *Shop) Check(context.Context, *client.Client) error { return s.failure.get() }

// awaitBurst returns when all callers begin their next requests. It returns false if ctx has ended.
func (s *Shop) awaitBurst(ctx context.Context) bool {
	select {
	case <-time.After(time.Until(time.Now().Truncate(s.Pause).Add(s.Pause))):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// enter returns the current round, or nil. The caller must call calls.Done.
func (s *Shop) enter() *shopRound {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.current != nil {
		s.current.calls.Add(1)
	}
	return s.current
}

// openRound waits until the cluster supports named jobs, and starts the watches of a round. It returns nil if ctx has ended.
func (s *Shop) openRound(ctx context.Context, cl *client.Client, number int) *shopRound {
	r := &shopRound{queue: fmt.Sprint("shop-", number), ops: make(map[string]*shopOp)}
	r.prefixes = [2]string{r.queue + "/", concurrency.QueuePrefix(r.queue)}

	var start client.CountResult
	err := waitUntil(ctx, func() (err error) {
		start, err = cl.Count(ctx, client.Prefix(r.prefixes[0]))
		return err
	})
	if err != nil || ctx.Err() != nil {
		return nil
	}

	for i := range r.prefixes {
		r.watches.Go(func() error { return r.watch(context.WithoutCancel(ctx), cl, i, start.Revision+1) })
	}
	return r
}

// watch records the changes of a prefix, up to and including its shopEndKey.
func (r *shopRound) watch(ctx context.Context, cl *client.Client, index int, from uint64) error {
	for update, err := range cl.Watch(ctx, client.Prefix(r.prefixes[index]), client.FromRevision(from)) {
		if err != nil {
			return err
		}
		for _, e := range update.Events {
			r.changes[index] = append(r.changes[index], shopChange{e, time.Now()})
			if e.KV.Key == r.prefixes[index]+shopEndKey {
				return nil
			}
		}
	}
	return client.ErrClosed
}

// interruptPurge purges the queue while the callers use it, and often gives up halfway.
func (s *Shop) interruptPurge(ctx context.Context, q *concurrency.Queue, r *shopRound, rng *rand.Rand) {
	// A purge makes about ten times as many requests as a read.
	began := time.Now()
	_, _ = q.Waiting(ctx, 1) // only its duration matters
	ctx, cancel := context.WithTimeout(ctx, time.Duration(1+rng.IntN(20))*time.Since(began))
	defer cancel()

	r.purgedSince = time.Now()
	if _, err := q.Purge(ctx); errors.Is(err, context.DeadlineExceeded) {
		s.Reached(pathShopPurgeInterrupted)
	}
}

// closeRound waits for the callers of a round, purges its queue, checks it, and deletes its keys.
func (s *Shop) closeRound(ctx context.Context, cl *client.Client, r *shopRound) error {
	r.calls.Wait()
	ctx, cancel := context.WithTimeout(ctx, shopCloseTimeout)
	defer cancel()
	persist := func(call func(context.Context) error) error {
		return waitUntil(ctx, func() error {
			attempt, cancel := context.WithTimeout(ctx, s.CallTimeout)
			defer cancel()
			return call(attempt)
		})
	}

	err := persist(func(ctx context.Context) error {
		if _, err := concurrency.NewQueue(cl, r.queue).Purge(ctx); err != nil {
			return err
		}
		end := []client.Op{client.OpPut(r.prefixes[0]+shopEndKey, nil), client.OpPut(r.prefixes[1]+shopEndKey, nil, client.AllowReserved())}
		_, err := cl.Txn(ctx, client.Txn{Then: end})
		return err
	})
	if err != nil {
		return fmt.Errorf("end the round: %w", err)
	}

	if err := r.watches.Wait(); err == nil {
		if err := s.checkRound(ctx, cl, r); err != nil {
			return err
		}
	} else if !s.Recorder.Disturbed.Excuses(history.Resumed, err) {
		return fmt.Errorf("watch: %w", err)
	}

	return persist(func(ctx context.Context) error {
		_, keysErr := cl.DeletePrefix(ctx, r.prefixes[0])
		_, queueErr := cl.DeletePrefix(ctx, r.prefixes[1])
		_, receiptsErr := cl.DeletePrefix(ctx, r.receiptKey(""))
		return errors.Join(keysErr, queueErr, receiptsErr)
	})
}
