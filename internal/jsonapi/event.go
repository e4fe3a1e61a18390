package jsonapi

import "github.com/kvd-io/kvd/client"

// Event is a watch event.
type Event struct {
	Type string `json:"type"` // "put" or "delete"
	KeyValue
	Prev    *KeyValue `json:"prev,omitempty"`
	Initial bool      `json:"initial,omitempty"`
	Expired bool      `json:"expired,omitempty"` // the key was deleted because its TTL or lease expired
}

// Progress reports that all events up to a revision were printed.
type Progress struct {
	Type     string `json:"type"`
	Revision uint64 `json:"revision"`
}

// NewEvent converts an event. initial is true if the key already existed when the watch began.
func NewEvent(e *client.Event, initial bool, form ValueForm) Event {
	kind := "put"
	if e.Deleted {
		kind = "delete"
	}
	return Event{
		Type:     kind,
		KeyValue: NewKeyValue(e.KV, !e.Deleted /* withValue */, form),
		Prev:     PrevKeyValue(e.Prev, form),
		Initial:  initial,
		Expired:  e.Expired,
	}
}

// Version is a version of a key.
type Version struct {
	Type string `json:"type"` // "put" or "delete"
	KeyValue
	Time    string `json:"time"`
	Expired bool   `json:"expired,omitempty"` // as in Event
}

// TimeFormat is RFC 3339 with milliseconds, the precision of revisions.
const TimeFormat = "2006-01-02T15:04:05.000Z07:00"

// History lists the versions of a key, newest first.
type History struct {
	Versions  []Version `json:"versions,omitzero"`
	More      bool      `json:"more"`                 // there are older versions
	NextToken string    `json:"next_token,omitempty"` // only in the HTTP API
}

// NewVersion converts a version of a key.
func NewVersion(v client.KeyVersion, form ValueForm) Version {
	kind := "put"
	if v.Deleted {
		kind = "delete"
	}
	return Version{
		Type:     kind,
		KeyValue: NewKeyValue(v.KeyValue, !v.Deleted /* withValue */, form),
		Time:     v.Time().Format(TimeFormat),
		Expired:  v.Expired,
	}
}
