package fsm

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

var ctx = context.Background()

// machine is a state machine with a real store, to which the test applies entries.
type machine struct {
	t        testing.TB
	path     string
	store    *store.Store
	fsm      *FSM
	failures []error

	logs         []*raft.Log
	index        uint64 // index of the last log record
	term         uint64
	nextRevision uint64 // base of the next entry
	clockMs      uint64 // lease clock of the next entry; 0 is an entry from before feature level 6
}

// newMachine returns a machine that owns all slots.
func newMachine(t testing.TB) *machine {
	m := newMachineWithoutSlots(t)
	m.apply(m.entry(group(0, initSlotsCommand(slot.FullSet()))))
	return m
}

// newMachineWithoutSlots returns a machine that has applied nothing.
func newMachineWithoutSlots(t testing.TB) *machine {
	m := &machine{t: t, path: filepath.Join(t.TempDir(), "data.db"), term: 1, nextRevision: 1000}
	m.open()
	t.Cleanup(func() {
		if m.store != nil {
			m.store.Close()
		}
	})
	return m
}

func openStore(t testing.TB, path string) *store.Store {
	t.Helper()
	st, err := store.Open(store.Config{Path: path, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	return st
}

func (m *machine) open() {
	m.t.Helper()
	m.store = openStore(m.t, m.path)
	m.fsm = New(Config{
		Shard:     1,
		Store:     m.store,
		Logger:    slog.New(slog.DiscardHandler),
		OnFailure: func(err error) { m.failures = append(m.failures, err) },
	})
}

// reopen closes the store and opens it again, as after a crash: everything since the last checkpoint is lost.
func (m *machine) reopen() {
	m.t.Helper()
	if err := m.store.Close(); err != nil {
		m.t.Fatal(err)
	}
	m.open()
}

func (m *machine) checkpoint() {
	m.t.Helper()
	if err := m.store.Checkpoint(ctx); err != nil {
		m.t.Fatal(err)
	}
	m.logs = nil
}

// crash is like reopen, but then applies the log since the last checkpoint again.
func (m *machine) crash() {
	m.t.Helper()
	before := m.digest()
	m.reopen()
	for _, log := range m.logs {
		if result := m.applyLog(log); result.Err != nil && !errors.Is(result.Err, ErrAlreadyApplied) {
			m.t.Fatalf("apply entry %d again: %v", log.Index, result.Err)
		}
	}
	if after := m.digest(); after != before {
		m.t.Errorf("after a crash the state is\n%+v, it was\n%+v", after, before)
	}
}

// entry returns an entry of the current term with the next base.
func (m *machine) entry(groups ...*logpb.Group) *logpb.Entry {
	e := &logpb.Entry{Term: m.term, BaseRevision: m.nextRevision, ClockMs: m.clockMs, Groups: groups}
	for _, g := range groups {
		m.nextRevision += uint64(len(g.Commands))
	}
	return e
}

// nextLog returns the next log record.
func (m *machine) nextLog(data []byte) *raft.Log {
	m.index++
	m.logs = append(m.logs, &raft.Log{Index: m.index, Term: m.term, Type: raft.LogCommand, Data: data})
	return m.logs[len(m.logs)-1]
}

// apply applies an entry, which must not stop the state machine.
func (m *machine) apply(e *logpb.Entry) *Result {
	m.t.Helper()
	result := m.applyLog(m.nextLog(encode(m.t, e)))
	if result.Err != nil {
		m.t.Fatalf("apply: %v", result.Err)
	}
	return result
}

func (m *machine) applyLog(log *raft.Log) *Result {
	return m.fsm.Apply(log).(*Result)
}

// applyGroup applies the commands of one client message in a separate entry.
func (m *machine) applyGroup(g *logpb.Group) []Outcome {
	m.t.Helper()
	result := m.apply(m.entry(g))
	if result.Void != NotVoid {
		m.t.Fatalf("entry is void: %v", result.Void)
	}
	return result.GroupOutcomes[0]
}

func (m *machine) get(key string) (store.Version, bool) {
	m.t.Helper()
	v, ok, err := m.store.Get(m.t.Context(), []byte(key), 0)
	if err != nil {
		m.t.Fatal(err)
	}
	return v, ok
}

// wantValue checks the value of a key; "" means that the key must not exist.
func (m *machine) wantValue(key, want string) {
	m.t.Helper()
	if v, ok := m.get(key); string(v.Value) != want || ok != (want != "") {
		m.t.Errorf("%s = %q, %v, want %q", key, v.Value, ok, want)
	}
}

func (m *machine) digest() Digest {
	m.t.Helper()
	d, err := m.fsm.Digest(ctx)
	if err != nil {
		m.t.Fatal(err)
	}
	return d
}

func encode(t testing.TB, e *logpb.Entry) []byte {
	t.Helper()
	data, err := Encode(e)
	if err != nil {
		t.Fatal(err)
	}
	return data
}

func group(client uint64, commands ...*logpb.Command) *logpb.Group {
	return &logpb.Group{ClientId: client, Commands: commands}
}

// attemptGroup returns a message with one command that was first sent at revision firstRev.
func attemptGroup(client, seq, firstRev uint64, c *logpb.Command) *logpb.Group {
	c.Seq = seq
	return &logpb.Group{ClientId: client, FirstRev: firstRev, Commands: []*logpb.Command{c}}
}

func put(key, value string) *logpb.Command {
	return &logpb.Command{Op: &logpb.Command_Put{Put: &logpb.Put{Key: []byte(key), Value: []byte(value)}}}
}

func putIf(key, value string, rev uint64) *logpb.Command {
	c := put(key, value)
	c.GetPut().IfRevision = &rev
	return c
}

func del(key string) *logpb.Command {
	return &logpb.Command{Op: &logpb.Command_Delete{Delete: &logpb.Delete{Key: []byte(key)}}}
}

func delIf(key string, rev uint64) *logpb.Command {
	c := del(key)
	c.GetDelete().IfRevision = &rev
	return c
}

func delRange(start, end string, limit uint32) *logpb.Command {
	return &logpb.Command{Op: &logpb.Command_DeleteRange{DeleteRange: &logpb.DeleteRange{
		Start: []byte(start),
		End:   []byte(end),
		Limit: limit,
	}}}
}

func settleCommand(client, seq, firstRev uint64, key string) *logpb.Command {
	return &logpb.Command{Op: &logpb.Command_Settle{Settle: &logpb.Settle{
		ClientId: client,
		Seq:      seq,
		FirstRev: firstRev,
		Slot:     uint32(slot.Of([]byte(key))),
	}}}
}

func initSlotsCommand(set *slot.Set) *logpb.Command {
	return &logpb.Command{Op: &logpb.Command_SlotStep{SlotStep: &logpb.SlotStep{
		Kind: logpb.SlotStep_KIND_INIT, Slots: set[:]}}}
}

func wantCode(t testing.TB, o Outcome, code Code) {
	t.Helper()
	if o.Code != code {
		t.Errorf("outcome is %v, want %v: %+v", o.Code, code, o)
	}
}

func numberedKey(i int) string { return fmt.Sprintf("key-%05d", i) }

func leaseCommand(op *logpb.LeaseOp) *logpb.Command {
	return &logpb.Command{Op: &logpb.Command_Lease{Lease: op}}
}

func lockCommand(name string, op *logpb.LockOp) *logpb.Command {
	op.Name = []byte(name)
	return &logpb.Command{Op: &logpb.Command_Lock{Lock: op}}
}
