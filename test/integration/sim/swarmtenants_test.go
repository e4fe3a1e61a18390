package sim

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/history"
)

// This workload checks the workers for a prefix, and the limit on the jobs in flight.

const (
	workerPrefixes = "worker-prefixes"

	pathQueueAtLimit    = "queue runs as many jobs as its limit allows"
	pathTenantsServed   = "all queues under a prefix drained"
	pathTenantsOverHTTP = "jobs under a prefix settled over HTTP"

	tenantsPerRound = 5
	floodJobs       = 30
	tenantProbes    = 16
)

// A round lasts until all its jobs have run, and each take needs a timer.
var _ = registerFeatures(feature{
	name:    workerPrefixes,
	percent: 25,
	uses:    history.LeaseMemory,
	paths:   []string{pathQueueAtLimit, pathTenantsServed, pathTenantsOverHTTP},
	start: func(s *swarm) {
		s.cluster.ClientHost(keyedHost)
		workRounds(workerPrefixes, (*workRound).playTenants)(s)
	},
})

// tenantRound has a queue for each tenant. Each is in a slot of its own, so other rounds have other shards.
type tenantRound struct {
	*workRound
	limit      int
	visibility time.Duration
	interval   time.Duration // between two probes, and the length of a job of the flood

	flooded, paused *tenantQueue

	mu         sync.Mutex // guards isFlooding, and the fields of the tenants
	tenants    []*tenantQueue
	isFlooding bool
}

// tenantQueue is what a round knows about one queue.
type tenantQueue struct {
	*concurrency.Queue
	pushBegan    map[string]time.Time       // by value
	unfinished   map[string]bool            // the jobs that were certainly pushed, and have not succeeded
	succeeded    map[string]bool            // a job can do so before its push returns
	limitedRuns  map[context.Context]string // the values that workers with the limit are running
	waitingSince time.Time                  // for its next turn
	isPaused     bool
	isUnlimited  bool // it has a worker without the limit
}

// playTenants floods one queue under a prefix, pauses another now and then, and probes all but the first. It checks three rules:
//
//   - No job is lost.
//   - The workers with a limit together keep it, even next to a worker without one.
//   - Every queue gets its turn. Without faults, that takes a few jobs of the flood. With faults, the round makes no further request until
//     all its jobs have run, so awaitRecovery fails for a queue that is left waiting.
func (r *workRound) playTenants(ctx context.Context) {
	t := newTenantRound(r)
	var flood []string
	for i := range floodJobs {
		flood = append(flood, fmt.Sprint("flood", i))
	}
	if !t.pushTo(t.flooded, flood...) {
		return
	}

	var workers routines
	workers.begin(ctx)
	t.startWorkers(&workers)
	mayBePaused := t.probe(ctx)
	t.awaitDrained(ctx, mayBePaused)
	workers.stop()
	t.checkNoLoss()
}

func newTenantRound(r *workRound) *tenantRound {
	t := &tenantRound{
		workRound:  r,
		limit:      oneOf(r.rng, 1, 2, 3, 5),
		visibility: 3 * r.swarm.shortTTL(),
		interval:   r.swarm.scaled(400 * time.Millisecond),
		isFlooding: true,
	}
	for i := range tenantsPerRound {
		t.tenants = append(t.tenants, &tenantQueue{
			Queue:       concurrency.NewQueue(r.client, fmt.Sprint(r.name, "/", i), concurrency.Visibility(t.visibility)),
			pushBegan:   make(map[string]time.Time),
			unfinished:  make(map[string]bool),
			succeeded:   make(map[string]bool),
			limitedRuns: make(map[context.Context]string),
		})
	}
	t.flooded = t.tenants[0]
	t.paused = t.tenants[1]
	return t
}

