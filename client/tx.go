package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// An attempt of a transaction uses optimistic concurrency control:
//
//  1. The first read chooses readRevision, unless the previous attempt has. All reads use that revision, and are recorded.
//  2. Writes are buffered in the client, and overlay later reads.
//  3. The commit sends the writes as one Txn, with a compare for each read. After reading a at ModRevision 90 and three keys
//     under p/ at revision 100, it requires that a is still at 90, and that p/ has exactly three keys, none newer than 100.
//     The count detects deletions.
//
// If there are no writes, or the function has failed, there is no commit to validate the reads, but they may be stale.
// readRevision can miss a write that was acknowledged before the call: one on another shard, or a committed cross-shard
// transaction that the same shard has only prepared so far. So checkReads queries the shards for changes since readRevision.
// Without fences, two cases need no such check:
//
//   - The first read came with a leadership proof, and all later ones have validated themselves; see txmarks.go.
//   - A txSnapshot covers all reads.

// Tx is one attempt of a transaction (see Client.Transact). It reads from a consistent snapshot and sees its own
// writes, which become visible to other clients at commit. A Tx must be used by one goroutine at a time. Once its
// function has returned, every call fails with ErrInvalid. If a call is still running at that point, Transact commits nothing,
// and fails with ErrInvalid too.
//
// If a call fails with any error other than ErrNotFound, the attempt commits nothing, even if the function ignores the error.
type Tx struct {
	client     *Client
	ctx        context.Context //nolint:containedctx // the context passed to Transact
	clusterEra uint32
	calls      txCalls

	readRevision    uint64 // revision at which the attempt reads, or 0 before the first read
	readsMayBeOld   bool   // the reads are not known to have been current at one point in time after the call
	skipLeaderProof bool   // reads do not prove leadership, because the commit does
	hasConflict     bool   // readRevision is compacted, or something that was read has changed since
	readsChanged    bool   // checkReads has found the conflict
	latestRevision  uint64 // after a conflict, at least the revision of every write so far
	seenRevision    uint64 // highest revision that the client had seen before the first attempt
	latchID         uint64 // latch that protects the keys, or 0
	lostUnderLatch  bool   // the commit had a latch, but a read had changed anyway

	readable    *Readable // see ReadableIn
	prefetched  map[string]prefetchedKey
	guesses     []guess
	guessedKeys []string // their keys, and what the function reads if they are wrong
	doubted     []string // the guessedKeys of earlier attempts, until they are prefetched

	fetchedRanges map[rangeID][]KeyValue // see ReadAhead

	writes      map[string]Op
	writeOrder  []string            // keys of writes, in call order: without increments, the first one chooses the anchor
	readKeys    map[string]KeyValue // keys that were read; ModRevision is 0 if the key did not exist
	readRanges  []txRange
	rangeKeys   rangeKeys
	fences      []Fence
	assumptions []Compare   // see AssumeMissing and Guess
	rejection   error       // see Reject
	onCommit    []func()    // see Internal.OnCommit
	snapshot    *txSnapshot // covers reads that need no validation; may be nil
	currentSlot *uint16     // slot of the first read, if reads in it need no validation
	marks       txMarks     // from before the first read; empty if that read proves nothing
}

// txRange is a range that was read, with the number of its keys.
type txRange struct {
	span  span
	count uint64
}

// run calls fn, and commits its writes. After a conflict it returns no error, but sets tx.hasConflict.
func (tx *Tx) run(fn func(*Tx) error) (uint64, error) {
	c := tx.client
	defer tx.calls.close() // fn may panic
	err := fn(tx)
	if pending := tx.calls.close(); pending {
		return 0, pendingCallError(err) // the call still uses the fields of tx
	}

	if c.cluster.Era() != tx.clusterEra { // fn may have read from both clusters
		return 0, &Error{Op: "transact", Err: ErrClusterReplaced}
	}
	if err == nil && tx.rejection != nil {
		err = tx.rejection
	}
	if err != nil && !tx.hasConflict {
		err = tx.checkError(err)
	}
	if tx.hasConflict {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}

	revision, err := tx.commit()
	if err != nil {
		return 0, &Error{Op: "transact", Err: err}
	}

	if tx.hasConflict {
		return revision, nil
	}
	if wrote := len(tx.writes) > 0; wrote != c.lastTxnWrote.Load() {
		c.lastTxnWrote.Store(wrote)
	}
	for _, notify := range tx.onCommit {
		notify()
	}
	return revision, nil
}

