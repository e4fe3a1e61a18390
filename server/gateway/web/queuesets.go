package web

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

// These routes consume all queues under a prefix. The gateway keeps no state: a request chooses a source, which stands for a shard with
// a message, and one take then covers many queues of that shard. A simple consumer does both with one pop. A worker requests the source
// separately, so that it can tell a take that is overdue from a wait, and turn to another shard.

const (
	queueSetsPath = "queue-sets"
	setSettlePath = "settle"

	// conclusiveWait is long enough for all available shards to respond. After a shorter wait, the queues may still have messages.
	conclusiveWait = time.Second
)

var errUnknownSetPath = &apiError{
	HTTPStatus: http.StatusNotFound,
	Reason:     "not_found",
	Message: "unknown endpoint for a set of queues: use PREFIX/source, PREFIX/pop or PREFIX/settle (see /v1/openapi.yaml). " +
		"Send a slash in PREFIX as %2F, and make sure that no proxy decodes it",
}

// setCall is a request for the queues under a prefix.
type setCall struct {
	*call
	set *concurrency.QueueSet
}

// setRoute returns the route for a subpath of /v1/queue-sets/PREFIX.
func setRoute(method, subpath string, handler func(context.Context, setCall) error, params ...string) route {
	serve := func(ctx context.Context, c *call) error {
		_, path, _ := strings.Cut(c.request.URL.EscapedPath(), "/"+queueSetsPath+"/")
		escaped, _, _ := strings.Cut(path, "/")
		prefix, err := url.PathUnescape(escaped)
		if err != nil || prefix == "" {
			return badRequest("missing prefix: use /v1/%s/PREFIX/%s", queueSetsPath, subpath)
		}
		opts, err := c.queueOptions()
		if err != nil {
			return err
		}
		return handler(ctx, setCall{call: c, set: concurrency.NewQueueSet(c.client, prefix, opts...)})
	}
	return route{method: method, path: queueSetsPath, hasName: true, subpath: subpath, accessesData: true, params: params, serve: serve}
}

// findSource responds with a source, or with status 204 if no queue has a message before the wait expires.
func findSource(_ context.Context, c setCall) error {
	wait, err := c.waitParam()
	if err != nil {
		return err
	}
	source, err := c.chooseSource(wait)
	if errors.Is(err, concurrency.ErrQueueEmpty) {
		c.respondEmpty()
		return nil
	}
	if err != nil {
		return err
	}
	return c.respond(c.describeSource(source))
}

func (c setCall) describeSource(source concurrency.Source) jsonapi.Source {
	return jsonapi.Source{Source: source, Shard: c.client.Internal().ShardOfSlot(uint16(source))}
}

// newTimeout returns a context for a step that may follow a wait, and so needs a timeout of its own.
func (c setCall) newTimeout() (context.Context, context.CancelFunc) {
	return context.WithTimeout(c.request.Context(), c.timeout)
}

// chooseSource returns ErrQueueEmpty if the wait ends first.
func (c setCall) chooseSource(wait time.Duration) (concurrency.Source, error) {
	if wait > 0 {
		source, err := c.awaitSource(wait)
		if !errors.Is(err, concurrency.ErrQueueEmpty) || wait >= conclusiveWait {
			return source, err
		}
	}

	ctx, cancel := c.newTimeout()
	defer cancel()
	if err := c.AcquireSlot(ctx); err != nil {
		return 0, err
	}
	return c.set.Find(ctx)
}

func (c setCall) awaitSource(wait time.Duration) (concurrency.Source, error) {
	shards, _, err := c.client.Internal().QueueShards(c.waitCtx, &kvdpb.QueueSet{Prefix: []byte(c.set.Prefix())})
	if err != nil {
		return 0, err
	}
	ctx, endWait, err := c.beginWait(c.waitCtx, wait, len(shards)*lockWaitBytes) // it has an RPC open at each
	if err != nil {
		return 0, err
	}
	defer endWait()

	source, err := c.set.Wait(ctx)
	switch {
	case c.waitCtx.Err() != nil: // a retry continues the wait
		return 0, c.waitCtx.Err()
	case err == nil:
		return source, c.recheckLogin()
	case ctx.Err() != nil:
		return 0, concurrency.ErrQueueEmpty
	}
	return 0, err
}

// setPopper takes the messages of a pop request.
type setPopper struct {
	setCall
	count   int
	arrived time.Time

	// These describe the last take.
	source concurrency.Source
	waited time.Duration
}

