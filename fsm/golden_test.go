package fsm

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"io"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/golden"
)

// goldenEntries returns named entries, at least one for each kind of command. A new kind gets a new name. Existing entries
// must never change.
func goldenEntries() map[string]*logpb.Entry {
	entries := map[string]*logpb.Entry{
		"empty": {},
		"marks": {MaxClosedRevision: 1<<40 + 9, DedupeFloor: 5, CompactedRevision: 4},
	}
	for name, command := range map[string]*logpb.Command{
		"put": put("key", "value"), "put-if": putIf("key", "value", 17), "put-if-absent": putIf("key", "", 0),
		"delete": del("key"), "delete-if": delIf("key", 17), "delete-range": delRange("a", "b", 100),
		"settle": settleCommand(42, 4, 9, "key"), "slots-init": initSlotsCommand(slot.SetOf(1, 2, 3)),
	} {
		entries[name] = &logpb.Entry{Groups: []*logpb.Group{
			{ClientId: 42, Acked: 3, FirstRev: 1 << 39, Commands: []*logpb.Command{{Seq: 12, Op: command.Op}}}}}
	}

	leased := put("key", "value")
	leased.GetPut().Lease = 99
	number, home := uint64(3), uint32(77)
	entries["txn"] = &logpb.Entry{Groups: []*logpb.Group{group(42, &logpb.Command{Seq: 1, Op: &logpb.Command_Txn{Txn: &logpb.Txn{
		Compares: []*logpb.Compare{
			{Key: []byte("a"), Relation: logpb.Relation_RELATION_LESS, Target: &logpb.Compare_Value{Value: []byte("v")}},
			{Key: []byte("b"), Relation: logpb.Relation_RELATION_EQUAL, Target: &logpb.Compare_Version{Version: 2}},
			{Key: []byte("c"), Relation: logpb.Relation_RELATION_GREATER, Target: &logpb.Compare_CreateRevision{CreateRevision: 3}},
			{Key: []byte("d"), Relation: logpb.Relation_RELATION_NOT_EQUAL, Target: &logpb.Compare_ModRevision{ModRevision: 4}},
			{Key: []byte("e"), Relation: logpb.Relation_RELATION_EQUAL, Target: &logpb.Compare_Lease{Lease: 5}},
			{Key: []byte("f"), Target: &logpb.Compare_Unchanged{Unchanged: &logpb.Unchanged{End: []byte("g"), Since: 6, Count: &number}}},
		},
		Then: []*logpb.Write{
			{Op: &logpb.Write_Put{Put: put("key", "value").GetPut()}},
			{Op: &logpb.Write_DeleteRange{DeleteRange: delRange("x", "y", 0).GetDeleteRange()}},
		},
		Otherwise: []*logpb.Write{{Op: &logpb.Write_Delete{Delete: del("key").GetDelete()}}},
		Slot:      &home, ReadSlots: []uint32{5, 900},
	}}})}}

	id := &logpb.TxnID{Slot: 9, Shard: 3, Term: 7, Seq: 42}
	part := &logpb.Txn{
		Compares: []*logpb.Compare{{Key: []byte("f"), Target: &logpb.Compare_Unchanged{Unchanged: &logpb.Unchanged{
			End:         []byte("g"),
			Since:       6,
			Count:       &number,
			Partial:     true,
			RemoteCount: 2,
		}}}},
		Then:  []*logpb.Write{{Op: &logpb.Write_Put{Put: put("key", "value").GetPut()}}},
		Reads: []*logpb.Read{{Key: []byte("r")}, {Range: &logpb.Range{Start: []byte("s"), End: []byte("t")}}},
	}
	decide := &logpb.Txn{Then: part.Then, Slot: &home, Decide: &logpb.Decide{Id: id, Participants: []uint32{1, 4}, CompareFailed: true}}

	entries["restore"] = &logpb.Entry{Groups: []*logpb.Group{group(0,
		slotStepCommand(logpb.SlotStep_KIND_CLOSE, new(slot.Set)), slotStepCommand(logpb.SlotStep_KIND_OPEN, slot.SetOf(1, 2, 3)),
		importCommand(store.Version{Key: []byte("key"), Value: []byte("value"), CreateRevision: 7, ModRevision: 8, Version: 9}),
		holdHistoryCommand(5, 6, 7000), &logpb.Command{Op: &logpb.Command_HoldHistory{HoldHistory: &logpb.HoldHistory{Id: 5, Term: 3}}})}}

	adopt := slotStepCommand(logpb.SlotStep_KIND_ADOPT, slot.SetOf(1, 2, 3))
	adopt.GetSlotStep().Layout = 1 << 38
	entries["slots-adopt"] = &logpb.Entry{Groups: []*logpb.Group{group(0, adopt)}}

	rejected := &logpb.Decide{Id: id, Rejections: &logpb.BranchRejections{Then: uint32(LeaseNotFound), Otherwise: uint32(TooManyKeys)}}
	entries["per-branch"] = &logpb.Entry{Groups: []*logpb.Group{group(0,
		&logpb.Command{Op: &logpb.Command_Prepare{Prepare: &logpb.Prepare{Id: id, Age: &logpb.Age{Revision: 8}, Txn: &logpb.Txn{}, PerBranch: true}}},
		&logpb.Command{Op: &logpb.Command_Txn{Txn: &logpb.Txn{Decide: rejected}}},
	)}}

	closing := &logpb.Prepare{Id: id, Age: &logpb.Age{Revision: 8}, Txn: &logpb.Txn{}, CloseAttachments: true}
	entries["close-attachments"] = &logpb.Entry{Groups: []*logpb.Group{group(0, &logpb.Command{Op: &logpb.Command_Prepare{Prepare: closing}})}}

	bounded := &logpb.LockOp{Op: &logpb.LockOp_Update{Update: &logpb.LockUpdate{Token: 7, Bounded: true}}}
	entries["bounded-lock-update"] = &logpb.Entry{Groups: []*logpb.Group{group(0, lockCommand("name", bounded))}}

	copied := put("key", "value")
	copied.GetPut().Version = 7
	grantCopy := &logpb.LeaseOp{Op: &logpb.LeaseOp_Grant{Grant: &logpb.LeaseGrant{TtlMs: 1000, Copy: true}}}
	entries["memo"] = &logpb.Entry{Groups: []*logpb.Group{group(0,
		&logpb.Command{Op: &logpb.Command_Settle{Settle: &logpb.Settle{ClientId: 42, Seq: 1<<64 - 1, FirstRev: 9, Memo: []uint64{7, 8}}}},
		&logpb.Command{Op: &logpb.Command_Settle{Settle: &logpb.Settle{ClientId: 42, Seq: 1, FirstRev: 9, Peek: true}}},
	)}}
	entries["succession"] = &logpb.Entry{
		LeaseIdsFromRevisions: true,
		Groups:                []*logpb.Group{group(0, copied, &logpb.Command{Op: &logpb.Command_Lease{Lease: grantCopy}})},
	}

	entries["txn-decide"] = &logpb.Entry{Groups: []*logpb.Group{group(42, &logpb.Command{Seq: 2, Op: &logpb.Command_Txn{Txn: decide}})}}
	entries["txn-parts"] = &logpb.Entry{Groups: []*logpb.Group{group(0,
		&logpb.Command{Op: &logpb.Command_Prepare{Prepare: &logpb.Prepare{
			Id:    id,
			Floor: 40,
			Age:   &logpb.Age{Revision: 8, ClientId: 42, Seq: 2},
			Txn:   part,
		}}},
		&logpb.Command{Op: &logpb.Command_Resolve{Resolve: &logpb.Resolve{Id: id, Floor: 41, Committed: true, Otherwise: true, Revision: 99}}},
		&logpb.Command{Op: &logpb.Command_Forget{Forget: &logpb.Forget{Ids: []*logpb.TxnID{id}}}},
	)}}

	entries["leases"] = &logpb.Entry{Groups: []*logpb.Group{group(0,
		leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Grant{Grant: &logpb.LeaseGrant{Slot: 9, TtlMs: 5000}}}),
		leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_End{End: &logpb.LeaseEnd{Leases: []uint64{9<<50 | 1, 9<<50 | 2}, Term: 7}}}),
		leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_RegisterSlot{RegisterSlot: &logpb.LeaseRegisterSlot{Lease: 9<<50 | 1, Slot: 70}}}),
		leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Attach{Attach: &logpb.LeaseAttach{Lease: 9<<50 | 1, Slot: 70, Term: 7}}}),
		leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Drop{Drop: &logpb.LeaseDrop{Slots: []*logpb.LeaseSlot{{Lease: 9<<50 | 1, Slot: 70}}, Limit: 100}}}),
		leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Forget{Forget: &logpb.LeaseForget{Leases: []uint64{9<<50 | 1}}}}),
	)}}

	entries["locks"] = &logpb.Entry{Groups: []*logpb.Group{group(42,
		lockCommand("name", &logpb.LockOp{Op: &logpb.LockOp_Acquire{Acquire: &logpb.LockAcquire{
			Lease:     9<<50 | 1,
			Owner:     []byte("owner"),
			Shared:    true,
			Limit:     3,
			NoWait:    true,
			Reentrant: true,
			Value:     []byte("value"),
			DelayMs:   8,
		}}}),
		lockCommand("name", &logpb.LockOp{Op: &logpb.LockOp_Release{Release: &logpb.LockRelease{Token: 1 << 39, Force: true}}}),
		lockCommand("name", &logpb.LockOp{Op: &logpb.LockOp_Update{Update: &logpb.LockUpdate{Token: 1 << 39, Value: []byte("other")}}}),
		lockCommand("name", &logpb.LockOp{Op: &logpb.LockOp_EndDelay{EndDelay: &logpb.LockEndDelay{Since: 1 << 38}}}),
	)}}

	counter := increment("key", -5)
	counter.GetPut().Ttl = &logpb.KeyTTL{TtlMs: 5000, Owner: 3, OwnerLimit: new(uint32(9))}
	entries["increment-ttl"] = &logpb.Entry{Groups: []*logpb.Group{group(42, counter)}}
	outOfBounds := &logpb.BranchRejections{Then: uint32(OutOfBounds), ThenIncrement: 1, Otherwise: uint32(Overflow), OtherwiseIncrement: 3}
	entries["counters"] = &logpb.Entry{Groups: []*logpb.Group{group(42,
		txn(nil, nil, writesOf(boundedIncrement(2, "key", -1))),
		&logpb.Command{Op: &logpb.Command_Txn{Txn: &logpb.Txn{Decide: &logpb.Decide{Id: id, Rejections: outOfBounds}}}},
		&logpb.Command{Op: &logpb.Command_Txn{Txn: &logpb.Txn{Slot: &home, Redirect: 2}}},
	)}}
	keepTTL, keepValue := put("key", "value"), put("key", "")
	keepTTL.GetPut().KeepTtl = true
	keepValue.GetPut().KeepValue = true
	entries["stored-ttl"] = &logpb.Entry{ClockMs: 70_000, Groups: []*logpb.Group{group(0,
		keepTTL, keepValue, expireCommand("a", "b"), grantForKeysCommand(9<<50|2),
		leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Drop{Drop: &logpb.LeaseDrop{Slots: []*logpb.LeaseSlot{{Lease: 9<<50 | 1, Expired: true}}}}}),
		&logpb.Command{Op: &logpb.Command_CopySlots{CopySlots: &logpb.CopySlots{Versions: []*logpb.Version{
			{Key: []byte("key"), Expiry: &logpb.Expiry{TtlMs: 5000, LeftMs: -7, Owner: 3}},
			{Key: []byte("old"), Deleted: true, Expired: true},
		}}}},
	)}}
	entries["lease-owners"] = &logpb.Entry{Groups: []*logpb.Group{group(42,
		leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Grant{Grant: &logpb.LeaseGrant{Slot: 9, TtlMs: 5000, Owner: 3}}}),
		leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Attach{Attach: &logpb.LeaseAttach{Lease: 9<<50 | 1, Slot: 70, Term: 7, Owner: 3}}}),
		lockCommand("name", &logpb.LockOp{Op: &logpb.LockOp_Acquire{Acquire: &logpb.LockAcquire{TtlMs: 5000, LeaseOwner: 3}}}),
	)}}

	withdrawal := &logpb.LockRelease{Token: 1 << 39, AllIfWaiting: true, KeepIfGranted: true}
	entries["lock-withdrawal"] = &logpb.Entry{Groups: []*logpb.Group{group(42,
		lockCommand("name", &logpb.LockOp{Op: &logpb.LockOp_Release{Release: withdrawal}}),
	)}}

	eviction := &logpb.LockRelease{Force: true, ForceEndsLeases: true}
	entries["lock-eviction"] = &logpb.Entry{Groups: []*logpb.Group{group(42,
		lockCommand("name", &logpb.LockOp{Op: &logpb.LockOp_Release{Release: eviction}}),
	)}}

	entries["group-fenced"] = &logpb.Entry{Groups: []*logpb.Group{{
		ClientId: 42,
		Commands: []*logpb.Command{{Seq: 12, Op: put("key", "value").Op}},
		Fences:   &logpb.GroupFences{Local: []*logpb.Fence{{Name: []byte("name"), Token: 1 << 39}}, HeldInTerm: 7, Lost: true},
	}}}

	fenced := &logpb.Txn{Fences: []*logpb.Fence{{Name: []byte("name"), Token: 1 << 39}}, Then: part.Then, Slot: &home}
	entries["txn-fenced"] = &logpb.Entry{Groups: []*logpb.Group{group(42, &logpb.Command{Seq: 3, Op: &logpb.Command_Txn{Txn: fenced}})}}

	layout := uint64(1 << 38)
	ranged := delRange("a", "b", 9)
	ranged.GetDeleteRange().Layout = &layout
	late := addAttachmentCommand(9<<50|1, "key", 7)
	late.GetLease().GetAttach().Layout = layout
	entries["slots"] = &logpb.Entry{Groups: []*logpb.Group{group(0,
		&logpb.Command{Op: &logpb.Command_CopySlots{CopySlots: &logpb.CopySlots{
			Move:              4,
			Piece:             1,
			Slots:             slot.SetOf(1, 2, 3)[:],
			UpTo:              1 << 37,
			Cursor:            []byte("next"),
			ReplaceRecords:    true,
			DedupeFloor:       1 << 36,
			CompactedRevision: 1 << 35,
			Versions: []*logpb.Version{
				{Key: []byte("key"), Value: []byte("value"), CreateRevision: 7, ModRevision: 8, Version: 2, Lease: 9<<50 | 1},
				{Key: []byte("old"), ModRevision: 9, Deleted: true},
			},
			Records: []*logpb.SlotRecord{{Kind: logpb.SlotRecord_KIND_LEASE, Key: []byte("n"), Value: []byte("12345678")}},
		}}},
		&logpb.Command{Op: &logpb.Command_Prepare{Prepare: &logpb.Prepare{Id: id, Age: &logpb.Age{Revision: 8}, Txn: &logpb.Txn{}, Slots: slot.SetOf(1, 2, 3)[:]}}},
		&logpb.Command{Op: &logpb.Command_Txn{Txn: &logpb.Txn{Decide: decide.Decide, Take: &logpb.TakeSlots{Move: 4, Pieces: 1}, Layout: &layout}}},
		&logpb.Command{Op: &logpb.Command_PurgeSlots{PurgeSlots: &logpb.PurgeSlots{Limit: 100, Move: 4}}},
		leaseCommand(LeaseExpire{Leases: []uint64{9<<50 | 1}, Term: 7, LayoutRevision: layout}.Op()), late, ranged,
	)}}

	entries["lease-checkpoints"] = &logpb.Entry{Groups: []*logpb.Group{group(0,
		leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Checkpoint{Checkpoint: &logpb.LeaseCheckpoint{
			Term:    7,
			Layout:  layout,
			ClockMs: 90_000,
			Set:     []*logpb.LeaseElapsed{{Lease: 9<<50 | 1, ElapsedMs: 30_000}},
			Clear:   []uint64{9<<50 | 2},
		}}}),
		leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_DiscardCheckpoints{DiscardCheckpoints: &logpb.LeaseDiscardCheckpoints{}}}),
	)}}

	entries["slots-overwrite"] = &logpb.Entry{Groups: []*logpb.Group{group(0, &logpb.Command{Op: &logpb.Command_CopySlots{
		CopySlots: &logpb.CopySlots{Move: 4, Piece: 1, Slots: slot.SetOf(1, 2, 3)[:], CompactedRevision: 1 << 35, Overwrite: true},
	}})}}
	entries["resolve-after-recovery"] = &logpb.Entry{Groups: []*logpb.Group{group(0,
		&logpb.Command{Op: &logpb.Command_Resolve{Resolve: &logpb.Resolve{Id: id, Generation: 1 << 39}}},
	)}}
	entries["revision-ages"] = &logpb.Entry{RevisionAges: &logpb.RevisionAges{Samples: []*logpb.RevisionAge{
		{Revision: 1 << 38, AgeMs: 600_000}, {Revision: 1 << 39},
	}}}
	entries["named-jobs"] = &logpb.Entry{Groups: []*logpb.Group{group(0,
		&logpb.Command{Op: &logpb.Command_Txn{Txn: &logpb.Txn{Compares: []*logpb.Compare{
			{Key: []byte("a"), Relation: logpb.Relation_RELATION_EQUAL, Target: &logpb.Compare_ModRevision{ModRevision: 5}, Guard: true},
		}}}},
		&logpb.Command{Op: &logpb.Command_Take{Take: &logpb.Take{Prefix: []byte("queue/{a}/"), Count: 1, Timer: &logpb.KeyTTL{TtlMs: 1000}, UpdateNames: true}}},
	)}}
	entries["take-parts"] = &logpb.Entry{Groups: []*logpb.Group{group(0, &logpb.Command{Op: &logpb.Command_Take{Take: &logpb.Take{
		Timer:       &logpb.KeyTTL{TtlMs: 1000},
		MaxInFlight: 5,
		Slot:        new(uint32(0)),
		Parts:       []*logpb.TakePart{{Prefix: []byte("queue/{a}/"), Count: 2, EndedBuckets: []string{"7f"}}},
	}}})}}
	entries["put-leased"] = &logpb.Entry{Groups: []*logpb.Group{group(0, leased, del("x")), group(1)}}

	for _, e := range entries {
		e.Term, e.BaseRevision = 7, 1<<40
	}
	return entries
}

