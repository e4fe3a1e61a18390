package jsonapi

import (
	"github.com/kvd-io/kvd/client"
)

// Lock is a lock with its queue.
type Lock struct {
	Lock       string   `json:"lock"`                  // quoted if it is not UTF-8
	LockBase64 []byte   `json:"lock_base64,omitempty"` // set if it is not UTF-8
	Queue      []Ticket `json:"queue"`                 // the first 1,000 tickets; 'kvctl lock list' includes only the holders
	Waiting    int      `json:"waiting"`
	Delayed    bool     `json:"delayed"`        // the last holder's lease expired, and the lock delay is in effect
	More       bool     `json:"more,omitempty"` // tickets follow those in Queue
}

// Ticket is an entry in a lock's queue.
type Ticket struct {
	Token       uint64  `json:"token"`
	Held        bool    `json:"held"` // false while waiting
	Shared      bool    `json:"shared"`
	Limit       int     `json:"limit,omitempty"` // the maximum number of holders of a semaphore
	Owner       string  `json:"owner"`
	Lease       string  `json:"lease"`
	Value       *string `json:"value"` // null, unless ValueForm.HasValueField sets it
	ValueBase64 *string `json:"value_base64,omitempty"`
	Text        *string `json:"text,omitempty"`
}

// NewLock converts the state of a lock.
func NewLock(l *client.LockState, form ValueForm) Lock {
	out := Lock{
		Lock:    PrintableName(l.Name),
		Queue:   make([]Ticket, len(l.Queue)),
		Waiting: l.Waiting,
		Delayed: l.Delayed,
		More:    l.Skipped+len(l.Queue) < l.Holding+l.Waiting,
	}
	if out.Lock != l.Name {
		out.LockBase64 = []byte(l.Name)
	}

	for i, h := range l.Queue {
		text, encoded := form.fields(h.Value)
		out.Queue[i] = Ticket{
			Token:       h.Token,
			Held:        h.Granted,
			Shared:      h.Shared,
			Limit:       h.Limit,
			Owner:       PrintableName(h.Owner),
			Lease:       LeaseID(h.Lease),
			Value:       form.valueField(encoded),
			ValueBase64: encoded,
			Text:        text,
		}
	}
	return out
}

// NewListedLock converts a lock in a list, which omits its waiters.
func NewListedLock(l client.LockState, form ValueForm) Lock {
	out := NewLock(&l, form)
	out.More = len(l.Queue) < l.Holding
	return out
}

// Locks lists the locks that are held.
type Locks struct {
	Locks []Lock `json:"locks"`
}

// NewLocks converts locks.
func NewLocks(locks []client.LockState, form ValueForm) Locks {
	out := Locks{make([]Lock, len(locks))}
	for i := range locks {
		out.Locks[i] = NewListedLock(locks[i], form)
	}
	return out
}

// ReleaseResponse reports how many holders were released.
type ReleaseResponse struct {
	Released int `json:"released"`
}

// LockResponse is a lock that was acquired, or a place in its queue.
type LockResponse struct {
	Lock    string `json:"lock"`
	Token   uint64 `json:"token"`
	Lease   string `json:"lease"`             // must be renewed to keep the lock
	Waiting bool   `json:"waiting,omitempty"` // the lock is not held yet
}