// popFromSet responds with messages from the queues of one shard, or with status 204.
func popFromSet(ctx context.Context, c setCall) error {
	wait, waitErr := c.waitParam()
	count, countErr := c.positiveParam("count", jsonapi.MaxJobsPerRequest)
	source, sourceErr := c.uintParam("source", concurrency.MaxSource-1)
	switch {
	case waitErr != nil || countErr != nil || sourceErr != nil:
		return cmp.Or(waitErr, countErr, sourceErr)
	case !c.hasParam("count"):
		return badRequest("a batch requires count")
	case c.hasParam("source") && c.hasParam("wait"):
		return badRequest("a pop from a source cannot wait: specify either source or wait")
	}

	p := setPopper{setCall: c, count: count, arrived: time.Now()}
	var messages []concurrency.Message
	var err error
	switch {
	case c.hasParam("source"):
		messages, err = p.take(concurrency.Source(source))
	case c.idempotent != nil:
		messages, err = p.popOnce(ctx, wait)
	default:
		messages, err = p.popOrWait(wait)
	}
	if errors.Is(err, concurrency.ErrQueueEmpty) || errors.Is(err, concurrency.ErrNotTaken) {
		c.respondEmpty()
		return nil
	}
	if err != nil {
		return err
	}

	if err := c.request.Context().Err(); err != nil {
		c.abandonPop(ctx, messages, func(ctx context.Context, releases []concurrency.Outcome) { _, _ = c.set.Settle(ctx, releases...) })
		return err
	}
	c.respondGranted(jsonapi.NewSetDeliveries(messages, c.describeSource(p.source), p.waited, c.messageForm()))
	return nil
}

// popOrWait tries further sources while other consumers empty them first.
func (p *setPopper) popOrWait(wait time.Duration) ([]concurrency.Message, error) {
	waitEnd := p.arrived.Add(wait)
	for {
		source, err := p.chooseSource(time.Until(waitEnd))
		if err != nil {
			return nil, err
		}
		messages, err := p.take(source)
		if !errors.Is(err, concurrency.ErrQueueEmpty) || !time.Now().Before(waitEnd) {
			return messages, err
		}
	}
}

// popOnce is a pop with an idempotency key. Its runs agree on a source, or that there is none, and then make the same take. That is
// their only one, so an empty take ends the wait.
func (p *setPopper) popOnce(ctx context.Context, wait time.Duration) ([]concurrency.Message, error) {
	decision, isDecided, err := p.idempotent.Decided(ctx)
	if err == nil && !isDecided {
		decision, err = p.decideSource(wait)
	}
	switch {
	case err != nil:
		return nil, p.emptyIfExpired(err)
	case decision[0] != foundSource:
		return nil, concurrency.ErrQueueEmpty
	}
	messages, err := p.take(concurrency.Source(decision[1]))
	return messages, p.emptyIfExpired(err)
}

// foundSource is the first number of a decision whose second is a source.
const foundSource = 1

func (p *setPopper) decideSource(wait time.Duration) (decision [2]uint64, _ error) {
	source, err := p.chooseSource(wait)
	if err == nil {
		decision = [2]uint64{foundSource, uint64(source)}
	} else if !errors.Is(err, concurrency.ErrQueueEmpty) {
		return decision, err
	}

	ctx, cancel := p.newTimeout()
	defer cancel()
	return p.idempotent.Decide(ctx, decision)
}

// take makes one attempt. The end of a wait does not cancel it, because it may have taken messages.
func (p *setPopper) take(source concurrency.Source) ([]concurrency.Message, error) {
	ctx, cancel := p.newTimeout()
	defer cancel()
	if err := p.AcquireSlot(ctx); err != nil {
		return nil, err
	}

	p.source = source
	if p.hasWaited {
		p.waited = time.Since(p.arrived)
	}
	return p.set.TryPopFrom(p.once(ctx), source, p.count)
}

// settleInSet applies the outcomes in the body. A queue that is full or denied fails only its own.
func settleInSet(ctx context.Context, c setCall) error {
	outcomes, err := c.readOutcomes(ctx)
	if err != nil {
		return err
	}
	for i := range outcomes {
		outcomes[i].Queue = jsonapi.ParsePrintableName(outcomes[i].Queue)
	}
	results, err := c.set.Settle(ctx, outcomes...)
	if err != nil {
		return err
	}

	settled := jsonapi.SetSettled{Missing: []int{}, Rejected: []jsonapi.RejectedOutcome{}}
	for i, err := range results {
		switch {
		case err == nil:
		case errors.Is(err, concurrency.ErrNotTaken):
			settled.Missing = append(settled.Missing, i)
		case isQueueRejection(err):
			cause := toAPIError(err)
			settled.Rejected = append(settled.Rejected, jsonapi.RejectedOutcome{Index: i, Reason: cause.Reason, Message: gateway.TruncateError(cause.Message)})
		default:
			return err
		}
	}
	return c.respond(settled)
}

// isQueueRejection reports whether an error concerns only one queue of a set.
func isQueueRejection(err error) bool {
	return isRejection(err) && (errors.Is(err, client.ErrQuota) || errors.Is(err, client.ErrLeaseLimit) || errors.Is(err, client.ErrDenied))
}
