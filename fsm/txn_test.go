package fsm

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

func compareOf(key string, relation logpb.Relation) *logpb.Compare {
	return &logpb.Compare{Key: []byte(key), Relation: relation}
}

// parseRelation parses an operator such as "=".
func parseRelation(s string) logpb.Relation {
	return map[string]logpb.Relation{
		"=": logpb.Relation_RELATION_EQUAL, "!=": logpb.Relation_RELATION_NOT_EQUAL,
		"<": logpb.Relation_RELATION_LESS, ">": logpb.Relation_RELATION_GREATER,
	}[s]
}

func ifVersion(key, relates string, n uint64) *logpb.Compare {
	c := compareOf(key, parseRelation(relates))
	c.Target = &logpb.Compare_Version{Version: n}
	return c
}

func ifValue(key, relates, value string) *logpb.Compare {
	c := compareOf(key, parseRelation(relates))
	c.Target = &logpb.Compare_Value{Value: []byte(value)}
	return c
}

func ifModRevision(key, relates string, rev uint64) *logpb.Compare {
	c := compareOf(key, parseRelation(relates))
	c.Target = &logpb.Compare_ModRevision{ModRevision: rev}
	return c
}

func ifUnchanged(start, end string, since uint64, count ...uint64) *logpb.Compare {
	u := &logpb.Unchanged{End: []byte(end), Since: since}
	if len(count) > 0 {
		u.Count = &count[0]
	}
	return &logpb.Compare{Key: []byte(start), Target: &logpb.Compare_Unchanged{Unchanged: u}}
}

// writesOf converts commands to the writes of a branch.
func writesOf(commands ...*logpb.Command) (writes []*logpb.Write) {
	for _, c := range commands {
		w := new(logpb.Write)
		switch op := c.Op.(type) {
		case *logpb.Command_Put:
			w.Op = &logpb.Write_Put{Put: op.Put}
		case *logpb.Command_Delete:
			w.Op = &logpb.Write_Delete{Delete: op.Delete}
		case *logpb.Command_DeleteRange:
			w.Op = &logpb.Write_DeleteRange{DeleteRange: op.DeleteRange}
		}
		writes = append(writes, w)
	}
	return writes
}

func txn(compares []*logpb.Compare, then, otherwise []*logpb.Write) *logpb.Command {
	return &logpb.Command{Op: &logpb.Command_Txn{Txn: &logpb.Txn{Compares: compares, Then: then, Otherwise: otherwise}}}
}

func compareList(compares ...*logpb.Compare) []*logpb.Compare { return compares }

