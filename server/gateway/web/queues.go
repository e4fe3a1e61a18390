package web

import (
	"context"
	"errors"
	"math"
	"net/http"
	"net/url"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/client/view"
)

// The name of a queue is one segment of the path: a '/' in it has to be sent as %2F. So the routes of queues parse the
// undecoded path.

// withQueue returns a route's function that calls do with the queue in the path, and with the rest of the path.
func withQueue(do func(ctx context.Context, c *call, q concurrency.PriorityQueue, rest string) error) func(context.Context, *call) error {
	return func(ctx context.Context, c *call) error {
		_, path, _ := strings.Cut(c.request.URL.EscapedPath(), "/queues/")
		escaped, rest, _ := strings.Cut(path, "/")
		name, err := url.PathUnescape(escaped)
		if err != nil || name == "" {
			return badRequest("missing queue name: use /v1/queues/NAME")
		}

		visibility, err := c.durationParam("visibility")
		if err != nil {
			return err
		}
		if visibility == 0 {
			visibility = concurrency.DefaultVisibility
		}
		if visibility < concurrency.MinVisibility {
			return badRequest("visibility is %v: must be at least %v", visibility, concurrency.MinVisibility)
		}
		maxAttempts, err := c.uintParam("max_attempts", math.MaxInt32)
		if err != nil {
			return err
		}

		s, err := concurrency.NewSession(c.client)
		if err != nil {
			return err
		}
		defer func() {
			closeCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
			defer cancel()
			_ = s.Close(closeCtx) // after an error, the session ends with its lease
		}()
		return do(ctx, c, s.PriorityQueue(name, concurrency.Visibility(visibility), concurrency.MaxAttempts(int(maxAttempts))), rest)
	}
}

const (
	// defaultListedQueues and maxListedQueues bound how many queues a response has. Each costs a transaction.
	defaultListedQueues = 50
	maxListedQueues     = 1000
	// maxConcurrentCounts bounds the queues whose messages are counted concurrently.
	maxConcurrentCounts = 16
)

// listQueues responds with the queues that have messages.
func listQueues(ctx context.Context, c *call) error {
	limit, err := c.uintParam("limit", maxListedQueues)
	if err != nil {
		return err
	}
	if limit == 0 {
		limit = defaultListedQueues
	}

	names, more, err := concurrency.Queues(ctx, c.client, int(limit))
	if err != nil {
		return err
	}

	s, err := concurrency.NewSession(c.client)
	if err != nil {
		return err
	}
	defer func() { _ = s.Close(ctx) }() // it has no lease

	out := view.Queues{Queues: make([]view.Queue, len(names)), More: more}
	var group errgroup.Group
	group.SetLimit(maxConcurrentCounts)
	for i, name := range names {
		group.Go(func() error {
			d, err := s.Queue(name).Depth(ctx)
			out.Queues[i] = view.Queue{Queue: view.PrintableName(name), Depth: view.Depth(d)}
			return err
		})
	}
	if err := group.Wait(); err != nil {
		return err
	}

	return c.respond(out)
}

// showQueue responds with the first messages of a queue, or with its depth.
func showQueue(ctx context.Context, c *call, q concurrency.PriorityQueue, rest string) error {
	limit, err := c.uintParam("limit", maxPageSize)
	if err != nil {
		return err
	}

	list := q.WaitingMessages
	switch rest {
	case "":
		d, err := q.Depth(ctx)
		if err != nil {
			return err
		}
		return c.respond(view.Depth(d))
	case "waiting":
	case "dead":
		list = q.DeadLetters
	default:
		return errUnknownQueuePath
	}

	if limit == 0 {
		limit = defaultPageSize
	}
	out, size := view.Messages{Messages: []view.ListedMessage{}}, 0
	for m, err := range list(ctx) {
		if err != nil {
			return err
		}
		out.More = uint64(len(out.Messages)) == limit || size >= maxPageBytes
		if out.More {
			break
		}

		if err := c.Response.Add(viewCopies * len(m.Value)); err != nil {
			return err
		}
		out.Messages = append(out.Messages, view.NewListedMessage(&m))
		size += len(m.Value)
	}
	return c.respond(out)
}

