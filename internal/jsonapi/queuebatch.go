package jsonapi

import (
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/duration"
	"github.com/kvd-io/kvd/internal/textfile"
)

// MaxJobsPerRequest limits the messages that an HTTP request pops or settles.
const MaxJobsPerRequest = 1000

// Deliveries are the messages of a pop with a count.
type Deliveries struct {
	Messages []Delivery `json:"messages"`
	// WaitedMs is how long the request waited before it began to take the messages.
	WaitedMs int64 `json:"waited_ms"`
	// Queue is where the messages must be settled, if they are dead letters.
	Queue string `json:"queue,omitempty"`
}

// Delivery is like Message, but has the value only once.
type Delivery struct {
	ID          string  `json:"id"`
	Text        *string `json:"text,omitempty"`         // the value if it is UTF-8
	ValueBase64 string  `json:"value_base64,omitempty"` // otherwise
	Attempts    int     `json:"attempts"`
	PushID      string  `json:"push_id"`
	Priority    int     `json:"priority"`
	Name        string  `json:"name,omitempty"`
	Reason      string  `json:"reason,omitempty"`
	Alone       bool    `json:"alone,omitempty"`
	Queue       string  `json:"queue,omitempty"` // only in SetDeliveries; quoted if it is not UTF-8
}

// NewDeliveries converts the messages of a pop.
func NewDeliveries(messages []concurrency.Message, waited time.Duration, form ValueForm) Deliveries {
	out := Deliveries{Messages: make([]Delivery, len(messages)), WaitedMs: waited.Milliseconds()}
	for i, m := range messages {
		d := Delivery{
			ID:       m.ID,
			Attempts: m.Attempts,
			PushID:   m.PushID(),
			Priority: m.Priority,
			Name:     m.Name,
			Reason:   m.Reason,
			Alone:    m.Alone,
		}
		d.Text, d.ValueBase64 = form.oneField(m.Value)
		out.Messages[i] = d
	}
	return out
}

// Settled lists the deliveries that were not in flight any more.
type Settled struct {
	Missing []string `json:"missing"`
}

// Source is a shard that has had a message in the queues under a prefix.
type Source struct {
	Source concurrency.Source `json:"source"`
	// Shard lets a worker give the shards turns, and settle their jobs separately. One shard has many sources.
	Shard uint32 `json:"shard"`
}

// SetDeliveries are the messages of a pop from the queues under a prefix.
type SetDeliveries struct {
	Deliveries
	Source
}

// NewSetDeliveries converts the messages of a pop from a source.
func NewSetDeliveries(messages []concurrency.Message, from Source, waited time.Duration, form ValueForm) SetDeliveries {
	out := SetDeliveries{Deliveries: NewDeliveries(messages, waited, form), Source: from}
	for i, m := range messages {
		out.Messages[i].Queue = PrintableName(m.Queue)
	}
	return out
}

// SetSettled lists the outcomes of a settle across queues that were not applied. It has their indexes, because an ID is unique only in its queue.
type SetSettled struct {
	Missing  []int             `json:"missing"`
	Rejected []RejectedOutcome `json:"rejected"`
}

// RejectedOutcome is an outcome whose queue is full or denied.
type RejectedOutcome struct {
	Index   int    `json:"index"`
	Reason  string `json:"reason"`
	Message string `json:"message"`
}

// Paused is the state that a pause or a resume has set.
type Paused struct {
	Paused bool `json:"paused"`
}

// outcome is an element of the body of a settle request.
type outcome struct {
	ID          string             `json:"id"`
	Queue       string             `json:"queue"`
	Outcome     concurrency.Action `json:"outcome"`
	Delay       *string            `json:"delay"`
	Reason      string             `json:"reason"`
	MaxAttempts int                `json:"max_attempts"`
	Visibility  *string            `json:"visibility"`
	Alone       bool               `json:"alone"`
}

// ParseOutcomes parses the body of a settle request. concurrency.Queue.Settle checks the combinations of fields.
func ParseOutcomes(body []byte) ([]concurrency.Outcome, error) {
	var req struct {
		Jobs []outcome `json:"jobs"`
	}
	if len(body) > 0 {
		if err := textfile.DecodeJSON(body, &req); err != nil {
			return nil, err
		}
		if err := textfile.RejectJSONNulls(body); err != nil {
			return nil, err
		}
	}
	switch {
	case req.Jobs == nil:
		return nil, errors.New(`missing jobs: send {"jobs": [{"id": ID, "outcome": "ack"}]}`)
	case len(req.Jobs) > MaxJobsPerRequest:
		return nil, fmt.Errorf("%d jobs, the limit is %d", len(req.Jobs), MaxJobsPerRequest)
	}

	outcomes := make([]concurrency.Outcome, len(req.Jobs))
	for i, job := range req.Jobs {
		var err error
		outcomes[i], err = job.toClient()
		if err != nil {
			return nil, fmt.Errorf("job %d: %w", i+1, err)
		}
	}
	return outcomes, nil
}

func (o *outcome) toClient() (out concurrency.Outcome, err error) {
	out = concurrency.Outcome{ID: o.ID, Queue: o.Queue, Action: o.Outcome, Reason: o.Reason, MaxAttempts: o.MaxAttempts, Alone: o.Alone}
	if o.Delay != nil {
		out.Delay, err = duration.Parse(*o.Delay)
		if err != nil {
			return out, fmt.Errorf("delay %.64q: %w", *o.Delay, err)
		}
	}
	if o.Visibility != nil {
		out.Visibility, err = duration.Parse(*o.Visibility)
		if err != nil {
			return out, fmt.Errorf("visibility %.64q: %w", *o.Visibility, err)
		}
		if out.Visibility == 0 {
			return out, fmt.Errorf("visibility is 0: must be at least %v", concurrency.MinVisibility)
		}
	}
	return out, nil
}
