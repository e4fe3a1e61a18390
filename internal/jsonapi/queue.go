package jsonapi

import (
	"fmt"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
)

// Message is a message taken from a queue.
type Message struct {
	ID          string  `json:"id"`
	Value       *string `json:"value,omitempty"` // only in kvctl
	ValueBase64 *string `json:"value_base64,omitempty"`
	Text        *string `json:"text,omitempty"` // the value if it is UTF-8
	Attempts    int     `json:"attempts"`       // number of deliveries, including this one
	PushID      string  `json:"push_id"`        // the same for all deliveries
	Priority    int     `json:"priority"`
	Name        string  `json:"name,omitempty"`
	Reason      string  `json:"reason,omitempty"` // why its last attempt has failed
}

// NewMessage converts a message that was taken.
func NewMessage(m *concurrency.Message, form ValueForm) Message {
	text, encoded := form.fields(m.Value)
	return Message{
		ID:          m.ID,
		Value:       form.valueField(encoded),
		ValueBase64: encoded,
		Text:        text,
		Attempts:    m.Attempts,
		PushID:      m.PushID(),
		Priority:    m.Priority,
		Name:        m.Name,
		Reason:      m.Reason,
	}
}

// ListedMessage is a message in a list.
type ListedMessage struct {
	Message
	Since    string `json:"since"`               // when it entered its state, in RFC 3339
	Due      string `json:"due,omitempty"`       // when its delay ends
	Worker   string `json:"worker,omitempty"`    // that has a taken message
	Expired  bool   `json:"expired,omitempty"`   // its visibility timeout has expired
	FailedBy string `json:"failed_by,omitempty"` // the worker of the failure that Reason describes
	// ReasonSummary is set if Reason has several lines; see SummarizeReason.
	ReasonSummary string `json:"reason_summary,omitempty"`
}

// Messages is a page of the messages in one state.
type Messages struct {
	Messages  []ListedMessage `json:"messages,omitzero"`
	More      bool            `json:"more"`
	NextToken string          `json:"next_token,omitempty"`
	Revision  uint64          `json:"revision"` // see BulkRequest
}

// NewMessages converts a page.
func NewMessages(page concurrency.MessagePage, form ValueForm) Messages {
	out := Messages{Messages: []ListedMessage{}, More: page.NextToken != "", NextToken: page.NextToken, Revision: page.Revision}
	for _, m := range page.Messages {
		out.Messages = append(out.Messages, NewListedMessage(m, form))
	}
	return out
}

// NewListedMessage converts a message of a page.
func NewListedMessage(m concurrency.ListedMessage, form ValueForm) ListedMessage {
	listed := ListedMessage{
		Message:       NewMessage(&m.Message, form),
		Since:         m.Since.UTC().Format(time.RFC3339),
		Worker:        m.Worker,
		Expired:       m.Expired,
		FailedBy:      m.FailedBy,
		ReasonSummary: summaryField(m.Reason),
	}
	if !m.Due.IsZero() {
		listed.Due = m.Due.UTC().Format(time.RFC3339)
	}
	return listed
}

// Purged reports the number of messages that a purge has deleted.
type Purged struct {
	Purged int `json:"purged"`
}

// PushResponse reports the number of messages pushed.
type PushResponse struct {
	Pushed int                  `json:"pushed"`
	PushID string               `json:"push_id,omitempty"` // not set in a transaction
	Found  concurrency.JobState `json:"found,omitempty"`   // only set by a replacement
}

// NewPushResponse converts the result of pushing or replacing a named job.
func NewPushResponse(res concurrency.JobResult) PushResponse {
	out := PushResponse{PushID: res.PushID, Found: res.Found}
	if res.Pushed {
		out.Pushed = 1
	}
	return out
}

// CancelResponse reports whether a named job was canceled.
type CancelResponse struct {
	Canceled bool                 `json:"canceled"`
	Found    concurrency.JobState `json:"found"`
}

// NewCancelResponse converts the result of canceling a named job.
func NewCancelResponse(res concurrency.JobResult) CancelResponse {
	return CancelResponse{Canceled: res.Canceled, Found: res.Found}
}

// ParseDue parses the due time of a message.
func ParseDue(text string) (time.Time, error) {
	// RFC 3339 allows lower case, and a space for the T, as 'date --rfc-3339' prints it.
	due, err := time.Parse(time.RFC3339, strings.Replace(strings.ToUpper(strings.TrimSpace(text)), " ", "T", 1))
	if err != nil {
		return due, fmt.Errorf("invalid due time %.64q: use RFC 3339 with a zone, such as 2030-01-31T09:00:00Z", text)
	}
	return due, nil
}

// MessageID identifies a taken message.
type MessageID struct {
	ID string `json:"id"`
}

// Depth is the number of messages in a queue, and why it is late.
type Depth struct {
	Waiting uint64 `json:"waiting"`
	Taken   uint64 `json:"taken"`
	Dead    uint64 `json:"dead"`
	Delayed uint64 `json:"delayed"`
	Paused  bool   `json:"paused"`
	// OldestAge is the number of seconds that the oldest available message has waited.
	OldestAge int64 `json:"oldest_age_s,omitempty"`
	QueueHealth
	Revision uint64 `json:"revision,omitempty"` // see BulkRequest
}

// QueueHealth says why a queue is late.
type QueueHealth struct {
	Status    concurrency.QueueStatus `json:"status,omitempty"`
	LastError string                  `json:"last_error,omitempty"`
	FailedBy  string                  `json:"failed_by,omitempty"`
	FailedAt  string                  `json:"failed_at,omitempty"` // in RFC 3339
	// LastErrorSummary is set if LastError has several lines; see SummarizeReason.
	LastErrorSummary string `json:"last_error_summary,omitempty"`
}

// NewQueueHealth converts the health of a queue.
func NewQueueHealth(h concurrency.QueueHealth) QueueHealth {
	out := QueueHealth{Status: h.Status, LastError: h.LastError, FailedBy: h.FailedBy, LastErrorSummary: summaryField(h.LastError)}
	if !h.FailedAt.IsZero() {
		out.FailedAt = h.FailedAt.UTC().Format(time.RFC3339)
	}
	return out
}

// NewDepth converts the measurements of a queue.
func NewDepth(s concurrency.QueueStats) Depth {
	d := Depth{Waiting: s.Waiting, Taken: s.Taken, Dead: s.Dead, Delayed: s.Delayed, Paused: s.Paused}
	d.QueueHealth = NewQueueHealth(s.QueueHealth)
	d.Revision = s.Revision
	if !s.WaitingSince.IsZero() {
		d.OldestAge = max(0, int64(time.Since(s.WaitingSince)/time.Second))
	}
	return d
}

// Queue is a queue in a list.
type Queue struct {
	Queue string `json:"queue"` // quoted if it is not UTF-8
	Depth
}

// Queues is a page of the non-empty queues.
type Queues struct {
	Queues    []Queue `json:"queues"`
	More      bool    `json:"more"`
	NextToken string  `json:"next_token,omitempty"`
}

// NewQueues converts a page of queues, and their stats in the same order.
func NewQueues(names []string, stats []concurrency.QueueStats, nextToken string) Queues {
	page := Queues{Queues: make([]Queue, len(names)), More: nextToken != "", NextToken: nextToken}
	for i, name := range names {
		page.Queues[i] = Queue{Queue: PrintableName(name), Depth: NewDepth(stats[i])}
	}
	return page
}
