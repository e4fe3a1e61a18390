package fsm

import (
	"bytes"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
)

func expireCommand(keys ...string) *logpb.Command {
	op := new(logpb.ExpireKeys)
	for _, key := range keys {
		op.Keys = append(op.Keys, []byte(key))
	}
	return &logpb.Command{Op: &logpb.Command_ExpireKeys{ExpireKeys: op}}
}

func grantForKeysCommand(leases ...uint64) *logpb.Command {
	return leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_GrantForKeys{GrantForKeys: &logpb.LeaseGrantForKeys{Leases: leases}}})
}

// newMachineWithTTL returns a machine in which a key has the value 1 and the deadline 6,000, and the key's lease ID.
func newMachineWithTTL(t *testing.T, key string) (*machine, uint64) {
	m := newMachine(t)
	m.clockMs = 5000
	m.wantOutcome(withTTL(put(key, "1")), OK)
	v, _ := m.get(key)
	return m, v.Lease
}

// TestExpireKeys: a key expires only after its current deadline, whatever the leader has chosen.
func TestExpireKeys(t *testing.T) {
	keepTTL, keepValue := put("k", "2"), func(c *logpb.Command) *logpb.Command { c.GetPut().KeepValue = true; return c }
	keepTTL.GetPut().KeepTtl = true
	for name, test := range map[string]struct {
		write    func(lease uint64) *logpb.Command
		value    string
		deadline uint64 // 0: never
	}{
		"increment":  {func(uint64) *logpb.Command { return withTTL(increment("k", 1)) }, "2", 6000},
		"keep TTL":   {func(uint64) *logpb.Command { return keepTTL }, "2", 6000},
		"own lease":  {func(id uint64) *logpb.Command { c := put("k", "2"); c.GetPut().Lease = id; return c }, "2", 6000},
		"new TTL":    {func(uint64) *logpb.Command { return withTTL(put("k", "2")) }, "2", 6500},
		"set TTL":    {func(uint64) *logpb.Command { return keepValue(withTTL(put("k", ""))) }, "1", 6500},
		"remove TTL": {func(uint64) *logpb.Command { return keepValue(put("k", "")) }, "1", 0},
		"overwrite":  {func(uint64) *logpb.Command { return put("k", "2") }, "2", 0},
	} {
		t.Run(name, func(t *testing.T) {
			m, lease := newMachineWithTTL(t, "k")
			m.checkpoint()
			m.clockMs = 5500
			m.wantOutcome(test.write(lease), OK)
			m.wantLeaseCount(0)
			m.crash()

			for _, m.clockMs = range []uint64{6000, 6001, 6500, 6501} {
				m.wantOutcome(expireCommand("k", "missing"), OK)
				if test.deadline != 0 && m.clockMs > test.deadline {
					test.value = ""
				}
				m.wantValue("k", test.value)
			}
		})
	}
}

// TestExpiryWaitsForIntent: a key that a prepared transaction has read does not expire, and does not delay other keys.
func TestExpiryWaitsForIntent(t *testing.T) {
	m, _ := newMachineWithTTL(t, "k")
	m.wantOutcome(withTTL(put("other", "1")), OK)
	id, part := newTxnID(1, 1), txn(nil, nil, nil)
	part.GetTxn().Reads = []*logpb.Read{{Key: []byte("k")}}
	prepared := m.wantOutcome(prepareCommand(id, 1, part), OK)

	m.clockMs = 7000
	m.wantOutcome(expireCommand("k", "other"), Blocked)
	m.wantValue("k", "1")
	m.wantValue("other", "")

	m.wantOutcome(commitCommand(id, prepared.Revision+1), OK)
	m.wantOutcome(expireCommand("k"), OK)
	m.wantValue("k", "")
}

// TestLeaseTakesOverTTL: each use of a key's lease ID grants that lease with the remaining time, and does not write the key.
func TestLeaseTakesOverTTL(t *testing.T) {
	const key = "{a}1"
	for name, use := range map[string]func(id uint64) *logpb.Command{
		"renewal":   func(id uint64) *logpb.Command { return grantForKeysCommand(id) },
		"other key": func(id uint64) *logpb.Command { return leasedPut("b", id) },
		"lock":      func(id uint64) *logpb.Command { return acquireLockCommand(key, id) },
		"other shard": func(id uint64) *logpb.Command {
			return leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_RegisterSlot{RegisterSlot: &logpb.LeaseRegisterSlot{Lease: id, Slot: 7}}})
		},
	} {
		t.Run(name, func(t *testing.T) {
			m, lease := newMachineWithTTL(t, key)
			before, _ := m.get(key)
			m.checkpoint()
			m.clockMs = 5300
			m.wantOutcome(use(lease), OK)
			m.crash()

			if info, _ := m.fsm.Leases().Get(lease); info.TTLMs != 1000 || info.ElapsedMs != 300 || info.Owner != 7 || !info.ForKey {
				t.Errorf("got %+v, want the key's TTL and owner, and 300 ms elapsed", info)
			}
			if keys, _ := m.fsm.Leases().Keys(lease, nil /* after */, 10); !bytes.Contains(bytes.Join(keys, nil), []byte(key)) {
				t.Errorf("got the keys %q, want %s among them", keys, key)
			}

			m.clockMs = 9000
			m.wantOutcome(expireCommand(key), OK)
			if after, _ := m.get(key); after.ModRevision != before.ModRevision {
				t.Errorf("got revision %d, want the key unchanged at %d", after.ModRevision, before.ModRevision)
			}
		})
	}
}

// TestReplacedTTLHasNoLease: the ID of a TTL ends with its version, and TTLs are not subject to the lease limits.
func TestReplacedTTLHasNoLease(t *testing.T) {
	m, lease := newMachineWithTTL(t, "k")
	m.checkpoint()
	for _, key := range []string{"k", "a", "b", "c"} {
		m.wantOutcome(withTTL(put(key, "2")), OK)
	}

	m.wantOutcome(leasedPut("k", lease), LeaseNotFound)
	m.wantOutcome(leaseCommand(LeaseRevoke{lease}.Op()), LeaseNotFound)
	m.wantLeaseCount(0)
}

// TestKeptValuesAreBounded: one entry copies a bounded amount of values for puts that change only a TTL.
func TestKeptValuesAreBounded(t *testing.T) {
	m, _ := newMachineWithTTL(t, "k")
	m.wantOutcome(put("k", strings.Repeat("x", maxKeptValueBytes/4)), OK)
	var commands []*logpb.Command
	for _, key := range []string{"missing", "k", "k", "k", "k", "k"} {
		c := withTTL(put(key, ""))
		c.GetPut().KeepValue = true
		commands = append(commands, c)
	}

	outcomes := m.applyGroup(group(0, commands...))
	for i, want := range []Code{ConditionFailed, OK, OK, OK, OK, Blocked} {
		wantCode(t, outcomes[i], want)
	}
}

// TestTTLIDsAfterRestart: the lease ID of a TTL is not used again, although the log that assigned it is gone.
func TestTTLIDsAfterRestart(t *testing.T) {
	m, first := newMachineWithTTL(t, "{a}1")
	m.checkpoint()
	m.crash()

	m.wantOutcome(withTTL(put("{a}2", "1")), OK)
	if second, _ := m.get("{a}2"); second.Lease <= first {
		t.Errorf("got the lease ID %x after %x, want a higher one", second.Lease, first)
	}
}
