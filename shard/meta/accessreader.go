package meta

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"

	"github.com/kvd-io/kvd/shard/access"
	"github.com/kvd-io/kvd/store"
)

// accessKeysEnd is the end of the range of keys that begin with access.KeyPrefix.
const accessKeysEnd = "sec0"

// AccessReader reads the access records of the meta shard. It keeps its last result, and reads only the changes since
// then. The zero value is ready for use, and it is safe for concurrent use.
type AccessReader struct {
	mu      sync.Mutex
	store   *store.Store // another replica's store may have another history
	records access.Records
	upTo    uint64 // revision of the store up to which records are complete
}

// Read returns all access records in st, as of one revision.
func (a *AccessReader) Read(ctx context.Context, st *store.Store) (access.Records, error) {
	a.mu.Lock()
	defer a.mu.Unlock()

	err := store.ErrCompacted
	if a.store == st {
		err = a.readChanges(ctx)
	}
	for errors.Is(err, store.ErrCompacted) {
		err = a.readAll(ctx, st)
	}
	if err != nil {
		return access.Records{}, fmt.Errorf("read permissions: %w", err)
	}
	return a.records, nil
}

// readChanges applies the changes since the last read, one revision at a time.
func (a *AccessReader) readChanges(ctx context.Context) error {
	// Every change writes the state, so most calls need not look further.
	upTo := a.store.Revision()
	state, _, err := a.store.Get(ctx, []byte(access.StateKey), 0 /* rev */)
	if err != nil {
		return err
	}
	if state.ModRevision == a.records.Revision {
		a.upTo = max(a.upTo, upTo)
		return nil
	}

	isAccessKey := func(key []byte, _ bool) (want, prev bool) {
		return bytes.HasPrefix(key, []byte(access.KeyPrefix)), false
	}
	for more := true; more; {
		page, err := a.store.Changes(ctx, store.ChangesOptions{AfterRevision: a.upTo, Select: isAccessKey})
		if err != nil {
			return err
		}
		records, err := applyChanges(a.records, page.Changes)
		if err != nil {
			return err
		}

		a.records = records
		a.upTo = page.UpToRevision
		more = page.More
	}
	return nil
}

// applyChanges returns the records after the changes, which are ordered by revision.
func applyChanges(records access.Records, changes []store.Change) (_ access.Records, err error) {
	var writes []access.RecordWrite
	for i, c := range changes {
		w := access.RecordWrite{Key: string(c.Key)}
		if !c.Deleted {
			w.Value = append([]byte{}, c.Value...) // never nil, which would delete the record
		}
		writes = append(writes, w)

		endsRevision := i+1 == len(changes) || changes[i+1].ModRevision != c.ModRevision
		if !endsRevision {
			continue
		}
		records, err = records.Apply(c.ModRevision, writes)
		if err != nil {
			return access.Records{}, err
		}
		writes = nil
	}
	return records, nil
}

// readAll reads all records. It fails with store.ErrCompacted if the store drops the revision that it reads at.
func (a *AccessReader) readAll(ctx context.Context, st *store.Store) error {
	values := make(map[string][]byte)
	var stateRevision uint64
	next := store.RangeOptions{Start: []byte(access.KeyPrefix), End: []byte(accessKeysEnd)}
	for more := true; more; {
		page, err := st.Range(ctx, next)
		if err != nil {
			return err
		}
		for _, v := range page.Versions {
			values[string(v.Key)] = v.Value
			if string(v.Key) == access.StateKey {
				stateRevision = v.ModRevision
			}
		}

		more = page.More
		next.Start = page.Next
		next.Revision = page.Revision
	}

	records, err := access.DecodeRecords(stateRevision, maps.All(values))
	if err != nil {
		return err
	}
	a.store = st
	a.records = records
	a.upTo = next.Revision
	return nil
}
