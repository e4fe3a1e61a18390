package concurrency

import (
	"context"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/queue"
)

// This file lists and purges the records of names and reasons; see proto/queue/names.go.

// MaxReasonSize is the size to which the reason of a dead letter is truncated.
const MaxReasonSize = 1024

// storedReason returns a reason as UTF-8 of at most MaxReasonSize bytes.
func storedReason(reason string) string {
	reason = strings.ToValidUTF8(reason, "\uFFFD")
	return strings.ToValidUTF8(reason[:min(len(reason), MaxReasonSize)], "") // the last character may be incomplete
}

// recordKey returns the key of a dead letter's reason or of another message's name, or "" if it can have none.
func (q *Queue) recordKey(id string, isDead bool) string {
	switch {
	case isDead:
		return q.prefix.Key(queue.Reasons, id)
	case queue.MayHaveName(id):
		return q.prefix.NameKey(id)
	}
	return ""
}

// addRecords sets the names or the reasons of listed messages.
func (q *Queue) addRecords(ctx context.Context, messages []ListedMessage, areDead bool) error {
	var keys []string
	for _, m := range messages {
		if key := q.recordKey(m.ID, areDead); key != "" {
			keys = append(keys, key)
		}
	}
	records := make(map[string]queue.Entry)
	if err := q.readRecords(ctx, keys, records); err != nil {
		return err
	}

	for i := range messages {
		text := string(records[q.recordKey(messages[i].ID, areDead)].Value)
		if areDead {
			messages[i].Reason = text
		} else {
			messages[i].Name = text
		}
	}
	return nil
}

// readNames sets the current names of messages, and returns the records that it has read.
func (q *Queue) readNames(ctx context.Context, messages []queue.Message) (map[string]queue.Entry, error) {
	records := make(map[string]queue.Entry)
	var nameKeys, locationKeys []string
	for _, m := range messages {
		if queue.MayHaveName(m.ID) {
			nameKeys = append(nameKeys, q.prefix.NameKey(m.ID))
		}
	}
	if err := q.readRecords(ctx, nameKeys, records); err != nil {
		return nil, err
	}
	for _, name := range records {
		locationKeys = append(locationKeys, q.prefix.LocationKey(string(name.Value)))
	}
	if err := q.readRecords(ctx, locationKeys, records); err != nil {
		return nil, err
	}

	get := func(key string) (queue.Entry, error) { return records[key], nil }
	for i := range messages {
		messages[i].Name, _ = q.prefix.NameOf(get, messages[i].ID) // get never fails
	}
	return records, nil
}

// followNames sets the current names of messages. A named job that has moved since it was read also gets its new key.
func (q *Queue) followNames(ctx context.Context, messages []queue.Message) error {
	records, err := q.readNames(ctx, messages)
	if err != nil {
		return err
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
	return nil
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
	inUse := make(map[string]bool)
	err := q.scanKeys(read, func(m queue.Message) bool {
		_, state, _ := queue.StateOf(m.Key)
		inUse[q.recordKey(m.ID, state == queue.StateDead)] = true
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
			return inUse[q.prefix.NameKey(m.ID)]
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
	res, err := q.session.client.Txn(ctx, txn)
	if res.Succeeded || len(entries) == 1 || err != nil {
		return err
	}

	half := len(entries) / 2
	if err := q.deleteUnchanged(ctx, entries[:half]); err != nil {
		return err
	}
	return q.deleteUnchanged(ctx, entries[half:])
}
