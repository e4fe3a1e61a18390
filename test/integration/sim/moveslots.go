package sim

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/disk"
)

// MoveSlots moves slots with all their data to a shard, while all nodes are stopped. In a running cluster, the
// planner would choose the slots and the time. MoveSlots returns the revision at which the slots moved.
//
// No client may write meanwhile, because the records of executed writes are lost. If a shard loses slots, all its
// leases and locks move to the new shard.
func (c *Cluster) MoveSlots(slots *slot.Set, to uint32) (layout uint64) {
	c.t.Helper()
	time.Sleep(5 * time.Second) // let all replicas apply the same entries
	names := c.Names()
	for _, name := range names {
		c.StopNode(name)
	}

	defer disk.PauseForks()()
	nodes := make(map[string]nodeStores)
	for _, name := range names {
		nodes[name] = c.openStores(name)
		for _, s := range nodes[name] {
			layout = max(layout, s.State().Revision+1, s.State().MaxClosedRevision+1)
		}
	}
	for _, name := range names {
		c.failOnError(nodes[name].moveSlots(slots, to, layout))
	}

	for _, name := range names {
		c.StartNode(name)
	}
	c.WaitReady(time.Minute, names...)
	return layout
}

func (c *Cluster) failOnError(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

// nodeStores are the data files of a stopped node, by shard.
type nodeStores map[uint32]*shardStore

type shardStore struct {
	*store.Store
	path string
}

func openStore(path string) (*store.Store, error) {
	return store.Open(store.Config{Path: path, Logger: slog.New(slog.DiscardHandler)})
}

func (c *Cluster) openStores(name string) nodeStores {
	c.t.Helper()
	stores := make(nodeStores)
	for id := range uint32(c.cfg.Shards + 1) {
		path := filepath.Join(c.dataDir(name), fmt.Sprintf("shard-%d", id), "data.db")
		if _, err := os.Stat(path); err != nil {
			continue // this node has no replica of the shard
		}
		st, err := openStore(path)
		c.failOnError(err)
		stores[id] = &shardStore{st, path}
	}
	return stores
}

var clusterMapKey = []byte("map")

// moveSlots writes all data files again. Each shard gets the changes of all slots that it owns now, whichever shard had
// them before.
func (stores nodeStores) moveSlots(slots *slot.Set, to uint32, layout uint64) error {
	var changes []store.Change
	from := make(map[uint32]bool) // shards that lose slots
	owners := make([]uint32, slot.Count)
	closedRevision := uint64(0)
	for id, s := range stores {
		closedRevision = max(closedRevision, s.State().MaxClosedRevision)
		if id == 0 {
			continue
		}
		from[id] = id != to && s.State().Slots.Intersects(slots)
		for slotID := range s.State().Slots.All() {
			owners[slotID] = id
			if slots.Has(slotID) {
				owners[slotID] = to
			}
		}

		shardChanges, err := s.changes()
		if err != nil {
			return err
		}
		changes = append(changes, shardChanges...)
	}
	slices.SortFunc(changes, func(a, b store.Change) int { return cmp.Compare(a.ModRevision, b.ModRevision) })

	for id, s := range stores {
		n := rewrittenStore{
			old:            s,
			changes:        changes,
			slots:          *s.State().Slots,
			layoutRevision: s.State().LayoutRevision,
			closedRevision: closedRevision,
			lastRevision:   layout,
		}
		switch {
		case id == 0:
			var err error
			n.changes, err = s.changesWithNewMap(owners, func(id uint32) bool { return id == to || from[id] }, layout)
			if err != nil {
				return err
			}
		case id == to:
			n.slots.Union(slots)
			n.layoutRevision = layout
			n.recordsFrom = []*shardStore{s}
			for lost := range from {
				if from[lost] {
					n.recordsFrom = append(n.recordsFrom, stores[lost])
				}
			}
		case from[id]:
			n.slots.Subtract(slots)
			n.layoutRevision = layout
		default:
			n.recordsFrom = []*shardStore{s}
		}
		if err := n.write(); err != nil {
			return fmt.Errorf("shard %d: %w", id, err)
		}
	}

	for _, s := range stores {
		if err := s.Close(); err != nil {
			return err
		}
		if err := os.Rename(s.path+".moved", s.path); err != nil {
			return err
		}
	}
	return nil
}

// changes returns all changes in the store.
func (s *shardStore) changes() (changes []store.Change, err error) {
	for o := (store.ChangesOptions{Select: func([]byte, bool) (bool, bool) { return true, false }}); ; {
		page, err := s.Changes(context.Background(), o)
		if err != nil {
			return nil, err
		}
		for _, c := range page.Changes {
			c.Key, c.Value = bytes.Clone(c.Key), bytes.Clone(c.Value)
			changes = append(changes, c)
		}
		o.AfterRevision = page.UpToRevision
		if !page.More {
			return changes, nil
		}
	}
}

// changesWithNewMap returns the changes of the meta shard, with a new version of the cluster map that has the new
// owners.
func (s *shardStore) changesWithNewMap(owners []uint32, changed func(shard uint32) bool, layout uint64) ([]store.Change, error) {
	changes, err := s.changes()
	if err != nil {
		return nil, err
	}

	m := new(kvdpb.ClusterMap)
	for _, c := range changes {
		if !bytes.Equal(c.Key, clusterMapKey) {
			continue
		}
		if err := proto.Unmarshal(c.Value, m); err != nil {
			return nil, err
		}
	}

	m.Epoch++
	m.Owners = owners
	for _, sh := range m.Shards {
		if changed(sh.Id) {
			sh.Layout = layout
		}
	}
	value, err := proto.Marshal(m)
	return append(changes, store.Change{Version: store.Version{Key: clusterMapKey, Value: value, ModRevision: layout}}), err
}

// rewrittenStore is a data file to be written again.
type rewrittenStore struct {
	old            *shardStore
	changes        []store.Change
	slots          slot.Set
	layoutRevision uint64
	closedRevision uint64
	lastRevision   uint64
	recordsFrom    []*shardStore // stores whose leases and locks it gets
}

func (n *rewrittenStore) write() (err error) {
	st, err := openStore(n.old.path + ".moved")
	if err != nil {
		return err
	}

	oldState := n.old.State()
	st.SetConfiguration(oldState.ConfigurationIndex, oldState.AppliedTerm, oldState.Configuration)
	b := st.Begin(oldState.AppliedIndex, oldState.AppliedTerm)
	for _, c := range n.changes {
		if !n.slots.Has(slot.Of(c.Key)) {
			continue
		}
		if c.Deleted {
			_, _, err = b.Delete(c.ModRevision, c.Key)
		} else {
			_, _, err = b.Put(c.ModRevision, c.Key, c.Value, c.Lease)
		}
		if err != nil {
			return err
		}
	}

	number := uint64(0)
	for _, s := range n.recordsFrom {
		for _, kind := range []store.RecordKind{store.Leases, store.AttachedKeys, store.Locks} {
			err := s.Records(kind).Each(func(key string, value []byte) error {
				if key == "n" { // number of the newest lease
					number = max(number, binary.BigEndian.Uint64(value))
					value = binary.BigEndian.AppendUint64(nil, number)
				}
				st.Records(kind).Put(key, bytes.Clone(value))
				return nil
			})
			if err != nil {
				return err
			}
		}
	}

	for _, s := range append([]*shardStore{n.old}, n.recordsFrom...) { // history protection
		err := s.Records(store.System).Each(func(key string, value []byte) error {
			st.Records(store.System).Put(key, bytes.Clone(value))
			return nil
		})
		if err != nil {
			return err
		}
	}

	b.SetSlots(n.slots, n.layoutRevision)
	b.SetMaxClosedRevision(n.closedRevision)
	b.SetDedupeFloor(oldState.DedupeFloor)
	b.Commit(n.lastRevision)

	if err := st.UpgradeFormat(context.Background(), store.NewestFormat); err != nil {
		return err
	}
	if err := st.Checkpoint(context.Background()); err != nil {
		return err
	}
	return st.Close()
}
