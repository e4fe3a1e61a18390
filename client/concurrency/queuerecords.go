package concurrency

import (
	"context"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/queue"
)

// This file lists and purges the records of names and reasons; see proto/queue/names.go.

// MaxReasonSize is the size to which the reason of a failure is truncated.
const MaxReasonSize = 1024

// storedReason returns a reason as UTF-8 of at most MaxReasonSize bytes.
func storedReason(reason string) string {
	reason = strings.ToValidUTF8(reason, "\uFFFD")
	return strings.ToValidUTF8(reason[:min(len(reason), MaxReasonSize)], "") // the last character may be incomplete
}

// detailKeys returns the keys of the name, the reason and the worker of a message in a state. Those that cannot exist are "".
func (q *Queue) detailKeys(id string, state queue.State) (name, reason, worker string) {
	if queue.MayHaveName(id) {
		name = q.prefix.NameKey(id)
	}
	switch state {
	case queue.StateDead:
		return name, q.prefix.Key(queue.Reasons, id), ""
	case queue.StateTaken:
		worker, _ = q.prefix.OwnTimer(id)
	}
	return name, q.prefix.PossibleLastError(id), worker
}

// addRecords sets the names, the failures and the workers of listed messages, and whether they have timed out.
func (q *Queue) addRecords(ctx context.Context, messages []ListedMessage, state queue.State) error {
	var keys []string
	for _, m := range messages {
		name, reason, timer := q.detailKeys(m.ID, state)
		keys = append(keys, name, reason, timer)
	}
	records, err := q.readKeys(ctx, keys, 0 /* revision */)
	if err != nil {
		return err
	}

	var withoutTimer []string
	for i := range messages {
		m := &messages[i]
		name, reason, timer := q.detailKeys(m.ID, state)
		failure := queue.DecodeFailure(records[reason].Value)
		m.Name = string(records[name].Value)
		m.Reason = failure.Reason
		m.FailedBy = failure.Worker
		m.Worker = string(records[timer].Value)
		if state == queue.StateTaken && records[timer].Lease == 0 {
			withoutTimer = append(withoutTimer, q.prefix.TakenKey(m.ID))
		}
	}

	// A delivery that has ended since it was listed has no timer either.
	remaining, err := q.readKeys(ctx, withoutTimer, 0 /* revision */)
	for i := range messages {
		_, messages[i].Expired = remaining[q.prefix.TakenKey(messages[i].ID)]
	}
	return err
}

// addDetails sets what the response to a take at a revision says about its messages.
func (q *Queue) addDetails(ctx context.Context, messages []Message, revision uint64) error {
	var keys []string
	for _, m := range messages {
		details := q.prefix.DetailsOf(m.ID, len(messages), q.maxAttempts)
		keys = append(keys, details.Name, details.LastError)
	}
	records, err := q.readKeys(ctx, keys, revision)
	if err != nil {
		return err
	}

	for i := range messages {
		m := &messages[i]
		details := q.prefix.DetailsOf(m.ID, len(messages), q.maxAttempts)
		expired, err := q.readKeys(ctx, []string{details.Expired}, revision-1) // only a single message has that key
		if err != nil {
			return err
		}
		m.Name = string(records[details.Name].Value)
		m.Reason = queue.DecodeFailure(records[details.LastError].Value).Reason
		m.Alone = len(expired) > 0
	}
	return nil
}

// readNames sets the current names of messages, and returns the records that it has read.
func (q *Queue) readNames(ctx context.Context, messages []queue.Message) (map[string]queue.Entry, error) {
	return q.readNamesIn(ctx, messages, func(int) queue.Prefix { return q.prefix })
}

