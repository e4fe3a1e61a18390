package fsm

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"path/filepath"
	"reflect"
	"sort"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// Replicas apply the same log in different batches, with checkpoints, restarts and installed snapshots at random points.
// They must get the same logical state and return the same results.
func TestDeterminism(t *testing.T) {
	rounds := 12
	if testing.Short() {
		rounds = 3
	}

	seed := seeded.Seed(t)
	for round := range uint64(rounds) {
		// Each round has its own generator: real time decides to which checkpoint a crashed replica returns, and so how many
		// numbers a round draws.
		rng := rand.New(rand.NewPCG(seed, round))
		logs := newGenerator(rng).logs(400 + rng.IntN(800))
		reference := newReplica(t, 0)
		for i := range logs {
			reference.applyLogs(t, logs[i:i+1])
		}
		want := reference.digest(t)

		replicas := []*replica{reference}
		for range 3 {
			r := newReplica(t, 64<<10+rng.Int64N(1<<20))
			r.applyWithCrashes(t, rng, logs, replicas)
			if got := r.digest(t); got != want {
				t.Fatalf("states differ:\n got %+v\nwant %+v", got, want)
			}
			r.compareResults(t, reference)
			r.compareHistory(t, rng, reference)
			replicas = append(replicas, r)
		}

		for _, r := range replicas {
			r.checkAttachedKeys(t)
			r.checkFile(t)
			r.store.Close()
		}
	}
}

// replica is a state machine that is restarted, gets snapshots and so on while it applies a log.
type replica struct {
	path           string
	memtableBytes  int64
	store          *store.Store
	fsm            *FSM
	snapshots      *SnapshotStore
	resultsByIndex map[uint64]Result // results by index
}

func newReplica(t *testing.T, memtable int64) *replica {
	r := &replica{path: filepath.Join(t.TempDir(), "data.db"), memtableBytes: memtable, resultsByIndex: map[uint64]Result{}}
	r.open(t)
	t.Cleanup(func() { r.store.Close() })
	return r
}

func (r *replica) open(t *testing.T) {
	t.Helper()
	logger := slog.New(slog.DiscardHandler)
	st, err := store.Open(store.Config{Path: r.path, Logger: logger,
		Budget: store.NewMemoryBudget(store.BudgetConfig{MemtableBytes: r.memtableBytes})})
	if err != nil {
		t.Fatal(err)
	}
	r.store = st
	r.fsm = New(Config{Store: st, Logger: logger, OnFailure: func(err error) { t.Errorf("replica stops: %v", err) }})
	r.snapshots = NewSnapshotStore(ctx, st, logger)
}

func (r *replica) applyLogs(t *testing.T, logs []*raft.Log) {
	t.Helper()
	for i, resp := range r.fsm.ApplyBatch(logs) {
		result := *resp.(*Result)
		if result.Err != nil {
			t.Fatalf("entry %d: %v", logs[i].Index, result.Err)
		}
		r.resultsByIndex[logs[i].Index] = result
	}
}

// appliedCount returns how many of the logs the replica has applied.
func (r *replica) appliedCount(logs []*raft.Log) int {
	applied := r.store.AppliedIndex()
	return sort.Search(len(logs), func(i int) bool { return logs[i].Index > applied })
}

// applyWithCrashes applies all logs, with crashes, checkpoints and snapshots in between.
func (r *replica) applyWithCrashes(t *testing.T, rng *rand.Rand, logs []*raft.Log, others []*replica) {
	for {
		applied := r.appliedCount(logs)
		if applied == len(logs) {
			return
		}

		switch rng.IntN(30) {
		case 0:
			if err := r.store.Checkpoint(ctx); err != nil {
				t.Fatal(err)
			}
		case 1: // a crash: it goes on from its last checkpoint
			if err := r.store.Close(); err != nil {
				t.Fatal(err)
			}
			r.open(t)
		case 2:
			if rng.IntN(4) == 0 {
				r.installFrom(t, others[rng.IntN(len(others))], logs, rng)
			}
		case 3: // a snapshot of its own
			if applied > 0 {
				takeSnapshot(t, r, snapshotAt(logs, applied, rng), logs[applied-1].Term)
			}
		default:
			r.applyLogs(t, logs[applied:min(len(logs), applied+1+rng.IntN(40))])
		}
	}
}

