package queues

import (
	"cmp"
	"context"
	"maps"
	"math/rand/v2"
	"slices"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
)

// A next job (see proto/queue/next.go) is ready once the job of its name is not taken, and the next take first promotes it. Every
// consumer writes the location of a named job when it ends a delivery, so only such a write or an expiry can make a next job ready.

// nextJobs tracks the next jobs that are ready, by the hashes of their names.
type nextJobs struct {
	ready     map[string]bool
	unscanned keyRange // covers the records that may be ready without being tracked
}

// promotion is what the leader has read about a next job that is ready.
type promotion struct {
	next                      queue.Next
	record, message, location queue.Entry
	current                   queue.Message // the job that has the name, without its value; zero if there is none
}

// suspectName records that the next job of a name may be ready. The caller holds Queues.mu.
func (q *Queue) suspectName(hash string) {
	if p := &q.pending; len(p.names) < q.queues.maxBuckets {
		p.names = append(p.names, hash)
	} else {
		p.namesOverflow = true
	}
}

// rescanNext makes findReady read all next jobs.
func (q *Queue) rescanNext() {
	from, to := q.prefix.Range(queue.NextJobs)
	q.next.unscanned = keyRange{from, to}
}

// checkNames updates whether the next jobs of some names are ready.
func (q *Queue) checkNames(ctx context.Context, hashes []string) error {
	for _, hash := range hashes {
		p, err := q.readPromotion(ctx, hash)
		switch {
		case err != nil:
			return err
		case p == nil:
			delete(q.next.ready, hash)
		case len(q.next.ready) < q.queues.maxBuckets:
			q.next.ready[hash] = true
		case !q.next.ready[hash]:
			key := q.prefix.Key(queue.NextJobs, hash)
			q.next.unscanned.cover(keyRange{key, key + "\x00"})
		}
	}
	return nil
}

// checkExpiredNames is checkNames for messages whose visibility timeout has expired.
func (q *Queue) checkExpiredNames(ctx context.Context, expired []queue.Message) error {
	var hashes []string
	for i := range expired {
		name, err := q.prefix.NameOf(q.queues.reader(ctx).Get, expired[i].ID)
		if err != nil {
			return err
		}
		if name != "" {
			hashes = append(hashes, q.prefix.NameHash(name))
		}
	}
	return q.checkNames(ctx, hashes)
}

// findReady scans for further next jobs, while there is space to track them.
func (q *Queue) findReady(ctx context.Context) error {
	for r := &q.next.unscanned; !r.isEmpty() && len(q.next.ready) < q.queues.maxBuckets; {
		hashes, next, err := q.readHashes(ctx, *r, min(queue.MaxBatch, q.queues.maxBuckets-len(q.next.ready)))
		if err != nil {
			return err
		}
		if err := q.checkNames(ctx, hashes); err != nil {
			return err
		}
		r.from = next
	}
	return nil
}

// readHashes reads a page of a range of next jobs, and returns their hashes and where the rest of the range begins.
func (q *Queue) readHashes(ctx context.Context, r keyRange, limit int) (hashes []string, next string, _ error) {
	page, more, err := q.queues.reader(ctx)(r.from, r.to, limit, false /* withValues */)
	for _, e := range page {
		if owner, part, _, ok := queue.Split(e.Key); ok && owner == q.prefix {
			hash, _ := owner.HashOf(e.Key, part)
			hashes = append(hashes, hash)
		}
	}
	if more && len(page) > 0 {
		return hashes, q.prefix.After(page[len(page)-1].Key), err
	}
	return hashes, r.to, err
}

