package history

import (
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
		r.HasManualCompactions = c.compacts
		for _, err := range markOvertaken(kvs) {
			r.RecordCall("ranges", 0, CallRange, err)
		}
		if err := r.CheckErrors(); (err == nil) != c.excused {
			t.Errorf("%+v: got %v", c, err)
		}
	}
}
