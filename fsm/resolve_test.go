package fsm

import (
	"bytes"
	"fmt"
	"log/slog"
	"runtime"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// watchViolations returns a function that checks how many violations the machine has logged and counted since this call.
func (m *machine) watchViolations() (wantViolations func(want int)) {
	var log bytes.Buffer
	m.fsm.cfg.Logger = slog.New(slog.NewTextHandler(&log, nil))
	m.fsm.metrics = NewMetrics(prometheus.NewRegistry()).forShard(1)

	return func(want int) {
		m.t.Helper()
		if got := strings.Count(log.String(), "level=ERROR"); got != want {
			m.t.Errorf("got %d errors in the log, want %d: %s", got, want, &log)
		}
		var metric dto.Metric
		m.fsm.metrics.violations.Write(&metric)
		if got := int(metric.GetCounter().GetValue()); got != want {
			m.t.Errorf("got %d violations in the metric, want %d", got, want)
		}
	}
}

// TestNoLimitAfterCommit: a committed part is applied, however many keys a slot copy has added to its range since the
// prepare. A part that was prepared below feature level 5 is dropped, as older replicas drop it, but loudly.
func TestNoLimitAfterCommit(t *testing.T) {
	for _, perBranch := range []bool{true, false} {
		m := newMachineWithSlots(t, slot.SetOf(slot.Of([]byte("own"))))
		wantViolations := m.watchViolations()
		wantCode(t, m.applyCommand(put("job/{own}", "x")), OK)
		id := newTxnID(1, 1)
		prepare := prepareCommand(id, 0, txn(nil, writesOf(put("{own}done", "x"), delRange("job/", "job0", 0)), nil))
		prepare.GetPrepare().PerBranch = perBranch
		wantCode(t, m.applyCommand(prepare), OK)

		v := &mover{from: m, to: m, moveID: 1, slots: slot.SetOf(slot.Of([]byte("other")))}
		for copied := 0; copied < maxUnownedKeys+2*MaxTxnKeys; {
			piece := new(logpb.CopySlots)
			for range 2000 {
				key := fmt.Appendf(nil, "job/{other}%06d", copied)
				piece.Versions = append(piece.Versions, &logpb.Version{Key: key, CreateRevision: 1, ModRevision: 1, Version: 1})
				copied++
			}
			wantCode(t, v.sendPiece(piece), OK)
		}
		wantCode(t, m.commit(id), OK)

		if perBranch {
			m.wantValue("{own}done", "x")
			m.wantValue("job/{own}", "")
			wantViolations(0)
		} else {
			m.wantValue("{own}done", "")
			wantViolations(1)
		}
	}
}

// TestViolationsAreLoud: each commit that a shard cannot apply is logged and counted. A duplicate commit is not.
func TestViolationsAreLoud(t *testing.T) {
	m := newMachine(t)
	wantViolations := m.watchViolations()
	prepare := func(seq, lease uint64) *logpb.TxnID {
		id, write := newTxnID(1, seq), put(fmt.Sprint("key", seq), "x")
		write.GetPut().Lease = lease
		command := prepareCommand(id, 0, txn(nil, writesOf(write), nil))
		command.GetPrepare().PerBranch = true
		wantCode(t, m.applyCommand(command), OK)
		return id
	}

	duplicate := prepare(1, 0)
	m.commit(duplicate)
	m.commit(duplicate)
	wantViolations(0)

	aborted := prepare(2, 0)
	m.applyCommand(abortCommand(aborted, 3))
	m.commit(aborted)
	wantViolations(1)

	neverPrepared := newTxnID(1, 3)
	m.commit(neverPrepared)
	wantViolations(2)

	const unknownLease = 77
	m.commit(prepare(4, unknownLease))
	wantViolations(3)

	const belowPrepare = 1
	wantCode(t, m.applyCommand(commitCommand(prepare(5, 0), belowPrepare)), Invalid)
	wantViolations(4)
}

// TestResolveFreesPrepare: a small committed write does not retain the rest of a large Prepare message, which the
// memory budget does not count.
func TestResolveFreesPrepare(t *testing.T) {
	const txns, unusedBytes = 48, 512 << 10
	heapBytes := func() int64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.GC() // frees what earlier tests have left in pools
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	m := newMachine(t)
	part := txn(nil, writesOf(put("a", "small")), writesOf(put("a", string(make([]byte, unusedBytes)))))

	before := heapBytes()
	for seq := range uint64(txns) {
		id := newTxnID(1, seq+1)
		wantCode(t, m.applyCommand(prepareCommand(id, 0, part)), OK)
		wantCode(t, m.commit(id), OK)
	}

	m.logs = nil // the harness retains all entries
	const limit = txns * unusedBytes / 4
	if retained := heapBytes() - before; retained > limit {
		t.Errorf("%d bytes are retained, want at most %d", retained, limit)
	}
	m.wantValue("a", "small")
}

// TestUnownedKeysDoNotCount: from feature level 6 on, range compares and deletes ignore any number of keys in unowned slots.
// Entries of lower levels keep their limit, because older replicas apply it.
func TestUnownedKeysDoNotCount(t *testing.T) {
	m := newMachineWithSlots(t, slot.SetOf(slot.Of([]byte("own"))))
	wantCode(t, m.applyCommand(put("job/{own}", "x")), OK)
	v := &mover{from: m, to: m, moveID: 1, slots: slot.SetOf(slot.Of([]byte("other")))}
	for copied := 0; copied < maxUnownedKeys+2*MaxTxnKeys; {
		piece := new(logpb.CopySlots)
		for range 2000 {
			key := fmt.Appendf(nil, "job/{other}%06d", copied)
			piece.Versions = append(piece.Versions, &logpb.Version{Key: key, CreateRevision: 1, ModRevision: 1, Version: 1})
			copied++
		}
		wantCode(t, v.sendPiece(piece), OK)
	}

	deleteJobs := txn(nil, writesOf(delRange("job/", "job0", 0)), nil)
	wantCode(t, m.applyCommand(deleteJobs), TooManyKeys)

	m.clockMs = 1
	wantCode(t, m.applyCommand(deleteJobs), OK)
	m.wantValue("job/{own}", "")
}