// TestCompares tests each kind of compare, for a key that exists and for one that does not.
func TestCompares(t *testing.T) {
	m := newMachine(t)
	m.applyGroup(group(0, put("a", "old")))
	rev := m.applyGroup(group(0, put("a", "m"), put("other", "")))[0].Revision
	lease := m.applyGroup(group(0, leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Grant{Grant: &logpb.LeaseGrant{TtlMs: 1000}}})))[0].Lease
	leased := put("leased", "")
	leased.GetPut().Lease = lease
	m.applyGroup(group(0, leased))

	ifCreated := func(key, relates string, rev uint64) *logpb.Compare {
		c := compareOf(key, parseRelation(relates))
		c.Target = &logpb.Compare_CreateRevision{CreateRevision: rev}
		return c
	}
	ifLease := func(key string, id uint64) *logpb.Compare {
		c := compareOf(key, parseRelation("="))
		c.Target = &logpb.Compare_Lease{Lease: id}
		return c
	}
	v, _ := m.get("a")
	created := v.CreateRevision

	for _, c := range []struct {
		name     string
		compares []*logpb.Compare
		want     bool
	}{
		{"nothing", nil, true},
		{"equal value", compareList(ifValue("a", "=", "m")), true},
		{"another value", compareList(ifValue("a", "=", "old")), false},
		{"not a value", compareList(ifValue("a", "!=", "old")), true},
		{"not this value", compareList(ifValue("a", "!=", "m")), false},
		{"less", compareList(ifValue("a", "<", "n")), true},
		{"not less", compareList(ifValue("a", "<", "m")), false},
		{"greater", compareList(ifValue("a", ">", "l")), true},
		{"not greater", compareList(ifValue("a", ">", "m")), false},
		{"empty value", compareList(ifValue("other", "=", "")), true},
		{"no key, no value", compareList(ifValue("none", "=", "")), false},
		{"no key, not a value", compareList(ifValue("none", "!=", "x")), false},
		{"version", compareList(ifVersion("a", "=", 2)), true},
		{"older version", compareList(ifVersion("a", ">", 2)), false},
		{"exists", compareList(ifVersion("a", ">", 0)), true},
		{"is missing", compareList(ifVersion("none", "=", 0)), true},
		{"is not missing", compareList(ifVersion("a", "=", 0)), false},
		{"modified", compareList(ifModRevision("a", "=", rev)), true},
		{"modified later", compareList(ifModRevision("a", ">", rev)), false},
		{"never modified", compareList(ifModRevision("none", "=", 0)), true},
		{"created", compareList(ifCreated("a", "=", created)), true},
		{"created when modified", compareList(ifCreated("a", "=", rev)), false},
		{"lease", compareList(ifLease("leased", lease)), true},
		{"no lease", compareList(ifLease("a", 0)), true},
		{"another lease", compareList(ifLease("leased", lease+1)), false},
		{"both", compareList(ifVersion("a", "=", 2), ifValue("a", "=", "m")), true},
		{"not both", compareList(ifVersion("a", "=", 2), ifValue("a", "=", "x")), false},
		{"nor the other way round", compareList(ifValue("a", "=", "x"), ifVersion("a", "=", 2)), false},
		{"unchanged", compareList(ifUnchanged("a", "b", rev)), true},
		{"changed", compareList(ifUnchanged("a", "b", rev-1)), false},
		{"unchanged, as many", compareList(ifUnchanged("a", "b", rev, 1)), true},
		{"unchanged, not as many", compareList(ifUnchanged("a", "b", rev, 2)), false},
		{"nothing there", compareList(ifUnchanged("x", "", 0, 0)), true},
		{"all of it", compareList(ifUnchanged("", "", m.nextRevision, 3)), true},
		{"end is not in it", compareList(ifUnchanged("", "a", 0, 0)), true},
	} {
		o := m.applyGroup(group(0, txn(c.compares, writesOf(put("then", c.name)), writesOf(put("else", c.name)))))[0]
		code, key := OK, "then"
		if !c.want {
			code, key = ElseExecuted, "else"
		}
		wantCode(t, o, code)
		if v, _ := m.get(key); string(v.Value) != c.name || v.ModRevision != o.Revision {
			t.Errorf("%s: %s is %q at %d, outcome %+v", c.name, key, v.Value, v.ModRevision, o)
		}
		m.applyGroup(group(0, del("then"), del("else")))
	}
}

// TestTxnWritesAtOneRevision: all writes of a transaction have the same revision, and its outcome is recorded.
func TestTxnWritesAtOneRevision(t *testing.T) {
	m := newMachine(t)
	m.applyGroup(group(0, put("a", "1"), put("b", "1"), put("p/1", ""), put("p/2", ""), put("q", "")))
	command := txn(compareList(ifVersion("a", "=", 1)), writesOf(put("a", "2"), del("b"), put("c", "2"), delRange("p/", "p0", 0)), nil)
	first := m.applyGroup(attemptGroup(9, 1, m.nextRevision, command))[0]
	wantCode(t, first, OK)
	m.wantValue("a", "2")
	m.wantValue("b", "")
	for _, key := range []string{"p/1", "p/2"} {
		if _, ok := m.get(key); ok {
			t.Errorf("%s is there", key)
		}
	}
	for _, key := range []string{"a", "c"} {
		if v, _ := m.get(key); v.ModRevision != first.Revision {
			t.Errorf("%s is at %d, not %d", key, v.ModRevision, first.Revision)
		}
	}

	// Just below the revision of the transaction, the old value can be read.
	if v, ok, err := m.store.Get(t.Context(), []byte("b"), first.Revision-1); string(v.Value) != "1" || !ok || err != nil {
		t.Errorf("b before: %q, %v, %v", v.Value, ok, err)
	}

	m.checkpoint()
	m.reopen()
	m.applyGroup(group(0, put("a", "3")))
	retry := m.applyGroup(attemptGroup(9, 1, m.nextRevision-1, command))[0]
	if !retry.Repeated || retry.Revision != first.Revision || retry.Code != OK {
		t.Errorf("again: %+v, at first %+v", retry, first)
	}
	m.wantValue("a", "3")

	other := m.applyGroup(attemptGroup(9, 2, m.nextRevision, command))[0]
	wantCode(t, other, ElseExecuted)
	if retry := m.applyGroup(attemptGroup(9, 2, m.nextRevision-1, command))[0]; !retry.Repeated || retry.Code != ElseExecuted || retry.Revision != other.Revision {
		t.Errorf("again: %+v, at first %+v", retry, other)
	}
	settled := m.applyGroup(group(0, settleCommand(9, 2, m.nextRevision-1, "a")))[0]
	if settled.Code != ElseExecuted || settled.Revision != other.Revision {
		t.Errorf("settled: %+v", settled)
	}
}

