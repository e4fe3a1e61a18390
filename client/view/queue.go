package view

import (
	"encoding/base64"

	"github.com/kvd-io/kvd/client/concurrency"
)

// Message is a message that was taken.
type Message struct {
	ID          string  `json:"id"`
	Value       string  `json:"value"` // base64-encoded
	ValueBase64 string  `json:"value_base64"`
	Text        *string `json:"text,omitempty"` // the value if it is UTF-8
	Attempts    int     `json:"attempts"`       // how often the message was taken, including this time
}

// NewMessage converts a message that was taken.
func NewMessage(m *concurrency.Message) Message {
	value := base64.StdEncoding.EncodeToString(m.Value)
	return Message{m.ID, value, value, TextOrNil(m.Value), m.Attempts}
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

// Messages has the first messages of a queue.
type Messages struct {
	Messages []ListedMessage `json:"messages"`
	More     bool            `json:"more"`
}

// PushResponse has the number of pushed messages.
type PushResponse struct {
	Pushed int `json:"pushed"`
}

// MessageID has the ID of a message that was taken.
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

// Queues has the first queues with messages.
type Queues struct {
	Queues []Queue `json:"queues"`
	More   bool    `json:"more"`
}
