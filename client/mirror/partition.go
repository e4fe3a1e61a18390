package mirror

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/slot"
)

// partition is a part of the keys that is written in transactions of its own. There is one for each keyspace of etcd's
// API, one for each datacenter of Consul's, one for each of ZooKeeper's trees, and one for the ordinary keys. Keys of
// other APIs begin with a tag, such as {consul/dc1}.
type partition struct {
	sourceTag, targetTag string // a keyspace may have different tags in the two clusters; ordinary keys have none
	copiedPrefix         string // only keys that begin with this after the tag are copied
	skipLeased           bool   // keys with leases are not copied
	cursorKey            string // key of the cursor in the target

	cursor         Cursor
	cursorRevision uint64 // ModRevision of cursorKey

	pending      map[string]*client.Event // the last change of each key that is not written yet
	pendingBytes int
}

var errOtherMirror = errors.New("another process is mirroring to this cluster; standing by until it stops")

// findPartitions adds the partitions of two clusters that m.partitions lacks. tags are from listTags. With createSpaces it
// creates keyspaces of the source that the target lacks.
func (m *mirror) findPartitions(ctx context.Context, tags []string, source, target *client.Map, createSpaces bool) error {
	if err := m.addPartition(ctx, &partition{cursorKey: CursorKey}); err != nil {
		return err
	}

	targetTags := make(map[string]string) // by the keyspace's name
	for _, s := range target.Spaces {
		targetTags[s.Name] = s.Tag
	}
	for _, s := range source.Spaces {
		tag := cmp.Or(targetTags[s.Name], s.Tag) // without the keyspace, the target has no keys with either tag
		if createSpaces && targetTags[s.Name] == "" {
			created, err := m.target.Admin().CreateKeyspace(ctx, s.Name, 0)
			if err != nil {
				return fmt.Errorf("create the keyspace %s in the target: %w", s.Name, err)
			}
			tag = created.Tag
		}
		if err := m.addPartition(ctx, &partition{sourceTag: s.Tag, targetTag: tag, copiedPrefix: kvdpb.SpaceKeyPrefix, cursorKey: tag + cursorSuffix}); err != nil {
			return err
		}
	}

	for _, tag := range tags {
		if slices.ContainsFunc(m.partitions, func(p *partition) bool { return tag == p.sourceTag || tag == p.targetTag }) {
			continue
		}
		if err := m.addPartition(ctx, &partition{
			sourceTag: tag,
			targetTag: tag,
			cursorKey: tag + cursorSuffix,
			// Consul and ZooKeeper sessions do not outlive their cluster.
			skipLeased: strings.HasPrefix(tag, kvdpb.ConsulKeyPrefix) || strings.HasPrefix(tag, kvdpb.ZooKeeperKeyPrefix),
		}); err != nil {
			return err
		}
	}
	return nil
}

// addPartition adds a partition with its cursor, unless m.partitions has it. A cursor is read only once: if another
// process has moved it since, the next write must fail.
func (m *mirror) addPartition(ctx context.Context, p *partition) (err error) {
	if slices.ContainsFunc(m.partitions, func(known *partition) bool { return known.cursorKey == p.cursorKey }) {
		return nil
	}
	p.cursor, p.cursorRevision, err = readCursor(ctx, m.target, p.cursorKey)
	if err == nil {
		m.partitions = append(m.partitions, p)
	}
	return err
}

// listTags returns the tags of other APIs that occur in a cluster's keys at a revision; 0: now. Keyspaces may have different
// tags in the two clusters, and all other tags are the same. Read the cluster map afterwards, so that it has the keyspaces
// of all these tags.
func (m *mirror) listTags(ctx context.Context, c *client.Client, rev uint64) (tags []string, err error) {
	for _, keys := range slot.OtherAPIRanges() {
		for start := keys[0]; ; { // read one key for each tag, and then skip to the next tag
			page, err := c.RangePage(ctx, client.From(start), client.To(keys[1]), client.KeysOnly(), client.Limit(1), client.AtRevision(rev))
			if err != nil {
				return nil, err
			}
			if len(page.KVs) == 0 {
				break
			}

			key := page.KVs[0].Key
			name, _, ok := strings.Cut(key, "}")
			if !ok {
				m.opts.reportf("skipping key %q: it begins like another API's tag, but has no closing }", key)
				start = key + "\x00"
				continue
			}
			tags = append(tags, name+"}")
			start = name + "~" // the first string after all that begin with the tag
		}
	}
	return tags, nil
}

// partitionOf returns the partition of a key of the source, or nil if that is not known yet.
func (m *mirror) partitionOf(key string) *partition {
	for _, p := range m.partitions[1:] {
		if strings.HasPrefix(key, p.sourceTag) {
			return p
		}
	}
	if slot.RequiresOneShard([]byte(key), level.Newest) {
		return nil
	}
	return m.partitions[0]
}

// copiesKey reports whether a key of the source or the target belongs to the copy. tag is the partition's tag in that
// cluster. Cursors do not belong to the copy, and neither do the records that a keyspace keeps about itself.
func (p *partition) copiesKey(key, tag string) bool {
	return key != CursorKey && key != tag+cursorSuffix && strings.HasPrefix(key[len(tag):], p.copiedPrefix)
}

