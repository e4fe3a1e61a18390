package web

import (
	"context"
	"errors"
	"math"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// A queue name is a single path segment, so a '/' in it must be sent as %2F. The queue routes therefore parse the escaped
// path.

const (
	queuesPath  = "queues"
	renewAction = "renew"
)

// splitQueuePath returns the escaped queue name in the request's path, and the part after it.
func (c *call) splitQueuePath() (escapedName, rest string) {
	_, path, _ := strings.Cut(c.request.URL.EscapedPath(), "/queues/")
	escapedName, rest, _ = strings.Cut(path, "/")
	return escapedName, rest
}

// queueHandler handles a request for a queue. id is the message ID in the path, if the route has one.
type queueHandler func(ctx context.Context, c *call, q *concurrency.Queue, id string) error

// queueRoute returns the route for a subpath of /v1/queues/NAME.
func queueRoute(method, subpath string, handler queueHandler, params ...string) route {
	return route{
		method:       method,
		path:         queuesPath,
		hasName:      true,
		subpath:      subpath,
		accessesData: true,
		params:       params,
		serve:        withQueue(subpath, handler),
	}
}

// withQueue wraps a handler, passing it the queue and the message that the request path names.
func withQueue(subpath string, handler queueHandler) func(context.Context, *call) error {
	return func(ctx context.Context, c *call) error {
		escaped, rest := c.splitQueuePath()
		id, _ := matchSubpath(subpath, rest)
		name, err := url.PathUnescape(escaped)
		if err != nil || name == "" {
			return badRequest("missing queue name: use /v1/queues/NAME")
		}

		opts, err := c.queueOptions()
		if err != nil {
			return err
		}
		return handler(ctx, c, concurrency.NewQueue(c.client, name, opts...), id)
	}
}

// queueOptions returns the options that the parameters set for a queue, or for each queue of a set.
func (c *call) queueOptions() ([]concurrency.QueueOption, error) {
	visibility, err := c.durationParam("visibility")
	if err != nil {
		return nil, err
	}
	if c.hasParam("visibility") && visibility < concurrency.MinVisibility {
		return nil, badRequest("visibility is %v: must be at least %v", visibility, concurrency.MinVisibility)
	}
	maxAttempts, err := c.uintParam("max_attempts", math.MaxInt32)
	if err != nil {
		return nil, err
	}
	maxInFlight, err := c.positiveParam("max_in_flight", concurrency.MaxInFlightLimit)
	if err != nil {
		return nil, err
	}
	dead, err := c.boolParam("dead")
	if err != nil {
		return nil, err
	}

	opts := []concurrency.QueueOption{
		concurrency.Unbatched(),
		concurrency.MaxAttempts(int(maxAttempts)),
		concurrency.MaxInFlight(maxInFlight),
		concurrency.Worker(c.textParam("worker")),
		c.queueClock(),
	}
	if dead {
		opts = append(opts, concurrency.DeadLetters())
	}
	if visibility != 0 {
		opts = append(opts, concurrency.Visibility(visibility))
	}
	return opts, nil
}

var errUnknownQueuePath = &apiError{
	HTTPStatus: http.StatusNotFound,
	Reason:     "not_found",
	Message: "unknown queue endpoint: use NAME, NAME/waiting, NAME/delayed, NAME/taken, NAME/dead, NAME/dead/ID, NAME/dead/retry, NAME/dead/drop, " +
		"NAME/job, NAME/messages/ID, NAME/cancel, NAME/pop, NAME/batch/pop, NAME/settle, NAME/pause, NAME/resume, NAME/purge " +
		"or NAME/ID (see /v1/openapi.yaml). " +
		"Send a slash in NAME as %2F, and make sure that no proxy decodes it",
}

// respondWithID responds with the ID of the message that a request has changed, unless it has failed.
func (c *call) respondWithID(id string, err error) error {
	if err != nil {
		return err
	}
	return c.respond(jsonapi.MessageID{ID: id})
}

// rewriteCopies is how often a request has the messages that it moves: as they were read, and encoded for their write.
const rewriteCopies = 2

// rewriteMessage calls move, which reads a message and keeps it until it has been written to another key.
func (c *call) rewriteMessage(ctx context.Context, q *concurrency.Queue, move func(context.Context) error) error {
	c.Response.SetCopies(rewriteCopies)
	return c.moveMessageOnce(ctx, q, move)
}

func ackMessage(ctx context.Context, c *call, q *concurrency.Queue, id string) error {
	if id == "" {
		return badRequest("missing message ID: use DELETE /v1/queues/NAME/ID")
	}
	return c.respondWithID(id, q.Ack(c.once(ctx), id))
}

func nackMessage(ctx context.Context, c *call, q *concurrency.Queue, id string) error {
	delay, err := c.durationParam("delay")
	if err != nil {
		return err
	}
	return c.respondWithID(id, c.rewriteMessage(ctx, q, func(ctx context.Context) error { return q.Fail(ctx, id, delay, string(c.body)) }))
}

func releaseMessage(ctx context.Context, c *call, q *concurrency.Queue, id string) error {
	return c.respondWithID(id, c.rewriteMessage(ctx, q, func(ctx context.Context) error { return q.Release(ctx, id) }))
}

func renewMessage(ctx context.Context, c *call, q *concurrency.Queue, id string) error {
	return c.respondWithID(id, q.Renew(ctx, id))
}

func cancelMessage(ctx context.Context, c *call, q *concurrency.Queue, id string) error {
	opts, err := c.cancelOptions()
	if err != nil {
		return err
	}
	return c.respondWithID(id, c.moveMessageOnce(ctx, q, func(ctx context.Context) error { return q.Cancel(ctx, id, opts...) }))
}

func retryDeadLetter(ctx context.Context, c *call, q *concurrency.Queue, id string) error {
	return c.respondWithID(id, c.rewriteMessage(ctx, q, func(ctx context.Context) error { return endDeadLetter(ctx, id, q.RetryDead) }))
}

func dropDeadLetter(ctx context.Context, c *call, q *concurrency.Queue, id string) error {
	return c.respondWithID(id, endDeadLetter(c.once(ctx), id, q.DropDead))
}

// endDeadLetter retries or drops a dead letter.
func endDeadLetter(ctx context.Context, id string, end func(context.Context, ...string) (int, error)) error {
	count, err := end(ctx, id)
	if err != nil {
		return err
	}
	if count == 0 {
		return &apiError{
			HTTPStatus: http.StatusNotFound,
			Reason:     "not_found",
			Message:    "no dead letter " + id + ": list them with GET /v1/queues/NAME/dead",
		}
	}
	return nil
}

func pushMessage(ctx context.Context, c *call, q *concurrency.Queue, _ string) error {
	opts, err := c.pushOptions()
	if err != nil {
		return err
	}
	if c.hasParam(jobParamAlias) || c.hasParam("replace") {
		return pushJob(ctx, c, q, opts)
	}

	pushID, err := q.Enqueue(c.once(ctx), c.body, opts...)
	if err != nil {
		return err
	}
	return c.respond(jsonapi.PushResponse{Pushed: 1, PushID: pushID})
}

// popBatch has a route of its own, so that each response has one type in a generated client.
func popBatch(ctx context.Context, c *call, q *concurrency.Queue, id string) error {
	if !c.hasParam("count") {
		return badRequest("a batch requires count")
	}
	return popMessages(ctx, c, q, id)
}

// popMessages responds with the next messages, or with status 204 if none arrives before the wait expires.
func popMessages(ctx context.Context, c *call, q *concurrency.Queue, _ string) error {
	wait, err := c.waitParam()
	if err != nil {
		return err
	}
	count, err := c.positiveParam("count", jsonapi.MaxJobsPerRequest)
	if err != nil {
		return err
	}

	p := popper{call: c, queue: q, count: max(count, 1), arrived: time.Now()}
	messages, err := p.popOnce(ctx, wait)
	if errors.Is(err, concurrency.ErrQueueEmpty) || errors.Is(err, concurrency.ErrNotTaken) {
		c.respondEmpty()
		return nil
	}
	if err != nil {
		return err
	}

	if err := c.request.Context().Err(); err != nil {
		c.abandonPop(ctx, messages, func(ctx context.Context, releases []concurrency.Outcome) { _, _ = q.Settle(ctx, releases...) })
		return err
	}
	p.respondWithMessages(messages)
	return nil
}

func (p *popper) respondWithMessages(messages []concurrency.Message) {
	if !p.hasParam("count") {
		p.respondGranted(jsonapi.NewMessage(&messages[0], p.messageForm()))
		return
	}
	deliveries := jsonapi.NewDeliveries(messages, p.waited, p.messageForm())
	if dead, _ := p.boolParam("dead"); dead { // withQueue has checked it
		deliveries.Queue = p.queue.Name()
	}
	p.respondGranted(deliveries)
}

// respondGranted sends the result of a pop. It cannot fail, because the memory of the messages was granted before they were taken.
func (c *call) respondGranted(v any) {
	body := encodeJSON(v)
	c.Response.Force(c.memoryOf(body))
	c.sendCharged(http.StatusOK, body)
}

// respondEmpty reports that no message is available.
func (c *call) respondEmpty() {
	c.statusSent = true
	c.offerNextKey()
	c.WriteHeader(http.StatusNoContent)
}

// abandonPop releases the messages of a pop whose caller has gone, so that they do not lose an attempt. With an idempotency key, a retry
// gets them instead. If settle fails, they return after their visibility timeout.
func (c *call) abandonPop(ctx context.Context, messages []concurrency.Message, settle func(context.Context, []concurrency.Outcome)) {
	if c.idempotent != nil {
		return
	}
	releases := make([]concurrency.Outcome, len(messages))
	for i, m := range messages {
		releases[i] = concurrency.Outcome{ID: m.ID, Queue: m.Queue, Action: concurrency.ActionRelease, Alone: m.Alone}
	}

	c.Response.Release() // the messages are read again
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), defaultTimeout)
	defer cancel()
	settle(ctx, releases)
}

func pauseQueue(ctx context.Context, c *call, q *concurrency.Queue, _ string) error {
	if err := q.Pause(c.once(ctx)); err != nil {
		return err
	}
	return c.respond(jsonapi.Paused{Paused: true})
}

func resumeQueue(ctx context.Context, c *call, q *concurrency.Queue, _ string) error {
	if err := q.Resume(c.once(ctx)); err != nil {
		return err
	}
	return c.respond(jsonapi.Paused{Paused: false})
}
