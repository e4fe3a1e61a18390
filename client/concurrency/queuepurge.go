package concurrency

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/grant"
	"github.com/kvd-io/kvd/proto/queue"
)

// A purge can stop after any of its transactions, so each one deletes the records of exactly the messages that it deletes. A reason
// shares the position of its dead letter, so it needs no condition. But a name outlives the key of its job, and may then pass to
// another job. It is freed only on the condition that this key exists.

const (
	// maxPurgeBatch limits the messages that one transaction deletes.
	maxPurgeBatch = 1000
	// keysPerMessage bounds what a message adds to that transaction, in keys as long as the queue's prefix: seven deletes, one
	// condition, and the rest of their keys.
	keysPerMessage = 9
	// maxMovedMessages limits the IDs that a purge remembers for its next pass.
	maxMovedMessages = 100_000
)

// Purge deletes all messages that were pushed before the call, in every state, and returns their number. Those that are pushed
// while it runs may be deleted too. A consumer that has one of the messages gets ErrNotTaken. That includes the
// consumers of its dead letters. A pause stays in effect.
//
// Purge is not atomic, but it frees each name together with its job. After an error, n counts the messages that are known to be
// deleted, and another call deletes the rest. It returns the same errors as client.Txn.
func (q *Queue) Purge(ctx context.Context) (n int, err error) { return q.PurgeSome(ctx, math.MaxInt) }

// errPurgeLimit ends a purge that has reached its limit.
var errPurgeLimit = errors.New("the purge has reached its limit")

// PurgeSome is like Purge, but stops after the batch with which n reaches a positive limit. The purge is complete if n is below it.
//
// Experimental: intended for the gateways. It may change in any release.
func (q *Queue) PurgeSome(ctx context.Context, limit int) (n int, err error) {
	if err := q.check(); err != nil {
		return 0, err
	}
	if limit < 1 {
		return 0, fmt.Errorf("purge queue %q: %w: limit %d, must be positive", q.name, client.ErrInvalid, limit)
	}
	if err := q.checkScope(ctx); err != nil {
		return 0, err
	}

	// Dead letters move to the companion, so it comes second.
	n, err = q.purge(ctx, limit)
	if _, isCompanion := q.prefix.Parent(); !isCompanion && !q.onlyDrains() && err == nil && n < limit {
		var consumed int
		consumed, err = NewQueue(q.client, q.name, DeadLetters()).purge(ctx, limit-n)
		n += consumed
	}
	if errors.Is(err, errPurgeLimit) {
		return n, nil
	}
	return n, err
}

func (q *Queue) purge(ctx context.Context, limit int) (n int, err error) {
	// The next jobs go first, because the later snapshots have those that the leader promotes meanwhile.
	p := purge{queue: q, limit: limit}
	if err := q.withSnapshot(ctx, func(read queue.Reader) error { return p.deleteNextJobs(ctx, read) }); err != nil {
		return p.deleted, fmt.Errorf("purge the next jobs of queue %q: %w", q.name, err)
	}
	for {
		if err := q.withSnapshot(ctx, func(read queue.Reader) error { return p.runPass(ctx, read) }); err != nil {
			return p.deleted, fmt.Errorf("purge queue %q: %w", q.name, err)
		}
		if len(p.moved) == 0 {
			break
		}

		// Later passes leave new messages alone, so that producers cannot prolong the purge.
		p.wanted = p.moved
		if len(p.moved) == maxMovedMessages {
			p.wanted = nil
		}
	}

	if err := q.withSnapshot(ctx, func(read queue.Reader) error { return q.purgeRecords(ctx, read) }); err != nil {
		return p.deleted, fmt.Errorf("purge the names and reasons of queue %q: %w", q.name, err)
	}
	return p.deleted, nil
}

// purge is the state of a call of Purge.
type purge struct {
	queue   *Queue
	wanted  map[string]bool // the lastingID of each message that this pass deletes; nil means all
	moved   map[string]bool // those whose keys were already gone
	deleted int
	limit   int
}

// checkLimit returns errPurgeLimit if the purge must not delete another batch.
func (p *purge) checkLimit() error {
	if p.deleted >= p.limit {
		return errPurgeLimit
	}
	return nil
}

// deleteNextJobs deletes both records of each next job, even if only one of them exists.
func (p *purge) deleteNextJobs(ctx context.Context, read queue.Reader) error {
	q := p.queue
	from, _ := q.prefix.Range(queue.NextJobs)
	_, to := q.prefix.Range(queue.NextMessages)
	for {
		page, _, err := read(from, to, queue.MaxBatch, false /* withValues */)
		if len(page) == 0 {
			return err
		}
		from = q.prefix.After(page[len(page)-1].Key)

		hashes := make(map[string]bool)
		var ops []client.Op
		for _, e := range page {
			owner, part, _, ok := queue.Split(e.Key)
			if hash, _ := owner.HashOf(e.Key, part); ok && owner == q.prefix && !hashes[hash] {
				hashes[hash] = true
				ops = append(ops, client.OpDelete(owner.Key(queue.NextJobs, hash)).AlsoDeleting(owner.Key(queue.NextMessages, hash)))
			}
		}
		if len(ops) == 0 {
			continue
		}
		res, err := q.client.Txn(ctx, client.Txn{Then: ops})
		if err != nil {
			return err
		}
		for _, result := range res.Results {
			p.deleted += int(result.Count)
		}
		if err := p.checkLimit(); err != nil {
			return err
		}
	}
}