// checkError returns the function's error if all of its reads were valid at one point in time. If they were not, the error
// is meaningless, and checkError sets hasConflict. If they cannot be validated, it returns the reason.
func (tx *Tx) checkError(err error) error {
	if !tx.needsValidation() && len(tx.guesses) == 0 {
		return err
	}

	checkErr := tx.ctx.Err()
	if checkErr == nil {
		checkErr = tx.checkGuesses()
	}
	if checkErr == nil && !tx.hasConflict {
		checkErr = tx.checkReads()
	}
	if checkErr == nil || errors.Is(err, checkErr) || mayHaveExecuted(err) {
		return err
	}

	// Do not wrap err: it may be spurious, so errors.Is must not match it.
	text := err.Error()
	return &Error{Op: "transact", Err: fmt.Errorf("the transaction function failed (%s), possibly because of stale reads, which "+
		"could not be validated: %w", text, checkErr)}
}

// Context returns the context of the transaction, which has a deadline.
func (tx *Tx) Context() context.Context { return tx.ctx }

// Reject fails the attempt with err, unless that is nil, and returns err. If the function then returns nil, Transact returns the
// first such error. A helper that adds several operations to a transaction calls it, so that it never leaves some of them out.
//
// Experimental: see [Internal].
func (tx *Tx) Reject(err error) error {
	if err == nil || tx.calls.begin() != nil {
		return err
	}
	defer tx.calls.end()

	tx.rejection = cmp.Or(tx.rejection, err)
	return err
}

// Get reads a key. If the transaction itself has written the key, the result has only Key, Value and Lease. It needs no request
// if the transaction has already read the key's value, also in a range. It returns the same errors as Client.Get, and those of an
// earlier Increment.
func (tx *Tx) Get(key string) (KeyValue, error) { return tx.getOrReject(key, true /* needsValue */) }

func (tx *Tx) getOrReject(key string, needsValue bool) (KeyValue, error) {
	kv, err := tx.get(key, needsValue)
	switch {
	case errors.Is(err, ErrNotFound):
		return KeyValue{}, &Error{Op: "get", Key: key, Err: err}
	case err != nil:
		return KeyValue{}, tx.Reject(&Error{Op: "get", Key: key, Err: err})
	}
	return kv, nil
}

func (tx *Tx) get(key string, needsValue bool) (KeyValue, error) {
	if err := tx.calls.begin(); err != nil {
		return KeyValue{}, err
	}
	defer tx.calls.end()

	if err := checkKeyValue(key, nil /* value */); err != nil {
		return KeyValue{}, err
	}
	if op, ok := tx.writes[key]; ok {
		return tx.resultingKeyValue(op)
	}

	kv, err := tx.storedKey(key, needsValue)
	if err != nil {
		return KeyValue{}, err
	}
	if kv.ModRevision == 0 {
		return KeyValue{}, ErrNotFound
	}
	kv.Value = slices.Clone(kv.Value)
	return kv, nil
}

// storedKey returns a key without the transaction's own writes, and records the read. ModRevision is 0 if it does not exist.
func (tx *Tx) storedKey(key string, needsValue bool) (KeyValue, error) {
	if kv, ok := tx.rangeKeys.byKey[key]; ok {
		return kv, nil // the validation of its range covers it
	}
	if known, ok := tx.knownKey(key, needsValue); ok {
		tx.readKeys[key] = known
		return known, nil
	}

	kv, err := tx.readKey(key)
	if err == nil {
		tx.readKeys[key] = kv
		delete(tx.prefetched, key)
	}
	return kv, err
}

// resultingKeyValue returns the key as it is after the write.
func (tx *Tx) resultingKeyValue(op Op) (KeyValue, error) {
	put := op.pb.GetPut()
	if put == nil {
		return KeyValue{}, ErrNotFound
	}
	if op.isIncrement() {
		return tx.readIncremented(op)
	}
	return KeyValue{Key: string(put.Key), Value: slices.Clone(put.Value), Lease: put.Lease}, nil
}

