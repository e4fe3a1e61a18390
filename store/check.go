package store

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sync"

	"go.etcd.io/bbolt"
)

// CheckResult is the result of Store.Check.
type CheckResult struct {
	Records uint64   // number of checked records: live keys, old versions, changes and clients
	Faults  []string // one line for each fault
	Corrupt bool     // the first fault is evidence of disk damage; all others may be the same on each replica
}

// maxFaults limits the number of reported faults, because one corrupt page can cause thousands.
const maxFaults = 100

// Check verifies the last checkpoint: the structure of the bbolt file, the checksums of all records and pages, the order of
// keys, that each replaced version exists, the index of TTLs, the counters, the usage for quotas, and that there are no unfinished files. It
// reads the whole file, and checkpoints cannot reuse the pages that they replace meanwhile. Faults are in the result, and
// do not fail the store. An error means that the check could not run.
func (s *Store) Check(ctx context.Context) (CheckResult, error) {
	release, err := s.pauseCheckpoints(ctx)
	if err != nil {
		return CheckResult{}, err
	}
	defer release()

	file := s.view.Load().file
	if !file.addUser() {
		return CheckResult{}, ErrClosed
	}
	defer file.removeUser()
	file.openSnapshots.Add(1)
	defer file.openSnapshots.Add(-1)

	c := &checker{ctx: ctx, pause: noPause, values: valueReader{file: file}, usage: s.newUsageCheck()}
	leftovers, err := s.unfinishedFiles()
	if err != nil {
		return CheckResult{}, fmt.Errorf("check: %w", err)
	}
	disk := s.openDiskReader(file, s.config.Path)
	defer disk.close()

	err = catchFaults(func() error {
		tx, pinned, err := file.pinCommit()
		if err != nil {
			return err
		}
		defer tx.Rollback() //nolint:errcheck // read-only transaction
		release()

		if err := newPageWalker(file.handle, pinned.meta).checkStructure(ctx); err != nil {
			return fmt.Errorf("structure: %w", err) // bbolt may crash when it reads corrupt pages
		}
		want := file.sumsOf(pinned)
		if err := c.check(tx); err != nil || want == nil || c.result.Corrupt {
			return err
		}

		counted, err := sumPages(ctx, disk, pinned.meta, allParts, func([]byte) error { return nil })
		if err != nil {
			return err
		}
		return want.compare(counted, allParts)
	})
	switch {
	case err == nil:
		c.checkUsage()
	case ctx.Err() != nil:
		return CheckResult{}, ctx.Err()
	case errors.Is(err, ErrClosed): // the replica was removed meanwhile
		return CheckResult{}, ErrClosed
	default:
		c.addError(err)
	}

	for _, name := range leftovers {
		c.addFault("unfinished file %s", name)
	}
	return c.result, nil
}

// unfinishedFiles returns the temporary files that nothing uses. The caller has paused checkpoints.
func (s *Store) unfinishedFiles() ([]string, error) {
	leftovers, err := s.leftoverFiles()
	if err != nil {
		return nil, err
	}
	s.mu.Lock()
	leftovers = slices.DeleteFunc(leftovers, func(name string) bool { return slices.Contains(s.installFiles, name) })
	s.mu.Unlock()

	// An install may have been aborted since the directory was read.
	return slices.DeleteFunc(leftovers, func(name string) bool {
		_, err := s.config.FS.Stat(name)
		return errors.Is(err, fs.ErrNotExist)
	}), nil
}