// lastingID returns the part of a message's position that no move changes. Unlike a push ID, it need not be unique.
func lastingID(m *queue.Message) string { return queue.WithRevision(queue.PositionOf(m.ID), 0) }

func (p *purge) runPass(ctx context.Context, read queue.Reader) error {
	p.moved = make(map[string]bool)
	batchSize := min(maxPurgeBatch, p.limit, client.MaxTxnBytes/(keysPerMessage*len(p.queue.prefix)))
	var batch []queue.Message
	var deleteErr error
	scanErr := p.queue.scanKeys(read, func(m queue.Message) bool {
		if p.wanted == nil || p.wanted[lastingID(&m)] {
			batch = append(batch, m)
		}
		if len(batch) == batchSize {
			deleteErr = p.deleteBatch(ctx, batch)
			if deleteErr == nil {
				deleteErr = p.checkLimit()
			}
			batch = batch[:0]
		}
		return deleteErr == nil
	})

	if err := cmp.Or(deleteErr, scanErr); err != nil || len(batch) == 0 {
		return err
	}
	return p.deleteBatch(ctx, batch)
}

// deleteBatch deletes messages with their records. If a named job moves meanwhile, it tries again with each half.
func (p *purge) deleteBatch(ctx context.Context, batch []queue.Message) error {
	ctx, memory := grant.NewScope(ctx)
	defer memory.DropAll()

	records, err := p.queue.followNames(ctx, batch)
	if err != nil {
		return err
	}
	deleted, err := p.tryDelete(ctx, batch, records)
	switch {
	case deleted || err != nil:
		return err
	case len(batch) == 1:
		return p.deleteMovingJob(ctx, &batch[0])
	}

	// Consumers take from the front, so the second half is more likely to succeed.
	half := len(batch) / 2
	if err := p.deleteBatch(ctx, batch[half:]); err != nil {
		return err
	}
	return p.deleteBatch(ctx, batch[:half])
}

// tryDelete deletes messages by their keys, because a range could include the keys of another queue. It does nothing, and returns
// false, if the key of a named job is gone.
func (p *purge) tryDelete(ctx context.Context, batch []queue.Message, records map[string]queue.Entry) (deleted bool, err error) {
	q := p.queue
	var txn client.Txn
	var keys []string
	for _, m := range batch {
		// A consumer that keeps taking and returning a message would outrun each pass, but it always returns it to the same key.
		keys = append(keys, q.prefix.Key(queue.Waiting, queue.PositionOf(m.ID)))
		keys = append(keys, q.keysOf(&m)...)
		if _, hasName := records[q.prefix.NameKey(m.ID)]; hasName { // so does a dead letter
			txn.If = append(txn.If, client.IfExists(m.Key))
		}
	}
	slices.Sort(keys)
	keys = slices.Compact(keys)

	for _, key := range keys {
		txn.Then = append(txn.Then, client.OpDelete(key))
	}
	res, err := q.client.Txn(ctx, txn)
	if err != nil || !res.Succeeded {
		return false, err
	}

	for i, key := range keys {
		if _, _, isMessage := queue.StateOf(key); isMessage {
			p.deleted += int(res.Results[i].Count)
		}
	}
	for _, m := range batch {
		if i, _ := slices.BinarySearch(keys, m.Key); res.Results[i].Count == 0 {
			p.noteMoved(&m)
		}
	}
	return true, nil
}

// deleteMovingJob deletes a named job wherever it is. Transact latches its records after a conflict, so no consumer can outrun it.
func (p *purge) deleteMovingJob(ctx context.Context, job *queue.Message) error {
	q := p.queue
	_, err := q.client.Transact(ctx, func(tx *client.Tx) error {
		s := txStore{tx}
		name, err := q.prefix.NameOf(s.get, job.ID)
		if name == "" || err != nil {
			return cmp.Or(err, ErrNoMessage)
		}
		location, err := s.get(q.prefix.LocationKey(name))
		recorded, ok := q.prefix.ParseLocation(location.Value)
		if !ok || err != nil {
			return cmp.Or(err, ErrNoMessage)
		}
		m, exists, err := q.locate(s, recorded)
		if !exists || err != nil {
			return cmp.Or(err, ErrNoMessage)
		}

		m.Name = name
		for _, key := range q.keysOf(&m) {
			if err := tx.Delete(key); err != nil {
				return err
			}
		}
		return nil
	})

	if errors.Is(err, ErrNoMessage) { // it may have become a dead letter
		p.noteMoved(job)
		return nil
	}
	if err == nil {
		p.deleted++
	}
	return err
}

// noteMoved makes the next pass look for a message.
func (p *purge) noteMoved(m *queue.Message) {
	if len(p.moved) < maxMovedMessages {
		p.moved[lastingID(m)] = true
	}
}

// keysOf returns the keys that are deleted with a message: its own, its timer, and its records.
func (q *Queue) keysOf(m *queue.Message) []string {
	keys := []string{m.Key}
	if timer, isOwn := q.timerOf(m); isOwn {
		keys = append(keys, timer)
	}
	if !isDead(m) {
		return append(keys, q.prefix.RecordsOf(m)...)
	}

	keys = append(keys, q.prefix.Key(queue.Reasons, m.ID))
	if m.Name != "" { // a stored dead letter may still hold its name
		keys = append(keys, q.prefix.LocationKey(m.Name))
	}
	if queue.MayHaveName(m.ID) {
		keys = append(keys, q.prefix.NameKey(m.ID))
	}
	return keys
}

func isDead(m *queue.Message) bool {
	_, state, _ := queue.StateOf(m.Key)
	return state == queue.StateDead
}
