package jsonapi

import (
	"errors"
	"fmt"
	"math"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/textfile"
)

// MaxBulkIDs limits the IDs in a BulkRequest.
const MaxBulkIDs = 10_000

// BulkRequest selects the messages to cancel, retry or drop.
type BulkRequest struct {
	IDs []string `json:"ids"`
	All bool     `json:"all"` // only for dead letters
	// UpToRevision leaves the messages that have changed after the revision of a Depth or of Messages. A node that does not know
	// the field rejects the request.
	UpToRevision *uint64 `json:"up_to_revision,omitempty"`
}

// ParseBulkRequest parses JSON that has either a list of IDs, which may be empty, or "all": true.
func ParseBulkRequest(data []byte) (r BulkRequest, err error) {
	// Only null clears the pointer, and it usually stands for a missing variable.
	const omitted = math.MaxUint64
	r.UpToRevision = new(uint64(omitted))
	if err := textfile.DecodeJSON(data, &r); err != nil {
		return r, err
	}
	if r.UpToRevision == nil {
		return r, errors.New("up_to_revision is null: pass the revision of a depth or a list, or omit the field")
	}
	if *r.UpToRevision == omitted {
		r.UpToRevision = nil
	}
	if err := textfile.RejectJSONNulls(data); err != nil {
		return r, err
	}

	switch {
	case r.All && r.IDs != nil:
		return r, errors.New("ids and all are mutually exclusive")
	case !r.All && r.IDs == nil:
		return r, errors.New("no message is selected")
	case len(r.IDs) > MaxBulkIDs:
		return r, fmt.Errorf("%d IDs, the limit is %d", len(r.IDs), MaxBulkIDs)
	}
	return r, nil
}

// CanceledMessages is the result of canceling messages by their IDs.
type CanceledMessages struct {
	Canceled int      `json:"canceled"`
	InFlight []string `json:"in_flight"`
	Changed  []string `json:"changed,omitempty"` // after BulkRequest.UpToRevision
}

// NewCanceledMessages converts the result of a cancel.
func NewCanceledMessages(res concurrency.CancelResult) CanceledMessages {
	return CanceledMessages{Canceled: res.Canceled, InFlight: append([]string{}, res.InFlight...), Changed: res.Changed}
}

// EndedDeadLetters is the result of retrying or dropping dead letters.
type EndedDeadLetters struct {
	Count     int      `json:"count"`
	NameInUse []string `json:"name_in_use"`
}

// NewEndedDeadLetters converts the result of a retry or a drop.
func NewEndedDeadLetters(res concurrency.DeadResult) EndedDeadLetters {
	return EndedDeadLetters{Count: res.Count, NameInUse: append([]string{}, res.NameInUse...)}
}
