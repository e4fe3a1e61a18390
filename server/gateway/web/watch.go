package web

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/view"
)

// progressInterval is how often an idle watch sends the revision up to which it is complete. The first such event also
// sends the HTTP status, and later ones keep proxies from closing the connection.
const progressInterval = time.Second

var watchParams = slices.Concat(selectParams, []string{"key", "revision", "initial", "prev"})

// streamChanges sends changes as server-sent events, until the caller disconnects or the node stops. The ID of an event is a
// revision up to which the caller has received all changes. So a browser that reconnects with Last-Event-ID misses
// nothing.
func streamChanges(ctx context.Context, c *call) error {
	opts, err := c.watchOptions()
	if err != nil {
		return err
	}
	out := &eventStream{w: c, control: http.NewResponseController(c.ResponseWriter)}
	for u, err := range c.client.Watch(ctx, opts...) {
		if err == nil {
			err = c.recheckLogin()
		}
		if err != nil && !c.statusSent {
			return err
		}
		if err != nil {
			if ctx.Err() == nil {
				_ = out.send("", "error", toAPIError(err)) // the caller may have gone
			}
			return nil
		}
		if !c.statusSent {
			c.statusSent = true
			c.Header().Set("Content-Type", eventStreamType)
			c.Header().Set("X-Accel-Buffering", "no") // keeps nginx from buffering events
			c.WriteHeader(http.StatusOK)
		}
		if out.sendUpdate(u) != nil { // the caller has gone
			return nil
		}
	}
	return nil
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
	from, err := c.uintParam("revision", 1<<63)
	if err != nil {
		return nil, err
	}
	initial, err := c.boolParam("initial")
	if err != nil {
		return nil, err
	}
	if last := c.request.Header.Get("Last-Event-ID"); last != "" {
		seen, err := strconv.ParseUint(last, 10, 64)
		if err != nil {
			return nil, badRequest("Last-Event-ID is %q: must be an event ID", last)
		}
		from, initial = seen+1, false
	}
	switch {
	case from != 0 && initial:
		return nil, badRequest("initial and revision are mutually exclusive")
	case from != 0:
		opts = append(opts, client.FromRevision(from))
	case initial:
		opts = append(opts, client.Initial())
	}
	prev, err := c.boolParam("prev")
	if prev {
		opts = append(opts, client.WithPrev())
	}
	return append(opts, client.Progress(progressInterval)), err
}

// eventStream writes server-sent events.
type eventStream struct {
	w       http.ResponseWriter
	control *http.ResponseController
}

// sendUpdate sends an update. Only the last change of each revision has an ID, because a browser that reconnects after
// it continues with the next revision.
func (s *eventStream) sendUpdate(u client.Update) error {
	for i, e := range u.Events {
		id := ""
		if !u.Initial && (i+1 == len(u.Events) || u.Events[i+1].KV.ModRevision != e.KV.ModRevision) {
			id = strconv.FormatUint(e.KV.ModRevision, 10)
		}
		event := view.NewEvent(e, u.Initial)
		if err := s.send(id, event.Type, event); err != nil {
			return err
		}
	}
	if u.Revision != 0 && (len(u.Events) == 0 || u.Initial) {
		if err := s.send(strconv.FormatUint(u.Revision, 10), "progress", view.Progress{Type: "progress", Revision: u.Revision}); err != nil {
			return err
		}
	}
	return s.control.Flush()
}

func (s *eventStream) send(id, kind string, data any) error {
	text, err := json.Marshal(data)
	if err != nil {
		return err
	}
	if id != "" {
		id = "id: " + id + "\n"
	}
	_, err = fmt.Fprintf(s.w, "%sevent: %s\ndata: %s\n\n", id, kind, text)
	return err
}