// ranges returns the ranges of the partition's keys in the source or the target. tag is the partition's tag in that
// cluster. Ordinary keys need several ranges, because the keys of other APIs lie between them.
func (p *partition) ranges(tag string) (ranges [][]client.RangeOption) {
	if tag != "" {
		return [][]client.RangeOption{{client.Prefix(tag + p.copiedPrefix)}}
	}
	start := ""
	for _, keys := range slot.OtherAPIRanges() {
		ranges = append(ranges, []client.RangeOption{client.From(start), client.To(keys[0])})
		start = keys[1]
	}
	return append(ranges, []client.RangeOption{client.From(start)})
}

// writeWithCursor executes operations in the target, and moves the cursor in the same transaction. It fails if another
// process has moved the cursor since this one has read it.
func (p *partition) writeWithCursor(ctx context.Context, target *client.Client, ops []client.Op, next Cursor) error {
	value, err := json.Marshal(next)
	if err != nil {
		return err
	}

	res, err := target.Txn(ctx, client.Txn{
		If:   []client.Compare{client.IfModRevision(p.cursorKey, client.Equal, p.cursorRevision)},
		Then: append(ops, client.OpPut(p.cursorKey, value)),
	})
	if err != nil {
		return fmt.Errorf("write to the target: %w", err)
	}
	if !res.Succeeded {
		current, _, err := readCursor(ctx, target, p.cursorKey)
		if err == nil && current.State == StatePromoted {
			return ErrPromoted
		}
		return cmp.Or(err, errOtherMirror)
	}

	p.cursor, p.cursorRevision = next, res.Revision
	return nil
}

// setPending adds a change to the pending ones, in place of an earlier change of the same key.
func (p *partition) setPending(e *client.Event) {
	if p.pending == nil {
		p.pending = make(map[string]*client.Event)
	}
	if replaced := p.pending[e.KV.Key]; replaced != nil {
		p.pendingBytes -= changeSize(replaced)
	}
	p.pending[e.KV.Key] = e
	p.pendingBytes += changeSize(e)
}

// maxTxnOps and maxTxnBytes bound the changes in a transaction. They leave space for the cursor.
const (
	maxTxnOps   = client.MaxTxnOps - 1
	maxTxnBytes = client.MaxTxnBytes - 64<<10
)

// changeSize returns how much of maxTxnBytes a change needs.
func changeSize(e *client.Event) int { return len(e.KV.Key) + len(e.KV.Value) + 64 }

// flushPartition writes the pending changes, and next as the cursor. If the changes do not fit into one transaction, it needs
// several. Between these, the cursor says that the target has only some of the changes. Call grantLeases first.
func (m *mirror) flushPartition(ctx context.Context, p *partition, next Cursor) error {
	var ops []client.Op
	bytes := 0
	for key, e := range p.pending {
		if len(ops) == maxTxnOps || bytes+changeSize(e) > maxTxnBytes {
			if err := p.writePartial(ctx, m.target, ops, next); err != nil {
				return err
			}
			ops, bytes = nil, 0
		}
		ops, bytes = append(ops, m.opForEvent(p, e)), bytes+changeSize(e)
		delete(p.pending, key)
	}
	p.pendingBytes = 0
	return p.writeWithCursor(ctx, m.target, ops, next)
}

// writePending writes a partition's pending changes without moving its cursor.
func (m *mirror) writePending(ctx context.Context, p *partition) error {
	if err := m.grantLeases(ctx); err != nil {
		return err
	}
	return m.flushPartition(ctx, p, p.cursor)
}

// writePartial executes operations, and records that the target is inconsistent until the cursor has reached next.
func (p *partition) writePartial(ctx context.Context, target *client.Client, ops []client.Op, next Cursor) error {
	partial := p.cursor
	partial.State = cmp.Or(partial.State, next.State) // a new partition has no cursor yet
	partial.Consistent, partial.PartialTo = false, max(next.Revision, partial.PartialTo)
	return p.writeWithCursor(ctx, target, ops, partial)
}

// needsSeveralTxns reports whether flushPartition has to split the pending changes.
func (p *partition) needsSeveralTxns() bool {
	return len(p.pending) > maxTxnOps || p.pendingBytes > maxTxnBytes
}

// targetKey returns the name that a key of the source has in the target.
func (p *partition) targetKey(key string) string { return p.targetTag + key[len(p.sourceTag):] }

// opForEvent returns the operation that makes a change in the target.
func (m *mirror) opForEvent(p *partition, e *client.Event) client.Op {
	kv := client.KeyValue{Key: p.targetKey(e.KV.Key), Value: e.KV.Value, Lease: m.targetLease(&e.KV)}
	if e.Deleted || (p.skipLeased && e.KV.Lease != 0) {
		return client.OpDelete(kv.Key)
	}
	if m.copiesVersions() {
		kv.Version = e.KV.Version
	}
	return client.OpCopy(kv)
}

func (m *mirror) copiesVersions() bool { return m.targetLevel >= level.Succession }
