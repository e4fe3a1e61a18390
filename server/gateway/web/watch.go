package web

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/proto/revision/pointintime"
	"github.com/kvd-io/kvd/server/gateway"
)

// progressInterval is how often an idle watch sends the revision up to which it is complete. The first such event also
// sends the HTTP status, and later ones keep proxies from closing the connection.
const progressInterval = time.Second

// watchBytes is the cost of an open watch, in addition to its connection.
const watchBytes = 24 << 10

var watchParams = slices.Concat(selectParams, []string{"key", "revision", "since", "until", "initial", "prev"})

// untilHeader has the revision at which a watch ends, so that a caller who reconnects need not repeat a relative time.
const untilHeader = "Watch-Until"

// streamChanges sends changes as server-sent events, up to ?until= or until the caller disconnects or the node stops. The ID of an
// event is a revision up to which the caller has received all changes. So a browser that reconnects with Last-Event-ID misses
// nothing.
func streamChanges(ctx context.Context, c *call) error {
	opts, err := c.watchOptions()
	if err != nil {
		return err
	}
	c.values.out = c
	stream := &eventStream{w: c, control: http.NewResponseController(c.ResponseWriter)}
	stream.from, stream.initial, err = c.watchStart()
	if err != nil {
		return err
	}

	isResumed := c.request.Header.Get("Last-Event-ID") != ""
	stream.needsStartID = !stream.initial && !isResumed && (stream.from == 0 || c.hasParam("since"))

	reservation := c.memory.Watches.For(c.Host)
	if err := reservation.Resize(ctx, watchBytes); err != nil {
		return err
	}
	defer reservation.Release()

	if c.hasParam("until") {
		stream.until, err = c.watchEnd(ctx, opts)
		if err != nil {
			return err
		}
		opts = append(opts, client.UntilRevision(stream.until))
	}

	err = c.Collect(ctx, func() error { return stream.forward(ctx, opts) })
	failedMidStream := err != nil && c.statusSent
	if failedMidStream && ctx.Err() == nil {
		_ = stream.send("" /* id */, "error", toAPIError(err)) // the client may have disconnected
	}
	return err
}

// forward sends updates until the watch ends. If an update does not fit into memory, the next call resumes with it.
func (s *eventStream) forward(ctx context.Context, opts []client.WatchOption) error {
	c := s.w
	start := client.FromRevision(s.from)
	if s.initial {
		start = client.Initial()
	}

	for update, err := range c.client.Watch(ctx, append(slices.Clip(opts), start)...) {
		if err != nil {
			return err
		}
		if err := c.recheckLogin(); err != nil {
			return err
		}

		if !update.Initial && len(update.Events) > 0 {
			s.from = update.Events[0].KV.ModRevision
			s.initial = false
			// A client cannot page a watch, so no update is too large.
			size := min(c.values.memoryFor(gateway.SizeOfEvents(update.Events)), c.memory.Responses.Max())
			if err := c.Response.Set(size); err != nil {
				return err
			}
		}

		if !c.statusSent {
			s.sendHeaders()
			if err := s.sendStart(update); err != nil {
				return err
			}
		}
		if err := s.sendUpdate(update); err != nil {
			return err
		}
		if update.Revision != 0 {
			c.Response.Release()
		}
		if err := s.control.Flush(); err != nil {
			return err
		}
	}

	if !c.statusSent {
		s.sendHeaders()
	}
	return s.send("" /* id */, "end", jsonapi.Progress{Type: "end", Revision: s.until})
}

func (s *eventStream) sendHeaders() {
	c := s.w
	c.statusSent = true
	c.Header().Set("Content-Type", eventStreamType)
	if s.until != 0 {
		c.Header().Set(untilHeader, strconv.FormatUint(s.until, 10))
	}
	c.BeginStream()
	c.WriteHeader(http.StatusOK)
}

