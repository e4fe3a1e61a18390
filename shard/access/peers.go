package access

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// A node without a replica of the meta shard gets the records from a peer. If it has one of the peer's recent revisions, it
// gets only the records that have changed since. The revision must match exactly, because one in between may have been lost
// in a disaster recovery.
const (
	maxRecentRevisions = 64
	maxRecentKeys      = 4096 // of one change
)

// recentChange leads from one revision of the records to the next that this node has seen.
type recentChange struct {
	from uint64
	keys []string
}

// advance sets the revision of a clone after the given keys were written.
func (r *Records) advance(revision uint64, keys []string) {
	change := recentChange{from: r.Revision, keys: keys}
	r.Revision = revision
	if change.from == 0 || len(keys) > maxRecentKeys {
		r.recent = nil
		return
	}

	dropped := max(0, len(r.recent)+1-maxRecentRevisions)
	r.recent = append(slices.Clip(r.recent[dropped:]), change)
}

// ForPeer returns what a node needs that has the records at revision since, which is 0 if it has none.
func (r Records) ForPeer(since uint64) *peerpb.AccessRecords {
	update := &peerpb.AccessRecords{Revision: r.Revision, State: r.State}
	first := slices.IndexFunc(r.recent, func(c recentChange) bool { return c.from == since })
	isCurrent := since == r.Revision && since != 0
	if first < 0 && !isCurrent {
		update.Roles = r.Roles()
		update.Users = r.Users()
		update.Tokens = r.Tokens()
		return update
	}

	update.Since = since
	if isCurrent {
		return update
	}

	var keys []string
	for _, change := range r.recent[first:] {
		keys = append(keys, change.keys...)
	}
	slices.Sort(keys)

	for _, key := range slices.Compact(keys) {
		record, found := r.get(key)
		if !found && key != StateKey {
			update.Deleted = append(update.Deleted, key)
			continue
		}
		switch record := record.(type) {
		case *kvdpb.Role:
			update.Roles = append(update.Roles, record)
		case *kvdpb.User:
			update.Users = append(update.Users, record)
		case *kvdpb.Token:
			update.Tokens = append(update.Tokens, record)
		}
	}
	return update
}

// FromPeer returns the records of the peer that has passed r.Revision to ForPeer.
func (r Records) FromPeer(update *peerpb.AccessRecords) (Records, error) {
	switch update.Since {
	case 0:
		r = Records{}
	case r.Revision:
	default:
		return Records{}, fmt.Errorf("received the changes since revision %d, not %d", update.Since, r.Revision)
	}

	next := r.clone()
	next.State = update.State
	next.putAll(update.Roles, update.Users, update.Tokens)
	for _, key := range update.Deleted {
		next.delete(key)
	}

	next.advance(update.Revision, slices.Concat(update.Deleted, keysOf(update.Roles), keysOf(update.Users), keysOf(update.Tokens)))
	return next, nil
}

func keysOf[T proto.Message](records []T) []string {
	keys := make([]string, len(records))
	for i, record := range records {
		keys[i] = keyOf(record)
	}
	return keys
}