// TestInvalidTxnRejected: an invalid combination of writes has no effect at all.
func TestInvalidTxnRejected(t *testing.T) {
	m := newMachine(t)
	m.applyGroup(group(0, put("a", "1"), put("b", "1")))
	for name, branch := range map[string][]*logpb.Write{
		"a key put twice":             writesOf(put("a", "2"), put("b", "2"), put("a", "3")),
		"a key put and deleted":       writesOf(put("a", "2"), del("a")),
		"a key put in a range":        writesOf(delRange("a", "b", 0), put("a", "2")),
		"a key put in an open range":  writesOf(put("c", "2"), delRange("b", "", 0)),
		"ranges that overlap":         writesOf(delRange("a", "c", 0), delRange("b", "d", 0)),
		"two open ranges":             writesOf(delRange("b", "", 0), delRange("c", "", 0)),
		"a key that is empty":         writesOf(put("b", "2"), put("", "2")),
		"a key that is far too large": writesOf(put("b", "2"), put(strings.Repeat("k", 10<<10), "2")),
	} {
		for _, command := range []*logpb.Command{txn(nil, branch, nil), txn(nil, nil, branch)} {
			if o := m.applyGroup(group(0, command))[0]; o.Code != Invalid || o.Revision != 0 {
				t.Errorf("%s: %+v", name, o)
			}
		}
	}
	m.wantValue("a", "1")
	m.wantValue("b", "1")

	wantCode(t, m.applyGroup(group(0, txn(nil, writesOf(put("x", "2"), delRange("x", "x", 0), delRange("y", "x", 0)), nil)))[0], OK)
	wantCode(t, m.applyGroup(group(0, txn(nil, writesOf(delRange("a", "b", 0), put("b", "2"), del("b\x00"), delRange("b\x00\x00", "", 0)), nil)))[0], OK)
	m.wantValue("a", "")
	m.wantValue("b", "2")
}

// TestTxnOfManyKeys: the number of keys that deletes and compares of ranges read is limited.
func TestTxnOfManyKeys(t *testing.T) {
	m := newMachine(t)
	var puts []*logpb.Command
	for i := range MaxTxnKeys {
		puts = append(puts, put(numberedKey(i), ""))
	}
	m.applyGroup(group(0, puts...))

	command := txn(compareList(ifUnchanged("", numberedKey(1), m.nextRevision)), writesOf(put("a", "1"), delRange("key", "kez", 0)), nil)
	rejected := m.applyGroup(attemptGroup(9, 1, m.nextRevision, command))[0]
	wantCode(t, rejected, TooManyKeys)
	m.wantValue("a", "")
	if _, ok := m.get(numberedKey(7)); !ok {
		t.Error("a key is gone")
	}

	m.applyGroup(group(0, del(numberedKey(0))))
	wantCode(t, m.applyGroup(attemptGroup(9, 1, m.nextRevision-1, command))[0], OK) // TooManyKeys was not recorded
	if m.store.Stats().Keys != 1 {
		t.Errorf("%d keys are left", m.store.Stats().Keys)
	}

	m.applyGroup(group(0, puts...))
	m.applyGroup(group(0, put("one more", "")))
	wantCode(t, m.applyGroup(group(0, txn(compareList(ifUnchanged("", "", m.nextRevision)), nil, nil)))[0], TooManyKeys)
	// The first compare is false.
	wantCode(t, m.applyGroup(group(0, txn(compareList(ifVersion("a", "=", 9), ifUnchanged("", "", m.nextRevision)), nil, nil)))[0], ElseExecuted)
}

