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
	"github.com/kvd-io/kvd/proto/slot"
)

// partition is a subset of the keys that is written in separate transactions. There is one per etcd keyspace, Consul
// datacenter and ZooKeeper tree, and one for the ordinary keys. The keys of other APIs begin with a tag, such as
// {consul/dc1}.
//
// Each partition has a cursor: a key in the target that records the source revision up to which its changes are applied.
// Every transaction compares and rewrites that key (see writeWithCursor). So the changes and the progress are stored
// atomically, and a process can no longer write once another mirror or a promotion has touched the cursor.
//
// The ordinary keys form the first partition, whose cursor is written last and determines where the mirror resumes. If the
// mirror crashes with Consul's cursor at 120 and the first cursor at 100, it watches the source from 100 again, and skips
// the Consul changes up to 120.
type partition struct {
	sourceTag, targetTag string // a keyspace may have different tags in the two clusters; ordinary keys have none
	copiedPrefix         string // only keys that begin with this after the tag are copied
	skipLeased           bool   // keys with leases are not copied
	cursorKey            string // key of the cursor in the target

	cursor         Cursor
	cursorRevision uint64 // ModRevision of cursorKey

	pending      map[string]*client.Event // latest unwritten change, by key
	pendingBytes int
}

var errOtherMirror = errors.New("another process is mirroring to this cluster; standing by until it stops")