// snapshotAt returns an index at which Raft could take a snapshot after n logs: the last log's index, or the index of a
// later record that Raft does not pass to the state machine.
func snapshotAt(logs []*raft.Log, n int, rng *rand.Rand) uint64 {
	index := logs[n-1].Index
	if n < len(logs) && rng.IntN(2) == 0 {
		index = logs[n].Index - 1
	}
	return index
}

// installFrom installs a snapshot from a copy of other, which has applied a random part of the log.
func (r *replica) installFrom(t *testing.T, other *replica, logs []*raft.Log, rng *rand.Rand) {
	count := max(1, min(len(logs), r.appliedCount(logs)+rng.IntN(60)))
	source := newReplica(t, other.memtableBytes)
	source.applyLogs(t, logs[:count])
	takeSnapshot(t, source, snapshotAt(logs, count, rng), logs[count-1].Term)
	transferSnapshot(t, source, r)
	if got := r.store.AppliedIndex(); got < logs[count-1].Index {
		t.Fatalf("applied index is %d after the install of %d", got, logs[count-1].Index)
	}
	if err := source.store.Close(); err != nil {
		t.Fatal(err)
	}
}

// takeSnapshot writes a checkpoint. In earlier releases, a checkpoint's index may exceed the last applied index.
func takeSnapshot(t *testing.T, r *replica, index, term uint64) {
	t.Helper()
	if r.store.AppliedIndex() < index {
		r.store.Begin(index, term).Commit(0)
	}
	if err := r.store.Checkpoint(t.Context()); err != nil {
		t.Fatal(err)
	}
}

// transferSnapshot sends the newest snapshot from one replica to another one, and restores it there. The other replica
// must reject a snapshot that its state already includes.
func transferSnapshot(t *testing.T, from, to *replica) {
	t.Helper()
	transferSnapshotWithError(t, from, to, nil /* want */)
}

// transferSnapshotWithError is like transferSnapshot, but expects the restore of a newer snapshot to return want.
func transferSnapshotWithError(t *testing.T, from, to *replica, want error) {
	t.Helper()
	list, err := from.snapshots.List()
	if err != nil || len(list) != 1 {
		t.Fatalf("List = %v, %v", list, err)
	}
	meta, stream, err := from.snapshots.Open(list[0].ID)
	if err != nil {
		t.Fatal(err)
	}

	sink, err := to.snapshots.Create(meta.Version, meta.Index, meta.Term, meta.Configuration, meta.ConfigurationIndex, nil)
	if err != nil {
		t.Fatal(err)
	}
	if n, err := io.Copy(sink, stream); n != meta.Size || err != nil {
		t.Fatalf("copied %d of %d bytes: %v", n, meta.Size, err)
	}
	stream.Close()
	if err := sink.Close(); err != nil {
		t.Fatal(err)
	}

	_, source, err := to.snapshots.Open(sink.ID())
	if err != nil {
		t.Fatal(err)
	}
	defer source.Close()
	if meta.Index <= to.store.AppliedIndex() {
		want = ErrOldSnapshot
	}
	if err := to.fsm.Restore(source); !errors.Is(err, want) {
		t.Fatalf("restore snapshot %d: %v, want %v", meta.Index, err, want)
	}
}

func (r *replica) digest(t *testing.T) Digest {
	t.Helper()
	d, err := r.fsm.Digest(ctx)
	if err != nil {
		t.Fatal(err)
	}
	return d
}

func (r *replica) compareResults(t *testing.T, reference *replica) {
	t.Helper()
	for index, got := range r.resultsByIndex {
		if want := reference.resultsByIndex[index]; !reflect.DeepEqual(got, want) {
			t.Fatalf("responses to entry %d differ:\n got %+v\nwant %+v", index, got, want)
		}
	}
}