// TestTxnWithOwnKeyLimit: the limit in a command replaces MaxTxnKeys, and an attempt that was rejected can be repeated with a
// higher one. Its retries then get that outcome, whatever their limit.
func TestTxnWithOwnKeyLimit(t *testing.T) {
	const keys = MaxTxnKeys + 2
	m := newMachine(t)
	var puts []*logpb.Command
	for i := range keys {
		puts = append(puts, put(numberedKey(i), ""))
	}
	m.applyGroup(group(0, puts...))

	firstTry := m.nextRevision
	deleteAll := func(maxKeys *uint32, want Code, wantKeys int) {
		t.Helper()
		command := txn(nil, writesOf(delRange("key", "kez", 0)), nil)
		command.GetTxn().MaxKeys = maxKeys
		wantCode(t, m.applyGroup(attemptGroup(9, 1, firstTry, command))[0], want)
		if got := int(m.store.Stats().Keys); got != wantKeys {
			t.Fatalf("%d keys are left, want %d", got, wantKeys)
		}
	}
	deleteAll(nil, TooManyKeys, keys)
	deleteAll(new(uint32(keys-1)), TooManyKeys, keys)
	deleteAll(new(uint32(keys)), OK, 0)

	m.applyGroup(group(0, puts...))
	deleteAll(nil, OK, keys)
}

// TestTxnNeedsOwnedSlots: a transaction is executed only if the shard owns the slots of all its keys. In ranges, only
// the owned keys matter.
func TestTxnNeedsOwnedSlots(t *testing.T) {
	m := newMachineWithoutSlots(t)
	owned, foreign := "mine", "theirs"
	m.applyGroup(group(0, initSlotsCommand(slot.SetOf(slot.Of([]byte(owned)), slot.Of([]byte("also mine"))))))
	in := func(c *logpb.Command, home string, read ...string) *logpb.Command {
		slotID := uint32(slot.Of([]byte(home)))
		c.GetTxn().Slot = &slotID
		for _, key := range read {
			c.GetTxn().Reads = append(c.GetTxn().Reads, &logpb.Read{Key: []byte(key)})
		}
		return c
	}

	for name, command := range map[string]*logpb.Command{
		"home":     in(txn(nil, nil, nil), foreign),
		"read":     in(txn(nil, writesOf(put(owned, "x")), nil), owned, foreign),
		"compared": in(txn(compareList(ifVersion(foreign, "=", 0)), writesOf(put(owned, "x")), nil), owned),
		"then":     in(txn(nil, writesOf(put(owned, "x"), put(foreign, "x")), nil), owned),
		"else":     in(txn(nil, writesOf(put(owned, "x")), writesOf(del(foreign))), owned),
	} {
		if o := m.applyGroup(attemptGroup(3, 1, m.nextRevision, command))[0]; o.Code != WrongShard {
			t.Errorf("%s: %+v", name, o)
		}
	}
	m.wantValue(owned, "")

	wantCode(t,
		m.applyGroup(attemptGroup(3, 1, m.nextRevision, in(txn(compareList(ifUnchanged("", "", 0, 0)), writesOf(put(owned, "x")), nil), owned, "also mine")))[0], OK)
	m.wantValue(owned, "x")
	wantCode(t, m.applyGroup(group(0, txn(nil, writesOf(delRange("", "", 0)), nil)))[0], OK) // belongs to no slot
	m.wantValue(owned, "")
}