// findPartitions adds any missing partitions of the two clusters to m.partitions. tags comes from listTags. If
// createSpaces is set, it creates missing keyspaces in the target.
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
			created, err := m.target.Admin().CreateKeyspace(ctx, s.Name, 0 /* shard */)
			if err != nil {
				return fmt.Errorf("create the keyspace %s in the target: %w", s.Name, err)
			}
			tag = created.Tag
		}

		p := &partition{
			sourceTag:    s.Tag,
			targetTag:    tag,
			copiedPrefix: kvdpb.SpaceKeyPrefix,
			cursorKey:    tag + cursorSuffix,
		}
		if err := m.addPartition(ctx, p); err != nil {
			return err
		}
	}

	for _, tag := range tags {
		if slices.ContainsFunc(m.partitions, func(p *partition) bool { return tag == p.sourceTag || tag == p.targetTag }) {
			continue
		}
		p := &partition{
			sourceTag: tag,
			targetTag: tag,
			cursorKey: tag + cursorSuffix,
			// Consul and ZooKeeper sessions do not outlive their cluster.
			skipLeased: strings.HasPrefix(tag, kvdpb.ConsulKeyPrefix) || strings.HasPrefix(tag, kvdpb.ZooKeeperKeyPrefix),
		}
		if err := m.addPartition(ctx, p); err != nil {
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
	if err != nil {
		return err
	}
	m.partitions = append(m.partitions, p)
	return nil
}

// listTags returns the tags of other APIs in a cluster's keys at rev, where 0 means the latest revision. Only keyspace
// tags can differ between the two clusters. Callers must read the cluster map afterwards, so that it covers all returned
// tags.
func (m *mirror) listTags(ctx context.Context, c *client.Client, rev uint64) (tags []string, err error) {
	for _, keys := range slot.OtherAPIRanges() {
		// Read one key per tag, then seek to the next tag.
		start, end := keys[0], keys[1]
		for {
			page, err := c.RangePage(ctx,
				client.From(start), client.To(end), client.KeysOnly(), client.Limit(1), client.AtRevision(rev))
			if err != nil {
				return nil, err
			}
			if len(page.KVs) == 0 {
				break
			}

			key := page.KVs[0].Key
			name, _, ok := strings.Cut(key, "}")
			if !ok {
				if err := m.checkNotInSource(ctx, c, key); err != nil {
					return nil, err
				}
				start = key + "\x00"
				continue
			}
			tags = append(tags, name+"}")
			start = name + "~" // '~' is the successor of '}'
		}
	}
	return tags, nil
}

// checkNotInSource returns ErrUnmirrorable if c is the source, and still has a key that belongs to no partition.
func (m *mirror) checkNotInSource(ctx context.Context, c *client.Client, key string) error {
	if c == m.target {
		return nil
	}
	_, err := c.Get(ctx, key)
	if errors.Is(err, client.ErrNotFound) {
		return nil
	}
	return cmp.Or(err, fmt.Errorf("%w: %.100q begins like another API's tag, but has no closing }: rename or delete it", ErrUnmirrorable, key))
}

// partitionOf returns the partition of a source key, or nil if it has not been discovered yet.
func (m *mirror) partitionOf(key string) *partition {
	for _, p := range m.partitions[1:] {
		if strings.HasPrefix(key, p.sourceTag) {
			return p
		}
	}
	if slot.RequiresOneShard([]byte(key)) {
		return nil
	}
	return m.partitions[0]
}

// copiesKey reports whether a source or target key is mirrored. tag is the partition's tag in that cluster. Cursors and
// keyspace metadata are not mirrored.
func (p *partition) copiesKey(key, tag string) bool {
	isCursor := key == CursorKey || key == tag+cursorSuffix
	return !isCursor && strings.HasPrefix(key[len(tag):], p.copiedPrefix)
}

// ranges returns the ranges of the partition's keys in the source or the target. tag is the partition's tag in that
// cluster. Ordinary keys need several ranges, because the keys of other APIs lie between them.
func (p *partition) ranges(tag string) (ranges [][]client.RangeOption) {
	if tag != "" {
		return [][]client.RangeOption{{client.Prefix(tag + p.copiedPrefix)}}
	}
	start := ""
	for _, keys := range slot.OtherAPIRanges() {
		ranges = append(ranges, []client.RangeOption{client.From(start), client.To(keys[0]), client.IncludeReserved()})
		start = keys[1]
	}
	return append(ranges, []client.RangeOption{client.From(start), client.IncludeReserved()})
}

// writeWithCursor executes operations in the target, and moves the cursor in the same transaction. It fails if another
// process has moved the cursor since this one has read it.
func (p *partition) writeWithCursor(ctx context.Context, target *client.Client, ops []client.Op, next Cursor) error {
	next.KeysUpTo = max(next.KeysUpTo, p.keysUpTo())
	if len(ops) > 0 {
		next.KeysUpTo = 0
	}
	value, err := json.Marshal(next)
	if err != nil {
		return err
	}

	res, err := target.Txn(ctx, client.Txn{
		If:   []client.Compare{client.IfModRevision(p.cursorKey, client.Equal, p.cursorRevision)},
		Then: append(ops, client.OpPut(p.cursorKey, value, client.AllowReserved())),
	})
	if err != nil && !errors.Is(err, client.ErrRefused) { // a writable target rejects keys, and may have been promoted
		return fmt.Errorf("write to the target: %w", err)
	}
	if !res.Succeeded {
		current, _, readErr := readCursor(ctx, target, p.cursorKey)
		if readErr == nil && current.State == StatePromoted {
			return ErrPromoted
		}
		return cmp.Or(err, readErr, errOtherMirror)
	}

	p.cursor = next
	p.cursorRevision = res.Revision
	return nil
}

// keysUpTo resolves Cursor.KeysUpTo. It is 0 if the partition has no cursor.
func (p *partition) keysUpTo() uint64 { return cmp.Or(p.cursor.KeysUpTo, p.cursorRevision) }

// setPending buffers a change, replacing any pending change to the same key.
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

// changeSize estimates a change's size in a transaction, including 64 bytes of overhead.
func changeSize(e *client.Event) int {
	size := len(e.KV.Key) + len(e.KV.Value) + 64
	if e.KV.Expiry != nil {
		size += len(e.KV.Expiry.Owner)
	}
	return size
}

// flushPartition writes the pending changes and advances the cursor to next. If that takes several transactions, the
// intermediate ones mark the cursor as partial. The caller must call grantLeases first.
func (m *mirror) flushPartition(ctx context.Context, p *partition, next Cursor) error {
	var ops []client.Op
	bytes := 0
	for key, e := range p.pending {
		if len(ops) == maxTxnOps || bytes+changeSize(e) > maxTxnBytes {
			if err := p.writePartial(ctx, m.target, ops, next); err != nil {
				return err
			}
			ops = nil
			bytes = 0
		}
		ops = append(ops, m.opForEvent(p, e))
		bytes += changeSize(e)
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

// targetKey maps a source key to the corresponding target key.
func (p *partition) targetKey(key string) string { return p.targetTag + key[len(p.sourceTag):] }

// opForEvent returns the operation that makes a change in the target.
func (m *mirror) opForEvent(p *partition, e *client.Event) client.Op {
	kv := client.KeyValue{
		Key:     p.targetKey(e.KV.Key),
		Value:   e.KV.Value,
		Version: e.KV.Version,
		Lease:   m.targetLease(&e.KV),
		Expiry:  m.targetExpiry(&e.KV),
	}
	skipped := p.skipLeased && e.KV.Lease != 0
	if e.Deleted || skipped {
		return client.OpDelete(kv.Key)
	}
	return client.OpCopy(kv)
}