func (r *replica) compareHistory(t *testing.T, rng *rand.Rand, reference *replica) {
	t.Helper()
	s := reference.store.State()
	for range 5 {
		rev := s.CompactedRevision + rng.Uint64N(s.Revision-s.CompactedRevision+1)
		wantKeys, want, err := DataHash(ctx, reference.store, rev, nil)
		if err != nil {
			t.Fatal(err)
		}
		if keys, got, err := DataHash(ctx, r.store, rev, nil); got != want || keys != wantKeys || err != nil {
			t.Fatalf("at revision %d: %d keys of hash %x, want %d of %x, %v", rev, keys, got, wantKeys, want, err)
		}
	}
}

func (r *replica) checkFile(t *testing.T) {
	t.Helper()
	if err := r.store.Checkpoint(ctx); err != nil {
		t.Fatal(err)
	}
	result, err := r.store.Check(ctx)
	if err != nil {
		t.Fatal(err)
	}
	for _, fault := range result.Faults {
		t.Errorf("check: %s", fault)
	}
}

// generator creates logs with all kinds of entries, including duplicates, void entries and late acknowledgements.
type generator struct {
	rng             *rand.Rand
	index           uint64
	term            uint64
	entryRevision   uint64
	seqs            [8]uint64
	acked           [8]uint64
	recentGroups    []*logpb.Group
	txns            []*logpb.TxnID // attempts of transactions with several shards
	floorByAnchor   [5]uint64      // by anchor
	commandRevision uint64         // revision of the next command
	leaseCount      uint64         // number of granted leases
	tokens          []uint64       // revisions of commands that may have created a token or a delay
	moveState
}

func newGenerator(rng *rand.Rand) *generator {
	return &generator{rng: rng, term: 1, entryRevision: 1 << 40}
}

func (g *generator) logs(n int) []*raft.Log {
	logs := make([]*raft.Log, 0, n)
	for i := range n {
		g.index++
		if g.rng.IntN(12) == 0 {
			g.index++ // a no-op or a barrier, which never reaches the state machine
		}

		log := &raft.Log{Index: g.index, Term: g.term, Type: raft.LogCommand}
		switch {
		case i == 2:
			data, _ := Encode(&logpb.Entry{Term: g.term, BaseRevision: g.entryRevision, Groups: []*logpb.Group{group(0, initSlotsCommand(g.randomSlots()))}})
			log.Data = data
		case i == 0 || g.rng.IntN(50) == 0:
			log.Type = raft.LogConfiguration
			log.Data = raft.EncodeConfiguration(raft.Configuration{Servers: []raft.Server{{ID: "n1", Address: "n1"}}})
		default:
			log.Data, _ = Encode(g.entry())
		}

		if g.rng.IntN(30) == 0 {
			g.term++
		}
		logs = append(logs, log)
	}
	return logs
}

// randomSlots returns most of the slots, so that some commands arrive at the wrong shard.
func (g *generator) randomSlots() *slot.Set {
	const part = 10
	set := slot.FullSet()
	for s := g.rng.IntN(part); s < slot.Count; s += part {
		set.Remove(uint16(s))
	}
	g.owned = *set
	return set
}

func (g *generator) entry() *logpb.Entry {
	g.entryRevision += 1 + g.rng.Uint64N(revisionsPerSecond)
	e := &logpb.Entry{Term: g.term, BaseRevision: g.entryRevision}
	if g.rng.IntN(20) == 0 {
		e.Term--
	}
	if g.rng.IntN(20) == 0 {
		e.BaseRevision -= g.rng.Uint64N(3 * revisionsPerSecond)
	}

	for range g.rng.IntN(6) {
		group := g.group()
		e.Groups = append(e.Groups, group)
		g.entryRevision += uint64(len(group.Commands))
	}

	if g.rng.IntN(5) == 0 {
		e.MaxClosedRevision = g.entryRevision + revisionsPerSecond
	}
	if g.rng.IntN(10) == 0 {
		e.DedupeFloor = g.entryRevision - 20*revisionsPerSecond - g.rng.Uint64N(60*revisionsPerSecond)
	}
	if g.rng.IntN(20) == 0 {
		e.CompactedRevision = g.entryRevision - 200*revisionsPerSecond
	}
	return e
}