// readKey reads a key at the transaction's revision, which the first read chooses.
func (tx *Tx) readKey(key string) (KeyValue, error) {
	first := tx.readRevision == 0
	keySlot := slot.Of([]byte(key))
	isCurrent := first || tx.isCurrentSlot(keySlot)
	if !isCurrent {
		switch res, err := tx.readSinceMark(key, keySlot); {
		case err != nil:
			return KeyValue{}, err
		case len(res.GetKvs()) > 0:
			return newKeyValue(res.Kvs[0], key), nil
		case res != nil:
			return KeyValue{}, nil
		}
	}

	o := cluster.ReadOptions{AtRevision: tx.readRevision, Instant: first, SkipLeaderProof: first && tx.skipLeaderProof, ForTxn: true}
	res, err := tx.client.cluster.Get(tx.ctx, key, &o)
	if err != nil {
		return KeyValue{}, tx.checkReadError(err)
	}

	if first {
		tx.readRevision = res.Revision
	}
	if !isCurrent || o.SkipLeaderProof {
		tx.readsMayBeOld = true
	}
	if first && res.Resolved && !tx.skipLeaderProof {
		tx.currentSlot = &keySlot
	}

	if res.KV == nil {
		return KeyValue{}, nil
	}
	return newKeyValue(res.KV, key), nil
}

// isCurrentSlot reports whether the first read was in a slot, and has found no prepared writes on its shard.
func (tx *Tx) isCurrentSlot(s uint16) bool { return tx.currentSlot != nil && *tx.currentSlot == s }

// addReadRange records a range that was read at a revision, which is 0 if the range has chosen it.
func (tx *Tx) addReadRange(r txRange, atRevision uint64) {
	tx.readRanges = append(tx.readRanges, r)
	inCurrentSlot := r.span.oneSlot && tx.isCurrentSlot(r.span.slot)
	if atRevision != 0 && !inCurrentSlot {
		tx.readsMayBeOld = true
	}
}

// checkReadError sets hasConflict if the transaction's revision is compacted. It returns err.
func (tx *Tx) checkReadError(err error) error {
	if errors.Is(err, ErrCompacted) {
		tx.hasConflict = true
		tx.latestRevision = tx.client.cluster.Revision()
	}
	return err
}

// Put puts a key when the transaction is committed. Of the options, only WithTTL, KeepTTL, WithLease and WithFence apply.
// WithFence fences the whole transaction, like Fence. Errors: ErrInvalid.
func (tx *Tx) Put(key string, value []byte, opts ...PutOption) error {
	opts, err := tx.applyFences(opts)
	if err != nil {
		return err
	}
	return tx.bufferWrite(key, OpPut(key, value, opts...))
}

// applyFences fences the transaction for each WithFence, and returns the other options.
func (tx *Tx) applyFences(opts []PutOption) (others []PutOption, err error) {
	for _, opt := range opts {
		f, isFence := opt.(fenceOption)
		if !isFence {
			others = append(others, opt)
			continue
		}
		if err := tx.Fence(f.Lock, f.Token); err != nil {
			return nil, err
		}
	}
	return others, nil
}

// Delete deletes a key when the transaction is committed. The key need not exist. Errors: ErrInvalid.
func (tx *Tx) Delete(key string) error { return tx.bufferWrite(key, OpDelete(key)) }

func (tx *Tx) bufferWrite(key string, op Op) error {
	if err := tx.calls.begin(); err != nil {
		return &Error{Op: "transact", Key: key, Err: err}
	}
	defer tx.calls.end()

	if op.err != nil {
		return tx.Reject(&Error{Op: "transact", Key: key, Err: op.err})
	}
	if earlier, ok := tx.writes[key]; ok {
		var err error
		op, err = tx.combineWrites(key, earlier, op)
		if err != nil {
			return tx.Reject(&Error{Op: "transact", Key: key, Err: err})
		}
	} else {
		tx.writeOrder = append(tx.writeOrder, key)
	}
	tx.writes[key] = op
	return nil
}