// pauseCheckpoints keeps the data file from being written or replaced until release is called. release is idempotent.
func (s *Store) pauseCheckpoints(ctx context.Context) (release func(), err error) {
	if err := s.checkUsable(); err != nil {
		return nil, err
	}
	select {
	case <-s.checkpoint.fileToken:
		return sync.OnceFunc(func() { s.checkpoint.fileToken <- struct{}{} }), nil
	case <-s.failed:
		return nil, s.Err()
	case <-s.stop:
		return nil, ErrClosed
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// checker collects the faults of one file.
type checker struct {
	ctx    context.Context //nolint:containedctx // a checker lives for one call of Check
	pause  func()
	result CheckResult

	state           *appliedState
	liveKeyCount    uint64
	liveBytes       uint64
	expiries        expirySum // of the live keys
	crossReferences crossReferences
	values          valueReader
	usage           *usageCheck
	externalValues  map[uint32]int // number of records with an external value, by record.oldSegmentPlusOne
}

func (c *checker) addFault(format string, args ...any) {
	if len(c.result.Faults) < maxFaults {
		c.result.Faults = append(c.result.Faults, fmt.Sprintf(format, args...))
	}
}

// addError adds a fault that may be evidence of disk damage.
func (c *checker) addError(err error) {
	if c.result.Corrupt || !isDiskDamage(err) {
		c.addFault("%v", err)
		return
	}
	others := c.result.Faults[:min(len(c.result.Faults), maxFaults-1)]
	c.result.Faults = append([]string{err.Error()}, others...)
	c.result.Corrupt = true
}

// countRecord counts one record, and periodically checks for cancellation.
func (c *checker) countRecord() error {
	c.result.Records++
	if c.result.Records%ctxCheckInterval == 0 {
		c.pause()
		return c.ctx.Err()
	}
	return nil
}

// check checks all records. The structure of the pages must have been checked.
func (c *checker) check(tx *bbolt.Tx) error {
	err := catchFaults(func() error { return c.checkBuckets(tx) })
	if errors.Is(err, errInconsistent) {
		c.addError(err)
		return nil
	}
	return err
}

func (c *checker) checkBuckets(tx *bbolt.Tx) error {
	state, err := readState(tx.Bucket(metaBucket))
	if err != nil {
		return err
	}

	c.state = state
	c.values.tx = tx
	c.externalValues = make(map[uint32]int)
	c.crossReferences.init(tx)

	steps := []func(*bbolt.Tx) error{c.checkLiveKeys, c.checkHistory, c.checkChanges, c.checkLargeValues, c.checkRecords, c.checkExpiryIndex}
	for _, step := range steps {
		if err := step(tx); err != nil {
			return err
		}
	}

	if c.liveKeyCount != state.liveKeyCount || c.liveBytes != state.liveBytes {
		c.addFault("counters: %d keys of %d bytes counted, %d of %d recorded",
			c.liveKeyCount, c.liveBytes, state.liveKeyCount, state.liveBytes)
	}
	return nil
}

// checkUsage compares the usage for quotas, which is kept in memory, with the keys that check has counted.
func (c *checker) checkUsage() {
	for i, prefix := range c.usage.prefixes {
		recorded, counted := c.usage.recorded[i], c.usage.counted[i]
		if !recorded.Incomplete && recorded.PrefixUsage != counted.PrefixUsage {
			c.addFault("usage of %q: %d keys of %d bytes counted, %d of %d recorded",
				prefix, counted.Keys, counted.Bytes, recorded.Keys, recorded.Bytes)
		}
	}
}

// ValidCreation reports whether a put can have these revisions and this version. Only the one that creates a key has version 1.
func ValidCreation(createRevision, modRevision, version uint64) bool {
	createdInRange := createRevision != 0 && createRevision <= modRevision
	createsKey := createRevision == modRevision
	return createdInRange && version != 0 && createsKey == (version == 1)
}

// checkRecordFields checks the invariants that hold for every version.
func (c *checker) checkRecordFields(bucket string, key []byte, r record) {
	hasContent := r.createRevision != 0 || r.lease != 0 || r.valueLength() != 0
	switch {
	case r.modRevision == 0 || r.modRevision > c.state.Revision:
		c.addFault("%s: key %q: revision %d, last applied is %d", bucket, key, r.modRevision, c.state.Revision)
	case r.tombstone() && hasContent:
		c.addFault("%s: key %q: tombstone at %d with content", bucket, key, r.modRevision)
	case !r.tombstone() && !ValidCreation(r.createRevision, r.modRevision, r.versionNumber):
		c.addFault("%s: key %q at %d: version %d, created at %d", bucket, key, r.modRevision, r.versionNumber, r.createRevision)
	}

	if r.externalLength > 0 {
		c.externalValues[r.oldSegmentPlusOne]++
		if _, err := c.values.copyRecord(key, r); err != nil {
			c.addError(fmt.Errorf("%s: %w", bucket, err))
		}
	}
}

// checkLiveKeys checks `cur`, and that `chg` has the recent changes of its keys.
func (c *checker) checkLiveKeys(tx *bbolt.Tx) error {
	var last []byte
	return tx.Bucket(curBucket).ForEach(func(k, v []byte) error {
		if err := c.countRecord(); err != nil {
			return err
		}

		c.liveKeyCount++
		if last != nil && bytes.Compare(last, k) >= 0 {
			c.addFault("cur: key %q after %q", k, last)
		}
		last = k

		r, err := decodeRecord(k, v)
		if err != nil {
			c.addError(fmt.Errorf("cur: %w", err))
			return nil
		}

		c.liveBytes += uint64(len(k) + r.valueLength())
		c.usage.addKey(k, r.valueLength())
		if r.tombstone() {
			c.addFault("cur: key %q: a tombstone", k)
		}
		if r.expiry != nil {
			c.expiries.add(positionOf(&r), k)
		}
		c.checkRecordFields("cur", k, r)
		c.expectChange("cur", k, r.modRevision, changePut)
		return nil
	})
}

// forEachSegment calls fn for the segments of parent in order. It skips segments that are about to be dropped.
func (c *checker) forEachSegment(parent *bbolt.Bucket, fn func(id uint64, b *bbolt.Bucket) error) error {
	return parent.ForEachBucket(func(name []byte) error {
		id, err := segmentID(name)
		if err != nil {
			return err
		}
		if segmentBelow(id, c.state.CompactedRevision) {
			return nil
		}
		return fn(id, parent.Bucket(name))
	})
}

// checkRecords checks the checksums of the state machine's records.
func (c *checker) checkRecords(tx *bbolt.Tx) error {
	for kind := range recordKindCount {
		if err := forEachRecord(tx, kind, func(string, []byte) error { return c.countRecord() }); err != nil {
			return err
		}
	}
	return forEachDedupeBlob(tx, func(uint64, []byte) error { return c.countRecord() })
}
