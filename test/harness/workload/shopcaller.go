package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/history"
)

// ShopCaller is one client of a Shop.
type ShopCaller struct {
	Number int
	Rand   *rand.Rand
	Client *client.Client
	// Send, if set, carries the writes that the checker follows. It sends "METHOD PATH BODY" with an idempotency key, and records the
	// call. ok is false if the outcome is unknown.
	Send     func(ctx context.Context, line string) (status int, body string, ok bool)
	IsWorker bool // it processes jobs instead of ordering
}

// jobAction is an operation on a name.
type jobAction string

const (
	noJobAction jobAction = ""
	pushJob     jobAction = "push"
	replaceJob  jobAction = "replace"
	cancelJob   jobAction = "cancel"
	inspectJob  jobAction = "inspect"
)

// shopOutcome is what a caller has learned about its request.
type shopOutcome string

const (
	shopUnknown  shopOutcome = "unknown"
	shopExecuted shopOutcome = "executed"
	shopSoldOut  shopOutcome = "sold out"
	shopRejected shopOutcome = "rejected"
)

type shopIncrement struct {
	key string
	add int64
}

// shopOp is a request and its result.
type shopOp struct {
	id, via    string
	start, end time.Time

	isTxn      bool // it writes a marker, whose value is the branch
	increments []shopIncrement
	hasReceipt bool
	ack        string // a delivery of the job with the name
	action     jobAction
	name       string
	ifState    concurrency.JobState
	delay      time.Duration
	due        time.Time

	outcome shopOutcome
	ranElse bool
	sums    []int64
	soldOut string // the key
	found   concurrency.JobState
	pushed  bool
}

func (o *shopOp) String() string {
	const clock = "15:04:05.0000"
	return fmt.Sprintf("[request %s via %s from %s to %s: txn %v, increments %v, ack %q, %q of %q if %q; %s: else %v, sums %v, found %q, pushed %v]",
		o.id, o.via, o.start.Format(clock), o.end.Format(clock), o.isTxn, o.increments, o.ack, o.action, o.name, o.ifState,
		o.outcome, o.ranElse, o.sums, o.found, o.pushed)
}

// payload is the value of the job that the request pushes.
func (o *shopOp) payload() string { return o.name + "|" + o.id }

func parseShopPayload(payload string) (name, opID string) {
	name, opID, _ = strings.Cut(payload, "|")
	return name, opID
}

// wroteNothing reports whether the caller was told so.
func (o *shopOp) wroteNothing() bool { return o.outcome == shopRejected || o.outcome == shopSoldOut }

// shopVisit is a caller in a round.
type shopVisit struct {
	ShopCaller
	shop  *Shop
	round *shopRound
	queue *concurrency.Queue
}

// Run is the work of a caller until ctx ends.
func (s *Shop) Run(ctx context.Context, caller ShopCaller) {
	for s.awaitBurst(ctx) {
		round := s.enter()
		if round == nil {
			continue
		}
		q := concurrency.NewQueue(caller.Client, round.queue, concurrency.Visibility(s.Visibility), concurrency.MaxAttempts(2))
		v := shopVisit{ShopCaller: caller, shop: s, round: round, queue: q}
		for range 1 + v.Rand.IntN(3) {
			pauseRandomly(ctx, v.Rand, s.Pause/10)
			switch {
			case v.IsWorker:
				v.work(ctx)
			case v.Rand.IntN(3) == 0:
				v.changeJob(ctx)
			default:
				v.order(ctx)
			}
		}
		round.calls.Done()
	}
}

// order buys from a stock or refills it. The hot counter is not the first, so a gateway has to redirect the transaction to its shard.
func (v shopVisit) order(ctx context.Context) {
	rng, hot, cold := v.Rand, v.round.key("hot"), v.round.key("cold")
	o := &shopOp{isTxn: true, hasReceipt: rng.IntN(4) == 0}
	stock := drawFrom(rng, hot, hot, hot, cold)
	o.increments = []shopIncrement{{v.round.key(fmt.Sprint("orders", rng.IntN(20))), 1}, {stock, drawFrom[int64](rng, -1, -1, -1, -2, 5)}}
	if stock == hot && rng.IntN(8) == 0 {
		o.increments = append(o.increments, shopIncrement{cold, -1})
	}
	if rng.IntN(3) == 0 {
		v.addJob(o, pushJob, replaceJob, cancelJob)
		o.ifState = drawFrom(rng, "", "", "", concurrency.JobNone, concurrency.JobPending, concurrency.JobTaken)
	}
	v.execute(ctx, o)
}

