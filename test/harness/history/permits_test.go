package history

import (
	"errors"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// TestOvertakenRange checks that ErrCompacted is excused only after the first key, and only next to manual compactions.
func TestOvertakenRange(t *testing.T) {
	for _, c := range []struct {
		keys              int
		err               error
		compacts, excused bool
	}{
		{1, client.ErrCompacted, true, true},
		{0, client.ErrCompacted, true, false},
		{1, client.ErrCompacted, false, false},
		{1, client.ErrInvalid, true, false},
	} {
		kvs := func(yield func(client.KeyValue, error) bool) {
			for range c.keys {
				yield(client.KeyValue{}, nil)
			}
			yield(client.KeyValue{}, c.err)
		}

		r := NewRecorder()
		if c.compacts {
			r.Disturbed = Snapshots
		}
		for _, err := range markOvertaken(kvs) {
			r.RecordCall("ranges", 0, CallRange, err)
		}
		if err := r.CheckErrors(); (err == nil) != c.excused {
			t.Errorf("%+v: got %v", c, err)
		}
	}
}

// TestPermits checks that each error needs a disturbance that can cause it, and that no other disturbance permits it.
func TestPermits(t *testing.T) {
	const all = provoked - 1
	expired := &client.OutcomeUnknownError{Cause: client.ErrRequestExpired}
	for _, c := range []struct {
		request   Request
		err       error
		disturbed Resources
		want      bool
	}{
		{Current, client.ErrCompacted, all, false},
		{Resumed, client.ErrCompacted, History, true},
		{Resumed, client.ErrCompacted, EtcdHistory | Dedupe, false},
		{EtcdRead, client.ErrCompacted, EtcdHistory, true},
		{Held, client.ErrCompacted, DiskSpace, true},
		{Held, client.ErrCompacted, all &^ DiskSpace, false},
		{Arbitrary, client.ErrCompacted, 0, true},
		{Current, expired, Dedupe | Service, true},
		{Current, expired, Dedupe, false},
		{Current, expired, Service, false},
		{Current, errors.Join(expired, ErrProvoked), Service, false},
		{Current, client.ErrAnswerLost, Snapshots, true},
		{Current, client.ErrAnswerLost, Service, false},
		{Current, client.ErrLeaseLimit, LeaseMemory, true},
		{Current, client.ErrLeaseLimit, Service, false},
		{Current, client.ErrUnavailable, Service, true},
		{Current, client.ErrUnavailable, all &^ Service, false},
		{Current, errors.Join(client.ErrUnavailable, ErrProvoked), 0, true},
		{Current, errors.Join(client.ErrUnavailable, client.ErrInternal), all, false},
	} {
		if _, got := c.disturbed.judge(c.request, c.err); got != c.want {
			t.Errorf("%+v: got %t", c, got)
		}
	}
}