// readNamesIn is readNames for the messages of any queues. prefixOf returns the queue of the message at an index.
func (q *Queue) readNamesIn(ctx context.Context, messages []queue.Message, prefixOf func(int) queue.Prefix) (map[string]queue.Entry, error) {
	records := make(map[string]queue.Entry)
	var nameKeys, locationKeys []string
	for i, m := range messages {
		if queue.MayHaveName(m.ID) {
			nameKeys = append(nameKeys, prefixOf(i).NameKey(m.ID))
		}
	}
	if err := q.readRecords(ctx, nameKeys, records); err != nil {
		return nil, err
	}
	for key, name := range records {
		owner, _, _, _ := queue.Split(key)
		locationKeys = append(locationKeys, owner.LocationKey(string(name.Value)))
	}
	if err := q.readRecords(ctx, locationKeys, records); err != nil {
		return nil, err
	}

	get := func(key string) (queue.Entry, error) { return records[key], nil }
	for i := range messages {
		messages[i].Name, _ = prefixOf(i).NameOf(get, messages[i].ID) // get never fails
	}
	return records, nil
}

// followNames is readNames, but a named job that has moved since it was read also gets its new key.
func (q *Queue) followNames(ctx context.Context, messages []queue.Message) (map[string]queue.Entry, error) {
	records, err := q.readNames(ctx, messages)
	if err != nil {
		return nil, err
	}
	for i := range messages {
		m := &messages[i]
		if m.Name == "" {
			continue
		}

		// An older record is outdated: in stored data, a message may have moved without it.
		if location := records[q.prefix.LocationKey(m.Name)]; location.ModRevision > m.ModRevision {
			moved, _ := q.prefix.ParseLocation(location.Value) // NameOf has checked it
			m.Key = moved.Key
			m.ID = moved.ID
			m.ModRevision = location.ModRevision
		}
	}
	return records, nil
}

// readRecords adds those of the keys that exist to records.
func (q *Queue) readRecords(ctx context.Context, keys []string, records map[string]queue.Entry) error {
	found, err := q.readKeys(ctx, keys, 0 /* revision */)
	for key, kv := range found {
		records[key] = queue.Entry{Key: key, Value: kv.Value, ModRevision: kv.ModRevision}
	}
	return err
}

// purgeRecords deletes the records that have no message in a snapshot. Stored data may hold such records.
func (q *Queue) purgeRecords(ctx context.Context, read queue.Reader) error {
	inUse, isLive := make(map[string]bool), make(map[string]bool)
	err := q.scanKeys(read, func(m queue.Message) bool {
		_, state, _ := queue.StateOf(m.Key)
		name, reason, _ := q.detailKeys(m.ID, state)
		inUse[name] = true
		inUse[reason] = true
		isLive[name] = state != queue.StateDead
		return true
	})
	if err != nil {
		return err
	}

	isKept := func(e queue.Entry) bool {
		owner, part, _, ok := queue.Split(e.Key)
		if !ok || owner != q.prefix {
			return true
		}
		if m, ok := q.prefix.ParseLocation(e.Value); ok && part == queue.Locations {
			return isLive[q.prefix.NameKey(m.ID)]
		}
		return inUse[e.Key]
	}
	for _, part := range []string{queue.Locations, queue.Names, queue.Reasons} {
		for from, to := q.prefix.Range(part); ; {
			page, _, err := read(from, to, queue.MaxBatch, part == queue.Locations)
			if err != nil {
				return err
			}
			if len(page) == 0 {
				break
			}
			from = q.prefix.After(page[len(page)-1].Key)
			if err := q.deleteUnchanged(ctx, slices.DeleteFunc(page, isKept)); err != nil {
				return err
			}
		}
	}
	return nil
}

// deleteUnchanged deletes the keys that have not been written since they were read.
func (q *Queue) deleteUnchanged(ctx context.Context, entries []queue.Entry) error {
	if len(entries) == 0 {
		return nil
	}
	var txn client.Txn
	for _, e := range entries {
		txn.If = append(txn.If, client.IfModRevision(e.Key, client.Less, e.ModRevision+1))
		txn.Then = append(txn.Then, client.OpDelete(e.Key))
	}
	res, err := q.client.Txn(ctx, txn)
	if res.Succeeded || len(entries) == 1 || err != nil {
		return err
	}

	half := len(entries) / 2
	if err := q.deleteUnchanged(ctx, entries[:half]); err != nil {
		return err
	}
	return q.deleteUnchanged(ctx, entries[half:])
}
