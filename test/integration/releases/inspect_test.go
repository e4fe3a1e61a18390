package releases

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/store"
)

// unfinishedWork is what a kill has left behind.
type unfinishedWork struct {
	// The numbers of the transactions that a majority has prepared. A majority has the decision of a committed one, and no node has
	// that of an undecided one.
	committed, undecided []int

	intentsInFiles int // intents that a checkpoint has stored
	orderedIntents int
	copiesOfSlots  int // replicas that have received a part of a move
	replayed       int // log entries that no checkpoint includes
}

// checkComplete returns an error unless every kind of work that a level has is unfinished.
func (w unfinishedWork) checkComplete(level uint32) error {
	var errs []error
	require := func(count int, what string) {
		if count == 0 {
			errs = append(errs, errors.New("no "+what))
		}
	}
	require(len(w.committed), "committed transaction that is still prepared")
	require(len(w.undecided), "undecided transaction")
	require(w.intentsInFiles, "intent in a data file")
	require(w.replayed, "log entry to replay")
	if level >= withOperations {
		require(w.copiesOfSlots, "unfinished slot move")
	}
	if level == withOrdered {
		require(w.orderedIntents, "ordered intent")
	}
	return errors.Join(errs...)
}

// inspect replays the logs of a sample, which changes its files.
func inspect(t *testing.T, s *sample) (w unfinishedWork) {
	t.Helper()
	type part struct {
		id     fsm.TxnID
		shard  uint32
		number int
	}
	prepared := map[part]int{}
	decided := map[fsm.TxnID]int{}
	majority := len(s.Nodes)/2 + 1

	forEachReplica(t, s, func(shard uint32, st *store.Store, log *raftlog.Log) {
		machine := newMachine(t, shard, st)
		w.intentsInFiles += machine.Intents().Count()
		w.replayed += replay(t, machine, log, st.AppliedIndex()+1)

		for _, intent := range machine.Intents().All() {
			if intent.Order != 0 {
				w.orderedIntents++
			}
			if number, ok := txnNumber(intent); ok && !intent.IsCommitted() {
				prepared[part{intent.ID, shard, number}]++
			}
		}
		for _, decision := range machine.Intents().Decisions() {
			decided[fsm.TxnIDOf(decision.Id)]++
		}
		for _, slots := range machine.UnownedSlots() {
			if slots.Move != 0 && slots.Pieces > 0 {
				w.copiesOfSlots++
			}
		}
	})

	for p, replicas := range prepared {
		if replicas >= majority && decided[p.id] >= majority {
			w.committed = append(w.committed, p.number)
		}
		if replicas >= majority && decided[p.id] == 0 {
			w.undecided = append(w.undecided, p.number)
		}
	}
	slices.Sort(w.committed)
	slices.Sort(w.undecided)
	w.committed = slices.Compact(w.committed)
	w.undecided = slices.Compact(w.undecided)
	return w
}

// txnNumber returns the number of the transaction that an intent belongs to. ok is false if it has none of its own keys.
func txnNumber(intent fsm.IntentInfo) (number int, ok bool) {
	for _, access := range intent.Accesses {
		if _, err := fmt.Sscanf(string(access.Start), txnPrefix+"%d/", &number); err == nil {
			return number, true
		}
	}
	return 0, false
}

// forEachReplica opens the data file and the log of each replica of a data shard.
func forEachReplica(t *testing.T, s *sample, visit func(shard uint32, st *store.Store, log *raftlog.Log)) {
	t.Helper()
	for _, n := range s.Nodes {
		logs, err := raftlog.OpenFactory(raftlog.Config{Dir: s.path(n.Name)})
		check(t, err)
		for shard := uint32(1); shard <= initialShards+1; shard++ {
			path := replica.StorePath(s.path(n.Name), shard)
			if _, err := os.Stat(path); err != nil && shard > initialShards {
				continue
			}
			st := openStore(t, path)
			log, err := logs.Open(shard, func(err error) { t.Error(err) })
			check(t, err)
			visit(shard, st, log)
			check(t, st.Close())
		}
		check(t, logs.Close())
	}
}

func openStore(t *testing.T, path string) *store.Store {
	t.Helper()
	st, err := store.Open(store.Config{Path: path, Logger: slog.New(slog.DiscardHandler), OnFailure: func(err error) { t.Error(err) }})
	check(t, err)
	return st
}

func newMachine(t *testing.T, shard uint32, st *store.Store) *fsm.FSM {
	return fsm.New(fsm.Config{Shard: shard, Store: st, Logger: slog.New(slog.DiscardHandler), OnFailure: func(err error) { t.Error(err) }})
}

// replay applies the entries from an index on, and returns their number.
func replay(t *testing.T, machine *fsm.FSM, log *raftlog.Log, from uint64) (count int) {
	t.Helper()
	last, err := log.LastIndex()
	check(t, err)
	for index := from; index <= last; index++ {
		var entry raft.Log
		check(t, log.GetLog(index, &entry))
		if entry.Type == raft.LogCommand || entry.Type == raft.LogConfiguration {
			machine.Apply(&entry)
			count++
		}
	}
	return count
}

// TestReplay: the current code computes the same state from a release's whole log as that release has stored in its data file.
func TestReplay(t *testing.T) {
	forEachSample(t, directoryKind, func(t *testing.T, s *sample) {
		forEachReplica(t, s, func(shard uint32, st *store.Store, log *raftlog.Log) {
			stored := newMachine(t, shard, st)
			replay(t, stored, log, st.AppliedIndex()+1)

			empty := openStore(t, filepath.Join(t.TempDir(), "data.db"))
			defer empty.Close()
			check(t, empty.UpgradeFormat(t.Context(), store.NewestFormat))
			computed := newMachine(t, shard, empty)
			replay(t, computed, log, 1)

			if got, want := digestOf(t, computed, empty), digestOf(t, stored, st); got != want {
				t.Errorf("the log of shard %d replays differently: got %+v, want %+v", shard, got, want)
			}
		})
	})
}

type digest struct{ revision, keys, dataHash, stateHash uint64 }

func digestOf(t *testing.T, machine *fsm.FSM, st *store.Store) digest {
	t.Helper()
	d := digest{revision: st.Revision()}
	var err error
	d.keys, d.dataHash, err = fsm.DataHash(t.Context(), st, d.revision, nil /* slots */)
	check(t, err)
	_, d.stateHash = machine.StateHash()
	return d
}