func (v shopVisit) changeJob(ctx context.Context) {
	o := new(shopOp)
	v.addJob(o, pushJob, pushJob, pushJob, replaceJob, cancelJob, inspectJob)
	o.isTxn = o.action != inspectJob && v.Rand.IntN(3) == 0
	v.execute(ctx, o)
}

func (v shopVisit) addJob(o *shopOp, actions ...jobAction) {
	o.action = drawFrom(v.Rand, actions...)
	o.name = drawFrom(v.Rand, shopJobNames[0], shopJobNames[0], drawFrom(v.Rand, shopJobNames...))
	switch offset := time.Duration(v.Rand.IntN(1500)) * time.Millisecond; v.Rand.IntN(10) {
	case 0:
		o.delay = time.Second + offset
	case 1:
		o.due = time.Now().Add(v.shop.NodesAhead + offset - time.Second/2)
	}
}

// work takes a job, sometimes outlasts its visibility timeout, and ends the delivery in one of the possible ways.
func (v shopVisit) work(ctx context.Context) {
	pop, ok := v.pop(ctx)
	if !ok {
		return
	}
	pop.at = time.Now()
	v.round.mu.Lock()
	v.round.pops = append(v.round.pops, pop)
	v.round.mu.Unlock()
	if v.Rand.IntN(12) == 0 {
		pauseRandomly(ctx, v.Rand, 2*v.shop.Visibility)
	}

	call, cancel := context.WithTimeout(ctx, v.shop.CallTimeout)
	defer cancel()
	switch choice := v.Rand.IntN(12); choice {
	case 0:
		v.record(v.queue.Release(call, pop.id))
	case 1:
		v.record(v.queue.Fail(call, pop.id, drawFrom(v.Rand, 0, time.Second), "reason"))
	case 2:
		v.record(concurrency.NewQueue(v.Client, v.round.queue, concurrency.MaxAttempts(1)).Fail(call, pop.id, 0 /* delay */, "reason"))
	case 3:
		v.record(errors.Join(v.retryDeadLetter(call), v.queue.Renew(call, pop.id)))
	default:
		o := &shopOp{ack: pop.id, isTxn: choice < 8}
		o.name, _ = parseShopPayload(pop.payload)
		if choice < 6 { // a recurring job
			o.action = pushJob
		}
		v.execute(ctx, o)
	}
}

func (v shopVisit) pop(ctx context.Context) (pop shopPop, ok bool) {
	if v.Send != nil {
		return v.popOverHTTP(ctx)
	}
	ctx, cancel := context.WithTimeout(ctx, v.shop.CallTimeout)
	defer cancel()
	m, err := v.queue.TryPop(ctx)
	v.record(err)
	return shopPop{id: m.ID, payload: string(m.Value)}, err == nil
}

func (v shopVisit) retryDeadLetter(ctx context.Context) error {
	dead, err := v.queue.Dead(ctx, 1)
	if len(dead) > 0 {
		_, err = v.queue.RetryDeadLetters(ctx, concurrency.DeadSet{IDs: []string{dead[0].ID}}) // its name may be in use
	}
	return err
}

// execute sends a request, and keeps it for the checker.
func (v shopVisit) execute(ctx context.Context, o *shopOp) {
	v.round.mu.Lock()
	o.id = fmt.Sprint(len(v.round.ops))
	v.round.ops[o.id] = o
	v.round.mu.Unlock()

	o.start = time.Now()
	if v.Send != nil && o.action != inspectJob {
		v.executeOverHTTP(ctx, o)
	} else {
		v.executeInGo(ctx, o)
	}
	o.end = time.Now()
}

// record records a call in Go. The results of races count as service.
func (v shopVisit) record(err error) {
	if errors.Is(err, client.ErrOutOfBounds) || errors.Is(err, client.ErrQuota) || errors.Is(err, concurrency.ErrNotTaken) {
		err = nil
	}
	// All requests count as writes, because a caller can make many before it reads.
	v.shop.Recorder.RecordCall(ShopWorkName, v.Number, history.CallTxn, err)
}