// startWorkers starts two workers for the prefix, perhaps a third over HTTP, and perhaps one with the limit for the flood. One queue also
// gets a worker as release 1.5 has them.
func (t *tenantRound) startWorkers(workers *routines) {
	opts := []concurrency.QueueOption{concurrency.Visibility(t.visibility), concurrency.MaxInFlight(t.limit)}
	sources := []workSource{concurrency.NewQueueSet(t.client, t.name+"/", opts...), concurrency.NewQueueSet(t.client, t.name+"/", opts...)}
	if t.rng.IntN(2) == 0 {
		sources = append(sources, concurrency.NewQueue(t.client, t.flooded.Name(), opts...))
	}
	if t.rng.IntN(2) == 0 {
		workers.run(httpTenantWorker{round: t, rng: randomStream(t.rng.Uint64())}.run)
	}

	startUnlimited := func(tenants ...*tenantQueue) {
		for _, tenant := range tenants {
			t.mu.Lock()
			tenant.isUnlimited = true
			t.mu.Unlock()
			workers.run(func(ctx context.Context) {
				t.work(ctx, tenant.Queue, t.handler(false /* isLimited */), concurrency.Grace(0))
			})
		}
	}
	startUnlimited(oneOf(t.rng, t.tenants...))

	var fallBack sync.Once
	for _, source := range sources {
		slots := concurrency.Concurrency(oneOf(t.rng, 1, 1, 4))
		workers.run(func(ctx context.Context) {
			err := t.tryWork(ctx, source, t.handler(true /* isLimited */), slots, concurrency.Grace(0))
			if errors.Is(err, client.ErrRefused) && t.swarm.has("upgrade-finish") { // the level is too low
				fallBack.Do(func() { startUnlimited(t.tenants...) })
			} else if err != nil {
				t.violation("the worker has ended with %v", err)
			}
		})
	}
}

func (t *tenantRound) handler(isLimited bool) jobHandler {
	return func(jobCtx context.Context, m concurrency.Message) error {
		t.mu.Lock()
		defer t.mu.Unlock()
		tenant, value := t.tenantOf(m), string(m.Value)
		if tenant == nil {
			t.violation("job %s was never pushed to its queue %s", value, m.Queue)
			return nil
		}
		tenant.waitingSince = time.Now()
		if isLimited {
			tenant.limitedRuns[jobCtx] = value
			defer delete(tenant.limitedRuns, jobCtx)
			t.checkLimit(tenant)
		}

		if tenant == t.flooded && t.isFlooding {
			t.mu.Unlock()
			sleepFor(jobCtx, t.interval)
			t.mu.Lock()
		}
		if err := jobCtx.Err(); err != nil {
			return err
		}
		tenant.succeeded[value] = true
		delete(tenant.unfinished, value)
		return nil
	}
}

// tenantOf returns nil for a job that does not belong to the queue that it names. The caller holds mu.
func (t *tenantRound) tenantOf(m concurrency.Message) *tenantQueue {
	for _, tenant := range t.tenants {
		if _, ok := tenant.pushBegan[string(m.Value)]; ok && tenant.Name() == m.Queue {
			return tenant
		}
	}
	return nil
}

// checkLimit counts only the runs that have certainly been in flight since their take: an abort ends a delivery, and a handler can outlive
// its timer. No timer of a job expires within a visibility timeout of its push. The caller holds mu.
func (t *tenantRound) checkLimit(tenant *tenantQueue) {
	var inFlight []string
	for jobCtx, value := range tenant.limitedRuns {
		if jobCtx.Err() == nil && time.Since(tenant.pushBegan[value]) < t.visibility {
			inFlight = append(inFlight, value)
		}
	}
	if len(inFlight) > t.limit {
		t.violation("%s exceeds its limit of %d with the jobs %q", tenant.Name(), t.limit, inFlight)
	}
	if len(inFlight) == t.limit && t.limit > 1 {
		t.swarm.reached(pathQueueAtLimit)
	}
}

// checkTaken checks that no renewal could exceed the limit of the flooded queue, unless it has a worker without one.
func (t *tenantRound) checkTaken() {
	depth, _ := t.depth(t.flooded.Queue) // it is empty after an error
	t.mu.Lock()
	defer t.mu.Unlock()
	if int(depth.Taken) > t.limit && !t.flooded.isUnlimited {
		t.violation("%s exceeds its limit of %d: got %+v", t.flooded.Name(), t.limit, depth)
	}
}