func (g *generator) group() *logpb.Group {
	if len(g.recentGroups) > 0 && g.rng.IntN(4) == 0 {
		return g.recentGroups[g.rng.IntN(len(g.recentGroups))] // a duplicate, early or late
	}

	c := g.rng.IntN(len(g.seqs))
	m := &logpb.Group{ClientId: uint64(c), FirstRev: g.entryRevision - g.rng.Uint64N(40*revisionsPerSecond)}
	if g.rng.IntN(2) == 0 {
		g.acked[c] += g.rng.Uint64N(g.seqs[c] - g.acked[c] + 1)
	}
	m.Acked = g.acked[c]
	for range 1 + g.rng.IntN(6) {
		g.seqs[c]++
		g.commandRevision = g.entryRevision + uint64(len(m.Commands))
		command := g.command()
		command.Seq = g.seqs[c]
		m.Commands = append(m.Commands, command)
	}

	g.recentGroups = append(g.recentGroups, m)
	if len(g.recentGroups) > 40 {
		g.recentGroups = g.recentGroups[1:]
	}
	return m
}

func (g *generator) key() string { return numberedKey(g.rng.IntN(300)) }

// txn returns a random transaction, which may be invalid.
func (g *generator) txn() *logpb.Command {
	branch := func() (writes []*logpb.Write) {
		for range g.rng.IntN(4) {
			switch g.rng.IntN(8) {
			case 0:
				writes = append(writes, &logpb.Write{Op: &logpb.Write_DeleteRange{DeleteRange: delRange(g.key(), g.key(), 0).GetDeleteRange()}})
			case 1, 2:
				writes = append(writes, &logpb.Write{Op: &logpb.Write_Delete{Delete: del(g.key()).GetDelete()}})
			default:
				writes = append(writes, &logpb.Write{Op: &logpb.Write_Put{Put: g.maybeAddLease(put(g.key(), fmt.Sprint(g.entryRevision))).GetPut()}})
			}
		}
		return writes
	}

	home := uint32(slot.Of([]byte(g.key())))
	txn := &logpb.Txn{Then: branch(), Otherwise: branch(), Slot: &home, Fences: g.fences()}
	for range g.rng.IntN(3) {
		c := compareOf(g.key(), logpb.Relation(1+g.rng.IntN(4)))
		switch g.rng.IntN(4) {
		case 0:
			c.Target = &logpb.Compare_Version{Version: g.rng.Uint64N(4)}
		case 1:
			c.Target = &logpb.Compare_Value{Value: []byte("conditional")}
		case 2:
			c.Target = &logpb.Compare_Unchanged{Unchanged: &logpb.Unchanged{End: []byte(g.key()), Since: g.entryRevision - g.rng.Uint64N(revisionsPerSecond)}}
		default:
			c.Target = &logpb.Compare_ModRevision{ModRevision: g.entryRevision - g.rng.Uint64N(revisionsPerSecond)}
		}
		txn.Compares = append(txn.Compares, c)
	}
	return &logpb.Command{Op: &logpb.Command_Txn{Txn: txn}}
}

// txnID returns the id of a new attempt, or of an earlier one.
func (g *generator) txnID() *logpb.TxnID {
	if len(g.txns) == 0 || g.rng.IntN(2) == 0 {
		g.txns = append(g.txns, &logpb.TxnID{
			Slot:  uint32(g.rng.IntN(slot.Count)),
			Shard: uint32(2 + g.rng.IntN(3)),
			Term:  1 + g.term/8,
			Seq:   uint64(len(g.txns)),
		})
	}
	return g.txns[max(len(g.txns)-1-g.rng.IntN(12), 0)]
}

