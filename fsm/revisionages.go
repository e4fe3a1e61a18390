package fsm

import (
	"fmt"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/store"
)

// revisionAgesKey is the key of the revision ages in store.System.
const revisionAgesKey = "a"

// revisionAges stores the most recent logpb.RevisionAges in the log. Only leaders interpret them.
type revisionAges struct {
	records *store.Records
	last    atomic.Pointer[logpb.RevisionAges]
}

// RevisionAges returns the last revision ages that a leader has logged, or nil. They must not be modified.
func (f *FSM) RevisionAges() *logpb.RevisionAges { return f.revisionAges.last.Load() }

func (a *revisionAges) load(records *store.Records) error {
	a.records = records
	a.last.Store(nil)

	return records.Each(func(key string, value []byte) error {
		if key != revisionAgesKey {
			return nil
		}
		pb := new(logpb.RevisionAges)
		if proto.Unmarshal(value, pb) != nil {
			return fmt.Errorf("%w: record %q", ErrMalformed, key)
		}
		a.last.Store(pb)
		return nil
	})
}

// set replaces the stored ages with pb, unless pb is empty.
func (a *revisionAges) set(pb *logpb.RevisionAges) {
	if len(pb.GetSamples()) == 0 {
		return
	}
	data, err := pb.MarshalVT()
	if err != nil {
		panic(err) // cannot happen: the message has only numbers
	}
	a.records.Put(revisionAgesKey, data)
	a.last.Store(pb)
}