// pushTo pushes jobs atomically.
func (t *tenantRound) pushTo(tenant *tenantQueue, values ...string) bool {
	t.mu.Lock()
	for _, value := range values {
		tenant.pushBegan[value] = time.Now()
	}
	t.mu.Unlock()

	isPushed := t.call(func(ctx context.Context) error {
		return errorOf(t.client.Transact(ctx, func(tx *client.Tx) (err error) {
			for _, value := range values {
				err = errors.Join(err, tenant.PushTx(tx, []byte(value)))
			}
			return err
		}))
	})

	t.mu.Lock()
	defer t.mu.Unlock()
	if len(tenant.unfinished) == 0 {
		tenant.waitingSince = time.Now()
	}
	for _, value := range values {
		if isPushed && !tenant.succeeded[value] {
			tenant.unfinished[value] = true
		}
	}
	return isPushed
}

// probe pushes short jobs during the flood, and then lets that drain quickly. mayBePaused is set if a pause or a resume has failed.
func (t *tenantRound) probe(ctx context.Context) (mayBePaused bool) {
	setPaused := func(isPaused bool) {
		request := t.paused.Resume
		if isPaused {
			request = t.paused.Pause
		}
		if !t.call(request) {
			mayBePaused = true
		}
		t.mu.Lock()
		defer t.mu.Unlock()
		t.paused.isPaused = isPaused
		t.paused.waitingSince = time.Now()
	}

	isPaused := false
	for i := 0; i < tenantProbes && sleepFor(ctx, t.interval); i++ {
		t.checkWaits()
		t.checkTaken()
		if t.rng.IntN(4) == 0 {
			isPaused = !isPaused
			setPaused(isPaused)
		}
		t.pushTo(oneOf(t.rng, t.tenants[1:]...), fmt.Sprint("probe", i))
	}
	if isPaused {
		setPaused(false)
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	t.isFlooding = false
	return mayBePaused
}

// awaitDrained waits until all jobs have succeeded. It records no request.
func (t *tenantRound) awaitDrained(ctx context.Context, mayBePaused bool) {
	for sleepFor(ctx, t.interval) {
		if isDrained := t.checkWaits(); isDrained {
			t.swarm.reached(pathTenantsServed)
			return
		}
		if mayBePaused { // a pause that has failed can be applied at any time
			_ = t.paused.Resume(t.swarm.deadline(3 * time.Second))
		}
	}
}

// checkWaits checks that each queue with an unfinished job has recently started one.
func (t *tenantRound) checkWaits() (isDrained bool) {
	s := t.swarm
	bound := s.maxCallTime() + 3*t.interval
	if s.movesSlots() { // moves can block the ack that frees a slot, the wait and the take
		bound += 2 * s.maxCallTime()
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	isDrained = true
	for _, tenant := range t.tenants {
		if len(tenant.unfinished) == 0 {
			continue
		}
		isDrained = false
		if waited := time.Since(tenant.waitingSince); waited > bound && !tenant.isPaused && s.isFaultless() && !t.failed.Load() {
			s.reportMiss(fmt.Errorf("%s has waited %v for its turn, want at most %v", tenant.Name(), waited, bound))
		}
	}
	return isDrained
}

// checkNoLoss checks that the jobs that have not succeeded are still stored. Earlier failures do not matter for that.
func (t *tenantRound) checkNoLoss() {
	for _, tenant := range t.tenants {
		t.failed.Store(false)
		depth, certain := t.depth(tenant.Queue)

		t.mu.Lock()
		if certain && int(depth.Waiting+depth.Taken+depth.Delayed) < len(tenant.unfinished) {
			t.violation("%s has lost jobs: got %+v, want at least %v", tenant.Name(), depth, tenant.unfinished)
		}
		t.mu.Unlock()
	}
}