func (c *call) watchOptions() (opts []client.WatchOption, err error) {
	span, err := c.selectOptions()
	if err != nil {
		return nil, err
	}
	for _, o := range span {
		opts = append(opts, o)
	}
	if c.hasParam("key") {
		if len(span) > 0 {
			return nil, badRequest("key cannot be combined with prefix, start or end")
		}
		opts = append(opts, client.Key(c.textParam("key")))
	}

	prev, err := c.boolParam("prev")
	if prev {
		opts = append(opts, client.WithPrev())
	}
	return append(opts, client.Progress(progressInterval), c.memory.NewBacklog(c.Host).Quota()), err
}

// watchStart returns the first revision to send, or 0 for the present, and whether to send the existing keys first.
func (c *call) watchStart() (from uint64, initial bool, err error) {
	from, err = c.uintParam("revision", 1<<63)
	if err != nil {
		return 0, false, err
	}
	initial, err = c.boolParam("initial")
	if err != nil {
		return 0, false, err
	}

	if c.hasParam("since") {
		since, err := c.pointParam("since")
		switch {
		case err != nil:
			return 0, false, err
		case initial || from != 0:
			return 0, false, badRequest("since cannot be combined with initial or revision")
		case since.Form != pointintime.Now:
			from = since.First
		}
	}

	if last := c.request.Header.Get("Last-Event-ID"); last != "" {
		seen, err := strconv.ParseUint(last, 10, 63)
		if err != nil {
			return 0, false, badRequest("Last-Event-ID is %q: must be an event ID", last)
		}
		return seen + 1, false, nil
	}

	if from != 0 && initial {
		return 0, false, badRequest("initial and revision are mutually exclusive")
	}
	return from, initial, nil
}

// watchEnd returns the revision for ?until=.
func (c *call) watchEnd(ctx context.Context, opts []client.WatchOption) (uint64, error) {
	until, err := c.pointParam("until")
	if err != nil {
		return 0, err
	}
	return jsonapi.WatchEnd(ctx, c.client, until, opts)
}

// eventStream writes server-sent events.
type eventStream struct {
	w       *call
	control *http.ResponseController

	// Where forward starts: see watchStart.
	from    uint64
	initial bool

	needsStartID bool   // the request names no start, or one that may be relative
	until        uint64 // 0 if the watch has no end
}

// sendStart precedes the first changes of a watch with an ID, if needsStartID. If the connection broke within them, a caller
// without an ID would reconnect with a later start, and miss them.
func (s *eventStream) sendStart(first client.Update) error {
	if !s.needsStartID || len(first.Events) == 0 {
		return nil
	}
	return s.sendUpdate(client.Update{Revision: first.Events[0].KV.ModRevision - 1})
}

// sendUpdate sends an update. Only the last change of each revision has an ID, because a browser that reconnects after
// it continues with the next revision.
func (s *eventStream) sendUpdate(u client.Update) error {
	defer s.w.values.reset() // an idle watch keeps no buffer
	form := s.w.keyForm()
	for i, e := range u.Events {
		id := ""
		endsRevision := i+1 == len(u.Events) || u.Events[i+1].KV.ModRevision != e.KV.ModRevision
		if !u.Initial && endsRevision {
			id = strconv.FormatUint(e.KV.ModRevision, 10)
		}
		event := jsonapi.NewEvent(e, u.Initial, form)
		if err := s.write(id, event.Type, event); err != nil {
			return err
		}
	}

	// If no event carried an ID, a progress event tells the client where to resume.
	sentID := len(u.Events) > 0 && !u.Initial
	if u.Revision != 0 && !sentID {
		id := strconv.FormatUint(u.Revision, 10)
		return s.send(id, "progress", jsonapi.Progress{Type: "progress", Revision: u.Revision})
	}
	return s.w.values.flush()
}

func (s *eventStream) send(id, kind string, data any) error {
	if err := s.write(id, kind, data); err != nil {
		return err
	}
	return s.w.values.flush()
}

func (s *eventStream) write(id, kind string, data any) error {
	if id != "" {
		id = "id: " + id + "\n"
	}
	_, err := fmt.Fprintf(&s.w.values, "%sevent: %s\ndata: %s\n", id, kind, encodeJSON(data)) // the JSON ends with a newline
	return err
}
