package view

import (
	"encoding/base64"

	"github.com/kvd-io/kvd/client/concurrency"
)

// Message is a message taken from a queue.
type Message struct {
	ID          string  `json:"id"`
	Value       string  `json:"value"` // base64-encoded
	ValueBase64 string  `json:"value_base64"`
	Text        *string `json:"text,omitempty"` // the value if it is UTF-8
	Attempts    int     `json:"attempts"`       // number of deliveries, including this one
}

// NewMessage converts a message that was taken.
func NewMessage(m *concurrency.Message) Message {
	value := base64.StdEncoding.EncodeToString(m.Value)
	return Message{
		ID:          m.ID,
		Value:       value,
		ValueBase64: value,
		Text:        TextOrNil(m.Value),
		Attempts:    m.Attempts,
	}
}

// ListedMessage is a message in a list.
type ListedMessage struct {
	Message
	Priority int `json:"priority"`
}

// NewListedMessage converts a waiting message.
func NewListedMessage(m *concurrency.Message) ListedMessage {
	return ListedMessage{NewMessage(m), m.Priority}
}

// Messages lists the messages at the head of a queue.
type Messages struct {
	Messages []ListedMessage `json:"messages"`
	More     bool            `json:"more"`
}

// PushResponse reports the number of messages pushed.
type PushResponse struct {
	Pushed int `json:"pushed"`
}

// MessageID identifies a taken message.
type MessageID struct {
	ID string `json:"id"`
}

// Depth is the number of messages in a queue.
type Depth struct {
	Waiting uint64 `json:"waiting"`
	Taken   uint64 `json:"taken"`
	Dead    uint64 `json:"dead"`
	Delayed uint64 `json:"delayed,omitempty"`
}

// Queue is a queue in a list.
type Queue struct {
	Queue string `json:"queue"` // quoted if it is not UTF-8
	Depth
}

// Queues lists non-empty queues. More is set if the list is truncated.
type Queues struct {
	Queues []Queue `json:"queues"`
	More   bool    `json:"more"`
}