// TestTxnModel compares random transactions with the same operations on a map.
func TestTxnModel(t *testing.T) {
	rng := seeded.Rand(t)
	m := newMachine(t)
	type version struct {
		value string
		mod   uint64
	}
	model := map[string]version{}
	key := func() string { return fmt.Sprintf("k%02d", rng.IntN(12)) }
	ranged := func(start, end string) (in []string) {
		for k := range model {
			if k >= start && (end == "" || k < end) {
				in = append(in, k)
			}
		}
		return in
	}

	for n := range 2000 {
		if rng.IntN(50) == 0 {
			m.checkpoint()
		}

		var compares []*logpb.Compare
		want := true
		for range rng.IntN(3) {
			k := key()
			switch rng.IntN(3) {
			case 0:
				relates := []string{"=", "!=", "<", ">"}[rng.IntN(4)]
				rev := model[key()].mod
				order := cmp.Compare(model[k].mod, rev)
				compares = append(compares, ifModRevision(k, relates, rev))
				want = want && map[string]bool{"=": order == 0, "!=": order != 0, "<": order < 0, ">": order > 0}[relates]
			case 1:
				compares = append(compares, ifVersion(k, ">", 0))
				_, ok := model[k]
				want = want && ok
			default:
				start := key()
				end := key()
				since := model[key()].mod
				in := ranged(start, end)
				count := uint64(max(0, len(in)-rng.IntN(2)))
				compares = append(compares, ifUnchanged(start, end, since, count))
				want = want && int(count) == len(in) && !slices.ContainsFunc(in, func(k string) bool { return model[k].mod > since })
			}
		}

		branch := func() (commands []*logpb.Command) {
			for range rng.IntN(4) {
				switch rng.IntN(4) {
				case 0:
					commands = append(commands, del(key()))
				case 1:
					commands = append(commands, delRange(key(), key(), 0))
				default:
					commands = append(commands, put(key(), fmt.Sprint(n)))
				}
			}
			return commands
		}

		then, otherwise := branch(), branch()
		o := m.applyGroup(group(0, txn(compares, writesOf(then...), writesOf(otherwise...))))[0]
		if CheckWrites(writesOf(then...)) != nil || CheckWrites(writesOf(otherwise...)) != nil {
			wantCode(t, o, Invalid)
			continue
		}

		code, chosen := OK, then
		if !want {
			code, chosen = ElseExecuted, otherwise
		}
		wantCode(t, o, code)
		for _, c := range chosen {
			switch op := c.Op.(type) {
			case *logpb.Command_Put:
				model[string(op.Put.Key)] = version{string(op.Put.Value), o.Revision}
			case *logpb.Command_Delete:
				delete(model, string(op.Delete.Key))
			case *logpb.Command_DeleteRange:
				for _, k := range ranged(string(op.DeleteRange.Start), string(op.DeleteRange.End)) {
					delete(model, k)
				}
			}
		}

		for i := range 12 {
			k := fmt.Sprintf("k%02d", i)
			v, ok := m.get(k)
			if have, exists := model[k]; exists != ok || (ok && (string(v.Value) != have.value || v.ModRevision != have.mod)) {
				t.Fatalf("after %d transactions %s is %q at %d, %v; want %v of %v", n+1, k, v.Value, v.ModRevision, ok, have, slices.Sorted(maps.Keys(model)))
			}
		}
	}
}

// TestTxnOfANewerVersion: a transaction that this version does not fully understand is not executed at all.
func TestTxnOfANewerVersion(t *testing.T) {
	strange := protowire.AppendVarint(protowire.AppendTag(nil, 99, protowire.VarintType), 1)
	for name, c := range map[string]struct {
		change func(*logpb.Txn)
		want   error
	}{
		"field":              {func(x *logpb.Txn) { x.ProtoReflect().SetUnknown(strange) }, ErrNewerVersion},
		"field of a compare": {func(x *logpb.Txn) { x.Compares[0].ProtoReflect().SetUnknown(strange) }, ErrNewerVersion},
		"field of a range":   {func(x *logpb.Txn) { x.Compares[1].GetUnchanged().ProtoReflect().SetUnknown(strange) }, ErrNewerVersion},
		"field of a write":   {func(x *logpb.Txn) { x.Then[0].ProtoReflect().SetUnknown(strange) }, ErrNewerVersion},
		"field of a put":     {func(x *logpb.Txn) { x.Otherwise[0].GetPut().ProtoReflect().SetUnknown(strange) }, ErrNewerVersion},
		"relation":           {func(x *logpb.Txn) { x.Compares[0].Relation = 9 }, ErrNewerVersion},
		"no target":          {func(x *logpb.Txn) { x.Compares[0].Target = nil }, ErrMalformed},
		"no operation":       {func(x *logpb.Txn) { x.Then[0].Op = nil }, ErrMalformed},
	} {
		command := txn(compareList(ifVersion("a", "=", 0), ifUnchanged("a", "", 1)), writesOf(del("a")), writesOf(put("a", "")))
		c.change(command.GetTxn())
		if _, err := checkEntry(&logpb.Entry{Groups: []*logpb.Group{group(0, command)}}); !errors.Is(err, c.want) {
			t.Errorf("%s: %v", name, err)
		}
	}
}