// Entries in the formats of all releases are decoded correctly. Those in the newest format are also still encoded to the
// same bytes.
func TestGoldenEntries(t *testing.T) {
	for format := 1; format <= entryFormat; format++ {
		for name, want := range goldenEntries() {
			text := golden.File(t, fmt.Sprintf("entry-%d-%s.txt", format, name), func() []byte {
				return fmt.Appendf(nil, "%x\n", encode(t, want))
			})
			data, err := hex.DecodeString(strings.TrimSpace(string(text)))
			if err != nil {
				t.Fatal(err)
			}
			var got logpb.Entry
			if err := Decode(data, &got); err != nil || !proto.Equal(&got, want) {
				t.Errorf("%s decodes as\n%v, want\n%v: %v", name, &got, want, err)
			}
			if format == entryFormat && !bytes.Equal(encode(t, want), data) {
				t.Errorf("%s is encoded as\n%x, want\n%s", name, encode(t, want), text)
			}
		}
	}
}

// A snapshot and a log in the formats of all releases: the snapshot can be installed, and its content is equal to the
// result of applying the log, and to a dump from the time of the release.
func TestGoldenSnapshot(t *testing.T) {
	const logFormat, format = 1, 3 // format versions of the entries and of the store's data files
	data := golden.File(t, fmt.Sprintf("log-%d.gz", logFormat), func() []byte {
		return packLogs(newGenerator(rand.New(rand.NewPCG(1, 1))).logs(80))
	})
	logs := unpackLogs(t, data)
	applied := newReplica(t, 0)
	applied.applyLogs(t, logs)

	stream := golden.File(t, fmt.Sprintf("snapshot-%d.gz", format), func() []byte {
		takeSnapshot(t, applied, applied.store.AppliedIndex(), logs[len(logs)-1].Term)
		_, source, err := applied.store.OpenSnapshot()
		if err != nil {
			t.Fatal(err)
		}
		defer source.Close()
		data, err := io.ReadAll(source)
		if err != nil {
			t.Fatal(err)
		}
		return data
	})

	installed := newReplica(t, 0)
	last := logs[len(logs)-1]
	sink, err := installed.snapshots.Create(raft.SnapshotVersionMax, last.Index, last.Term, raft.Configuration{}, 0, nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := sink.Write(stream); err != nil {
		t.Fatal(err)
	}
	if err := sink.Close(); err != nil {
		t.Fatal(err)
	}

	_, source, err := installed.snapshots.Open(sink.ID())
	if err != nil {
		t.Fatal(err)
	}
	defer source.Close()
	if err := installed.fsm.Restore(source); err != nil {
		t.Fatal(err)
	}

	if got, want := installed.digest(t), applied.digest(t); got != want {
		t.Errorf("the snapshot holds\n%+v, the log leads to\n%+v", got, want)
	}
	golden.CompareText(t, fmt.Sprintf("snapshot-%d.txt", format), dumpStore(t, installed.store))
	installed.checkFile(t)
}

// packLogs encodes logs: index, term, type and length as uvarints, then the data.
func packLogs(logs []*raft.Log) []byte {
	var out []byte
	for _, l := range logs {
		for _, n := range []uint64{l.Index, l.Term, uint64(l.Type), uint64(len(l.Data))} {
			out = binary.AppendUvarint(out, n)
		}
		out = append(out, l.Data...)
	}
	return out
}

func unpackLogs(t *testing.T, data []byte) []*raft.Log {
	t.Helper()
	var logs []*raft.Log
	for r := bytes.NewReader(data); r.Len() > 0; {
		var head [4]uint64
		for i := range head {
			n, err := binary.ReadUvarint(r)
			if err != nil {
				t.Fatal(err)
			}
			head[i] = n
		}
		l := &raft.Log{Index: head[0], Term: head[1], Type: raft.LogType(head[2]), Data: make([]byte, head[3])}
		if _, err := io.ReadFull(r, l.Data); err != nil {
			t.Fatal(err)
		}
		logs = append(logs, l)
	}
	return logs
}

// dumpStore returns the watermarks of a store as text, and its keys at several revisions.
func dumpStore(t *testing.T, st *store.Store) string {
	t.Helper()
	var out strings.Builder
	s := st.State()
	fmt.Fprintf(&out, "applied index %d, term %d\nrevision %d, bound %d, dedupe floor %d, keep since %d\nconfiguration of index %d, %d slots\n",
		s.AppliedIndex, s.AppliedTerm, s.Revision, s.MaxClosedRevision, s.DedupeFloor, s.CompactedRevision, s.ConfigurationIndex, s.Slots.Len())

	const parts, first = 3, 1 << 40 // the generator's revisions begin there
	for i := range uint64(parts) {
		rev := s.Revision - i*(s.Revision-first)/parts
		fmt.Fprintf(&out, "at revision %d\n", rev)
		page, err := st.Range(context.Background(), store.RangeOptions{Revision: rev})
		if err != nil || page.More {
			t.Fatal(page.More, err)
		}
		for _, v := range page.Versions {
			fmt.Fprintf(&out, "  %q: created %d, modified %d, version %d, lease %d, value %q\n",
				v.Key, v.CreateRevision, v.ModRevision, v.Version, v.Lease, strings.TrimRight(string(v.Value), "0"))
		}
	}
	return out.String()
}