var errUnknownQueuePath = &apiError{
	http.StatusNotFound, "not_found",
	"unknown queue endpoint: use NAME, NAME/waiting, NAME/dead, NAME/dead/ID, NAME/pop or NAME/ID (see /v1/openapi.yaml)", 0,
}

// postQueue adds the body to a queue, takes, returns or renews a message, or retries a dead letter.
func postQueue(ctx context.Context, c *call, q concurrency.PriorityQueue, rest string) error {
	id, action, _ := strings.Cut(rest, "/")
	if c.hasParam("delay") && rest != "" && action != "nack" {
		return badRequest("delay applies only to push and nack")
	}
	if c.hasParam("max_attempts") && rest != "pop" && action != "nack" {
		return badRequest("max_attempts applies only to pop and nack")
	}
	delay, err := c.durationParam("delay")
	if err != nil {
		return err
	}

	switch {
	case rest == "":
		return pushMessage(ctx, c, q, concurrency.PushDelay(delay))
	case rest == "pop":
		return popMessage(ctx, c, q)
	case id == "dead" && strings.HasSuffix(action, "/retry"):
		id = strings.TrimSuffix(action, "/retry")
		err = c.moveMessageOnce(ctx, q, func(ctx context.Context) error { return endDeadLetter(ctx, id, q.RetryDead) })
	case action == "nack":
		err = c.moveMessageOnce(ctx, q, func(ctx context.Context) error { return q.NackAfter(ctx, id, delay) })
	case action == "renew":
		err = q.Renew(ctx, id)
	default:
		return errUnknownQueuePath
	}
	if err != nil {
		return err
	}
	return c.respond(view.MessageID{ID: id})
}

// endDeadLetter retries or drops a dead letter.
func endDeadLetter(ctx context.Context, id string, end func(context.Context, ...string) (int, error)) error {
	count, err := end(ctx, id)
	if err != nil {
		return err
	}
	if count == 0 {
		return &apiError{http.StatusNotFound, "not_found", "no dead letter " + id + ": list them with GET /v1/queues/NAME/dead", 0}
	}
	return nil
}

func pushMessage(ctx context.Context, c *call, q concurrency.PriorityQueue, delay concurrency.PushOption) error {
	priority, err := c.uintParam("priority", concurrency.MaxPriority)
	if err != nil {
		return err
	}
	if err := q.PushWith(c.once(ctx), c.body, concurrency.Priority(int(priority)), delay); err != nil {
		return err
	}
	return c.respond(view.PushResponse{Pushed: 1})
}

// popMessage responds with the next message, or with status 204 if none arrives before the wait expires.
func popMessage(ctx context.Context, c *call, q concurrency.PriorityQueue) error {
	wait, err := c.durationParam("wait")
	if err != nil {
		return err
	}
	if wait >= maxTimeout {
		return badRequest("wait is %v: must be less than %v", wait, maxTimeout)
	}

	m, err := c.popOnce(ctx, q, func() (concurrency.Message, error) {
		m, err := q.TryPop(c.once(ctx))
		if wait > 0 && errors.Is(err, concurrency.ErrQueueEmpty) {
			return c.awaitMessage(q, wait)
		}
		return m, err
	})
	if errors.Is(err, concurrency.ErrQueueEmpty) {
		c.statusSent = true
		c.WriteHeader(http.StatusNoContent)
		return nil
	}
	if err != nil {
		return err
	}
	if c.request.Context().Err() != nil && c.idempotent == nil { // the caller has disconnected, and no retry can get the message
		_ = q.Nack(context.WithoutCancel(ctx), m.ID)
	}
	return c.respond(view.NewMessage(&m))
}

// deleteMessage acknowledges a message, or drops a dead letter.
func deleteMessage(ctx context.Context, c *call, q concurrency.PriorityQueue, id string) error {
	if deadID, ok := strings.CutPrefix(id, "dead/"); ok {
		if err := endDeadLetter(c.once(ctx), deadID, q.DropDead); err != nil {
			return err
		}
		return c.respond(view.MessageID{ID: deadID})
	}
	if id == "" {
		return badRequest("missing message ID: use DELETE /v1/queues/NAME/ID")
	}
	if err := q.Ack(c.once(ctx), id); err != nil {
		return err
	}
	return c.respond(view.MessageID{ID: id})
}