// readPromotion returns nil if a name has no next job that is ready.
func (q *Queue) readPromotion(ctx context.Context, hash string) (_ *promotion, err error) {
	read := q.queues.reader(ctx)
	var p promotion
	p.record, err = read.Get(q.prefix.Key(queue.NextJobs, hash))
	next, ok := queue.DecodeNext(p.record.Value)
	if !ok || q.prefix.NameHash(next.Name) != hash {
		return nil, err
	}
	p.next = next

	p.location, err = read.Get(q.prefix.Key(queue.Locations, hash))
	if err != nil {
		return nil, err
	}
	if m, ok := q.prefix.ParseLocation(p.location.Value); ok {
		found, _, err := read(m.Key, m.Key+"\x00", 1 /* limit */, false /* withValues */)
		if err != nil {
			return nil, err
		}
		if _, state, _ := queue.StateOf(m.Key); len(found) > 0 && state != queue.StateDead {
			p.current = queue.Message{Entry: found[0], ID: m.ID, Name: next.Name}
		}
	}

	if timer := p.visibilityTimer(q.prefix); timer != "" && !p.isOvertaken() {
		if e, err := read.Get(timer); e.Lease != 0 || err != nil {
			return nil, err
		}
	}

	// A restore in progress may not have written the message yet.
	p.message, err = read.Get(q.prefix.Key(queue.NextMessages, hash))
	if _, _, invalid := queue.Decode(p.message.Value); invalid != nil {
		return nil, err
	}
	return &p, nil
}

// visibilityTimer returns the timer of the current job, or "" unless that was taken.
func (p *promotion) visibilityTimer(prefix queue.Prefix) string {
	if bucket := p.current.Bucket(); bucket != "" && !queue.IsDelayed(bucket) {
		return prefix.Key(queue.Timers, bucket)
	}
	return ""
}

// isOvertaken reports whether the name has got another job since, which wins. Producers that predate next jobs have stored such jobs.
func (p *promotion) isOvertaken() bool {
	return p.current.ID != "" && queue.PushID(queue.PositionOf(p.current.ID)) != p.next.After
}

// promotable returns the ready next jobs whose names no prepared transaction uses. It may be an ack that stays in doubt.
func (q *Queue) promotable() []string {
	return slices.DeleteFunc(slices.Collect(maps.Keys(q.next.ready)), func(hash string) bool {
		return q.queues.replica.HasConflict(0 /* upTo */, q.locationAccess(hash, true /* write */))
	})
}

func (q *Queue) locationAccess(hash string, write bool) conflict.Access {
	key := q.prefix.Key(queue.Locations, hash)
	return conflict.Range([]byte(key), []byte(key+"\x00"), write)
}

// LockedNames returns reads of the locations that prepared transactions write, and whose names have next jobs. Such a transaction may
// be an ack that has returned, so the queue is not known to be empty before it is resolved.
func (q *Queue) LockedNames(ctx context.Context) (locked []conflict.Access, _ error) {
	replica := q.queues.replica
	if !replica.HasConflict(0 /* upTo */, fsm.QueueAccess(q.prefix, queue.Locations, false /* write */)) {
		return nil, nil
	}

	from, to := q.prefix.Range(queue.NextJobs)
	for r := (keyRange{from, to}); !r.isEmpty(); {
		hashes, next, err := q.readHashes(ctx, r, queue.MaxBatch)
		if err != nil {
			return nil, err
		}
		for _, hash := range hashes {
			if access := q.locationAccess(hash, false /* write */); replica.HasConflict(0 /* upTo */, access) {
				locked = append(locked, access)
			}
		}
		r.from = next
	}
	return locked, nil
}

// promoteNext promotes all next jobs that are ready, so that the take does not deliver or dead-letter a job that they replace. A compare
// fails only if a client has changed one of the names, whose next job is then gone or not ready.
func (q *Queue) promoteNext(ctx context.Context, commit committer) error {
	for hashes := q.promotable(); len(hashes) > 0; hashes = q.promotable() {
		slices.Sort(hashes)
		txn, err := q.promotionTxn(ctx, hashes)
		if err != nil {
			return err
		}
		if len(txn.Then) > 0 {
			out, err := commit(ctx, txn)
			if err != nil || (out.Code != fsm.OK && out.Code != fsm.ElseExecuted) { // if the slot has moved, the take fails too
				return err
			}
		}
		if err := q.findReady(ctx); err != nil {
			return err
		}
	}
	return nil
}

