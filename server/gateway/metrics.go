package gateway

import (
	"context"
	"errors"
	"net/http"
	"time"
)

// Outcome is the final result of a request, as its client sees it.
type Outcome int

// The outcomes. Only Failed means that something is wrong with the cluster.
const (
	OK Outcome = iota
	Rejected
	Canceled
	Failed
)

// OutcomeOfStatus returns the outcome of a request that ended with an error, given its context and its HTTP status.
func OutcomeOfStatus(ctx context.Context, status int) Outcome {
	switch {
	case errors.Is(ctx.Err(), context.Canceled):
		return Canceled
	case status < http.StatusInternalServerError, status == http.StatusNotImplemented, status == http.StatusInsufficientStorage:
		return Rejected
	}
	return Failed
}

// Metrics returns the recorder of an API. It may be nil.
type Metrics func(api string) Recorder

// For returns the recorder of an API.
func (m Metrics) For(api string) Recorder {
	if m == nil {
		return nil
	}
	return m(api)
}

// Recorder measures the requests of one API. It may be nil.
type Recorder func(outcome Outcome, start time.Time, timed bool)

// Record counts a request. timed is false if the request may take long on a healthy cluster.
func (r Recorder) Record(outcome Outcome, start time.Time, timed bool) {
	if r != nil {
		r(outcome, start, timed)
	}
}