// commit executes the transaction, or sets tx.hasConflict.
func (tx *Tx) commit() (uint64, error) {
	if len(tx.writes) == 0 {
		// Check the fences first: reads that are still valid afterwards were also valid while the locks were held.
		if err := tx.checkFences(); err != nil {
			return 0, err
		}
		return tx.readRevision, tx.checkReads()
	}

	t := Txn{Fences: tx.fences, If: tx.compares()}
	for _, key := range tx.writeOrder {
		t.Then = append(t.Then, tx.writes[key])
	}

	req := &kvdpb.TxnRequest{
		Brief:     true,
		Sums:      slices.ContainsFunc(t.Then, func(op Op) bool { return len(op.sums) > 0 }),
		Hold:      tx.latchID,
		Since:     tx.seenRevision,
		Impatient: true,
	}
	res, err := tx.client.tryTxn(tx.ctx, tx.clusterEra, t, req)
	if blockedWithoutEffect(err) {
		tx.hasConflict = true // another transaction has latched the keys
		return 0, nil
	}

	tx.hasConflict = err == nil && !res.Succeeded
	tx.lostUnderLatch = tx.hasConflict && tx.latchID != 0
	if unknown, ok := errors.AsType[*OutcomeUnknownError](err); ok {
		unknown.errIfComparesFail = ErrConflict
	}
	for i, result := range res.Results {
		if result.Err != nil && len(t.Then[i].sums) > 0 {
			return 0, result.Err
		}
	}
	return res.Revision, err
}

// compares turns every read into a compare, so that the commit fails if anything has changed.
func (tx *Tx) compares() []Compare {
	compares := slices.Clip(tx.assumptions)
	for key, kv := range tx.readKeys {
		compares = append(compares, IfModRevision(key, Equal, kv.ModRevision))
	}
	for _, r := range tx.readRanges {
		if !r.span.empty() {
			compares = append(compares, newUnchangedCompare(tx.readRevision, r.span, nil).Exactly(r.count))
		}
	}
	return compares
}

// checkReads checks whether everything that was read was valid at one point in time after the call, and otherwise sets
// hasConflict.
func (tx *Tx) checkReads() error {
	if !tx.needsValidation() {
		return nil
	}
	return tx.client.retryIfSlotsMoved(tx.ctx, tx.tryCheckReads)
}

// needsValidation reports whether the reads may be stale. With fences, they must always be valid now: see commit.
func (tx *Tx) needsValidation() bool {
	isCurrent := !tx.readsMayBeOld || tx.snapshot.covers(tx)
	return len(tx.fences) > 0 || !isCurrent
}

func (tx *Tx) readCount() int { return len(tx.readKeys) + len(tx.readRanges) }

func (tx *Tx) tryCheckReads(r *cluster.Retry) error {
	c := tx.client
	r.ClusterEra = tx.clusterEra
	var ranges []span
	for _, read := range tx.readRanges {
		ranges = append(ranges, read.span)
	}
	sets, err := c.readSetsOf(tx.ctx, r, maps.Keys(tx.readKeys), ranges)
	if err != nil {
		return err
	}

	if c.cluster.BatchesReads() {
		if err := tx.checkBatched(sets); !cluster.NeedsUnbatchedRead(err) {
			return err
		}
	}

	// The requests do not name the latch: the first one would release it, and expose the remaining sets to writers.
	for i := 0; i < len(sets) && !tx.hasConflict; i++ {
		changed, present, err := c.queryIfChanged(tx.ctx, &sets[i], tx.readRevision, 0 /* latchID */)
		tx.hasConflict = changed
		tx.readsChanged = changed
		tx.latestRevision = max(tx.latestRevision, present)
		if err != nil {
			return err
		}
	}
	return nil
}

// checkBatched validates all sets in one round trip. Unlike readValidated it needs no read marks: the earlier reads have closed
// readRevision on their shards, which means that these no longer write at or below it.
func (tx *Tx) checkBatched(sets []readSet) error {
	reads := checkOnlyReads(sets, tx.readRevision, new(tx.readRevision))
	if err := tx.client.cluster.ReadShards(tx.ctx, tx.client.cluster.Deadline(tx.ctx), reads); err != nil {
		return err
	}

	tx.readsChanged = !noneChanged(reads)
	tx.hasConflict = tx.readsChanged
	tx.latestRevision = max(tx.latestRevision, tx.client.cluster.Revision())
	for _, read := range reads {
		tx.latestRevision = max(tx.latestRevision, read.Result.Resolved)
	}
	return nil
}