// promotionTxn returns the transaction for a batch of next jobs, and forgets those that are not ready any more.
func (q *Queue) promotionTxn(ctx context.Context, hashes []string) (*logpb.Txn, error) {
	var batch []*promotion
	size := 0
	for _, hash := range hashes {
		p, err := q.readPromotion(ctx, hash)
		if err != nil {
			return nil, err
		}
		if p == nil {
			delete(q.next.ready, hash)
			continue
		}

		batch = append(batch, p)
		size += len(p.message.Value) + len(p.record.Value) + keysPerPromotion*len(p.record.Key)
		if len(batch) == queue.MaxBatch || size >= queue.MaxBatchBytes {
			break
		}
	}

	slot, _ := q.prefix.Slot()
	txn := &logpb.Txn{Slot: new(uint32(slot))}
	slices.SortStableFunc(batch, func(a, b *promotion) int { return cmp.Compare(a.record.ModRevision, b.record.ModRevision) })
	for _, p := range batch {
		q.addPromotion(txn, p)
	}
	return txn, nil
}

// keysPerPromotion bounds the keys that addPromotion compares or writes.
const keysPerPromotion = 16

func (q *Queue) addPromotion(txn *logpb.Txn, p *promotion) {
	requireRevision := func(key string, modRevision uint64) {
		target := &logpb.Compare_ModRevision{ModRevision: modRevision}
		txn.Compares = append(txn.Compares, &logpb.Compare{Key: []byte(key), Relation: logpb.Relation_RELATION_EQUAL, Target: target})
	}
	remove := func(key string) {
		txn.Then = append(txn.Then, &logpb.Write{Op: &logpb.Write_Delete{Delete: &logpb.Delete{Key: []byte(key)}}})
	}
	put := func(key string, value []byte, ttl *logpb.KeyTTL) {
		txn.Then = append(txn.Then, &logpb.Write{Op: &logpb.Write_Put{Put: &logpb.Put{Key: []byte(key), Value: value, Ttl: ttl}}})
	}

	location := q.prefix.LocationKey(p.next.Name)
	requireRevision(p.record.Key, p.record.ModRevision)
	requireRevision(location, p.location.ModRevision)
	remove(p.record.Key)
	remove(p.message.Key)
	if p.isOvertaken() {
		return
	}

	if old := &p.current; old.Key != "" {
		requireRevision(old.Key, old.ModRevision)
		if timer := p.visibilityTimer(q.prefix); timer != "" { // a late renewal can restart it
			txn.Compares = append(txn.Compares, &logpb.Compare{Key: []byte(timer), Relation: logpb.Relation_RELATION_EQUAL, Target: &logpb.Compare_Lease{}})
		}
		for _, key := range q.prefix.KeysOfJob(old) {
			remove(key)
		}
	}

	position := queue.Position(p.next.Priority, 0 /* revision */, queue.NamedSequence(rand.Uint64()))
	due := p.next.DueAt(p.record.ModRevision)
	var key string
	if now := revision.Time(q.queues.now()); due.After(now) {
		bucket := queue.DelayedBucket(due, rand.Uint32(), queue.AtTime)
		key = q.prefix.Key(queue.Taken, bucket+"/"+position+".0")
		left := min(max(due.Sub(now), limits.MinLeaseTTL), limits.MaxLeaseTTL)
		put(q.prefix.Key(queue.Timers, bucket), nil /* value */, &logpb.KeyTTL{TtlMs: uint64(left.Milliseconds())})
	} else {
		key = q.prefix.Key(queue.Waiting, q.lastPosition(position))
	}

	// If another job has the same push ID, the next attempt draws a new one.
	requireRevision(q.prefix.NameKey(position), 0)
	put(key, p.message.Value, nil /* ttl */)
	put(location, q.prefix.Location(key), nil /* ttl */)
	put(q.prefix.NameKey(position), []byte(p.next.Name), nil /* ttl */)
}