// raiseFloor returns the floor of an anchor, and sometimes raises it.
func (g *generator) raiseFloor(anchor uint32) uint64 {
	if g.rng.IntN(8) == 0 {
		g.floorByAnchor[anchor] = uint64(max(len(g.txns)-8, 0))
	}
	return g.floorByAnchor[anchor]
}

func (g *generator) prepare() *logpb.Command {
	id := g.txnID()
	op := g.txn().GetTxn()
	op.Slot = nil
	for range g.rng.IntN(3) {
		read := &logpb.Read{Key: []byte(g.key())}
		if g.rng.IntN(3) == 0 {
			read = &logpb.Read{Range: &logpb.Range{Start: []byte(g.key()), End: []byte(g.key())}}
		}
		op.Reads = append(op.Reads, read)
	}
	age := &logpb.Age{Revision: g.entryRevision, ClientId: 7, Seq: id.Seq}
	return &logpb.Command{Op: &logpb.Command_Prepare{Prepare: &logpb.Prepare{Id: id, Floor: g.raiseFloor(id.Shard), Age: age, Txn: op, PerBranch: id.Seq%2 == 0}}}
}

func (g *generator) resolve() *logpb.Command {
	id := g.txnID()
	op := &logpb.Resolve{Id: id, Floor: g.raiseFloor(id.Shard)}
	if g.rng.IntN(4) != 0 {
		op.Committed = true
		op.Otherwise = g.rng.IntN(3) == 0
		op.Revision = g.entryRevision - 1
	}
	return &logpb.Command{Op: &logpb.Command_Resolve{Resolve: op}}
}

// decide returns a transaction that the shard decides as the anchor, or a command that drops some decisions.
func (g *generator) decide() *logpb.Command {
	id := g.txnID()
	if g.rng.IntN(2) == 0 {
		return &logpb.Command{Op: &logpb.Command_Forget{Forget: &logpb.Forget{Ids: []*logpb.TxnID{id, g.txnID()}}}}
	}
	c := g.txn()
	c.GetTxn().Decide = &logpb.Decide{
		Id:           &logpb.TxnID{Slot: id.Slot, Shard: 1, Term: g.term, Seq: id.Seq},
		Participants: []uint32{2, 3}, CompareFailed: g.rng.IntN(4) == 0,
	}
	return c
}

func (g *generator) command() *logpb.Command {
	key := g.key()
	rev := uint64(0)
	if g.rng.IntN(2) == 0 {
		rev = g.entryRevision - g.rng.Uint64N(revisionsPerSecond)
	}

	switch g.rng.IntN(26) {
	case 0:
		return del(key)
	case 1:
		return delIf(key, rev)
	case 2:
		return delRange(key, g.key(), uint32(g.rng.IntN(20)))
	case 3:
		c := g.rng.IntN(len(g.seqs))
		return settleCommand(uint64(c), g.seqs[c]+g.rng.Uint64N(3), g.entryRevision-g.rng.Uint64N(40*revisionsPerSecond), key)
	case 4, 5, 6:
		return putIf(key, "conditional", rev)
	case 7:
		return put("", "no key")
	case 8, 9:
		return g.txn()
	case 10:
		return g.prepare()
	case 11, 12:
		return g.resolve()
	case 13:
		return g.decide()
	case 14, 15:
		return g.lease()
	case 16, 17:
		return g.lock()
	case 18:
		return holdHistoryCommand(g.rng.Uint64N(3), g.commandRevision-g.rng.Uint64N(100*revisionsPerSecond), 1000*g.rng.Uint64N(2))
	case 19, 20:
		if !g.slotsFixed {
			return g.move()
		}
	}
	return g.maybeAddLease(put(key, fmt.Sprintf("%d-%0*d", g.entryRevision, g.rng.IntN(200), 0)))
}
