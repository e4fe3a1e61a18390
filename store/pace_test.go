package store

import (
	"context"
	"os"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// TestPacer: work pauses for the right time. If it is urgent, it does not pause, and if it becomes urgent, the pause ends
// soon.
func TestPacer(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		s := mustOpen(t, testConfig(dir))
		defer s.Close()
		var urgent atomic.Bool
		p := s.newPacer(urgent.Load)
		rested := func(worked time.Duration) time.Duration {
			time.Sleep(worked)
			before := time.Now()
			p.maybePause()
			return time.Since(before)
		}

		for _, c := range []struct {
			worked, want time.Duration
			urgent       bool
		}{
			{worked: maxWorkTime / 2},
			{worked: maxWorkTime / 2, want: pauseFactor * maxWorkTime}, // together with the previous case, this reaches maxWorkTime
			{worked: 3 * maxWorkTime, want: pauseFactor * 3 * maxWorkTime},
			{worked: 3 * maxWorkTime, urgent: true},
		} {
			urgent.Store(c.urgent)
			if got := rested(c.worked); got != c.want {
				t.Errorf("after %v of work, urgent %v: rested %v, want %v", c.worked, c.urgent, got, c.want)
			}
		}

		urgent.Store(false)
		time.AfterFunc(time.Second+time.Millisecond, func() { urgent.Store(true) })
		if got := rested(time.Second); got > urgencyCheckInterval {
			t.Errorf("rested %v although it had become urgent", got)
		}
	})
}

// workTime is the duration of the work in a checkpoint or rewrite in the following tests. In virtual time, the work itself
// takes no time.
const workTime = 100 * time.Millisecond

// slowStep makes one step of a checkpoint or rewrite last for workTime.
type slowStep struct {
	stepName string // name of the step
	armed    bool   // the next step with this name is slow, and only that one
	onBegin  func() // called when the slow step begins; may be nil
}

func (w *slowStep) onStep(step string) {
	if step != w.stepName || !w.armed {
		return
	}
	w.armed = false
	if w.onBegin != nil {
		w.onBegin()
	}
	time.Sleep(workTime)
}

// TestCheckpointsPause: a checkpoint pauses, unless a caller waits for it or for another checkpoint on the node, memory
// becomes scarce, or it falls behind the next memtable. If it is requested again before it begins, it still pauses, and no
// second checkpoint follows. Its pauses do not count as work.
func TestCheckpointsPause(t *testing.T) {
	other := func(b *MemoryBudget) { b.urgentCallers.Add(1) }
	// The slow step follows the keys, and precedes their few pages. About 85% of the work is done, which is on schedule at 76%.
	dirtyPages := func(percent int64) func(*Store) {
		return func(s *Store) {
			s.budgetUsage.dirtyPageBytes.Store(s.config.Budget.pressureThreshold() * percent / 100)
		}
	}
	for name, c := range map[string]struct {
		ask, meanwhile func(s *Store)
		want           time.Duration
	}{
		"no caller waits": {ask: (*Store).requestCheckpoint, want: workTime * (1 + pauseFactor)},
		"a caller waits": {ask: func(s *Store) {
			go func() { _ = s.Checkpoint(context.Background()) }()
		}, want: workTime},
		"a caller begins to wait": {ask: (*Store).requestCheckpoint, meanwhile: func(s *Store) {
			time.AfterFunc(2*workTime, func() { other(s.config.Budget) })
		}, want: 2*workTime + urgencyCheckInterval},
		"for another store": {ask: (*Store).requestCheckpoint, meanwhile: func(s *Store) { other(s.config.Budget) }, want: workTime},
		"memory runs short": {ask: (*Store).requestCheckpoint, meanwhile: func(s *Store) {
			s.config.Budget.usedBytes.Store(s.config.Budget.pressureThreshold())
		}, want: workTime},
		"ahead of the next memtable": {ask: (*Store).requestCheckpoint, meanwhile: dirtyPages(65), want: workTime * (1 + pauseFactor)},
		"behind the next memtable":   {ask: (*Store).requestCheckpoint, meanwhile: dirtyPages(85), want: workTime},
		"it is requested again before": {ask: func(s *Store) {
			<-s.config.Budget.checkpointToken
			s.requestCheckpoint()
			time.Sleep(10 * time.Second)
			s.requestCheckpoint()
			s.config.Budget.checkpointToken <- struct{}{}
		}, want: workTime * (1 + pauseFactor)},
		"it is requested again meanwhile": {ask: (*Store).requestCheckpoint, meanwhile: (*Store).requestCheckpoint, want: workTime},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			synctest.Test(t, func(t *testing.T) {
				w := &slowStep{stepName: "checkpoint:written"}
				cfg := testConfig(dir)
				cfg.onStep, cfg.Budget = w.onStep, NewMemoryBudget(BudgetConfig{})
				checkpoints := 0
				cfg.OnCheckpoint = func(uint64) { checkpoints++ }
				s := mustOpen(t, cfg)
				defer s.Close()
				writeNumberedKeys(t, s, 0, 10*keysPerEntry, 1<<10, func() {})
				synctest.Wait()

				w.armed = true
				if c.meanwhile != nil {
					w.onBegin = func() { c.meanwhile(s) }
				}
				done := s.checkpoint.attemptEnded.Wait()
				c.ask(s)
				before := time.Now()
				<-done
				if took := time.Since(before); took < c.want-urgencyCheckInterval || took > c.want+urgencyCheckInterval {
					t.Errorf("took %v, want %v", took, c.want)
				}

				time.Sleep(workTime * pauseFactor / 2)
				if s.checkpoint.smallCheckpointAllowed.Load() {
					t.Error("it has rested for long enough, after half the time")
				}
				time.Sleep(workTime * pauseFactor)
				if !s.checkpoint.smallCheckpointAllowed.Load() {
					t.Error("it has not rested for long enough, after more than the time")
				}
				if checkpoints != 1 {
					t.Errorf("%d checkpoints", checkpoints)
				}
			})
		})
	}
}

// TestCheckpointWorkEstimate: the work of a checkpoint of scattered writes is close to its estimate. Otherwise it would end long
// before its schedule, or have much left when the next memtable is full.
func TestCheckpointWorkEstimate(t *testing.T) {
	const keys, valueBytes, stride = 20_000, 256, 20
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		var s *Store
		var done int64
		cfg := testConfig(dir)
		cfg.Budget = NewMemoryBudget(BudgetConfig{})
		cfg.onStep = func(step string) {
			if step == "checkpoint:committed" {
				done = s.view.Load().file.writer.pacer.workDone
			}
		}
		s = mustOpen(t, cfg)
		defer s.Close()
		writeNumberedKeys(t, s, 0, keys, valueBytes, func() {})
		mustCheckpoint(t, s)
		synctest.Wait()

		b, rev := s.Begin(s.AppliedIndex()+1, 1), s.Revision()+1
		for n := 0; n < keys; n += stride {
			if _, _, err := b.Put(rev, numberedKey(n), numberedValue(n, valueBytes), 0); err != nil {
				t.Fatal(err)
			}
		}
		b.Commit(rev)
		want := s.estimateWork(s.view.Load())
		mustCheckpoint(t, s)
		synctest.Wait()

		if done < want*3/4 || done > want*5/4 {
			t.Errorf("the checkpoint has done %d units of work, want about %d", done, want)
		}
	})
}

// TestSkipCheckpointQueue: such a store neither waits for the checkpoint of another store, nor ends its pauses.
func TestSkipCheckpointQueue(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(dir)
		cfg.Budget, cfg.SkipsCheckpointQueue = NewMemoryBudget(BudgetConfig{}), true
		cfg.onStep = func(step string) {
			if n := cfg.Budget.urgentCallers.Load(); n != 0 {
				t.Errorf("at %s, the other stores see %d urgent callers, want none", step, n)
			}
			if step == "checkpoint:written" {
				time.Sleep(workTime)
			}
		}
		s := mustOpen(t, cfg)
		defer s.Close()
		writeNumberedKeys(t, s, 0, 10*keysPerEntry, 1<<10, func() {})

		<-cfg.Budget.checkpointToken
		ctx, cancel := context.WithTimeout(t.Context(), 2*workTime)
		defer cancel()
		if err := s.Checkpoint(ctx); err != nil {
			t.Errorf("got %v while another store writes a checkpoint, want no wait and no pause", err)
		}
	})
}

// TestRewritesPause: a rewrite pauses, even while entries are written, until a checkpoint is requested.
func TestRewritesPause(t *testing.T) {
	for name, c := range map[string]struct {
		meanwhile func(s *Store)
		want      time.Duration
	}{
		"nothing else": {func(*Store) {}, workTime * (1 + pauseFactor)},
		"a write": {func(s *Store) {
			b := s.Begin(s.AppliedIndex()+1, 1)
			b.Commit(0)
		}, workTime * (1 + pauseFactor)},
		"a checkpoint is wanted": {(*Store).requestCheckpoint, workTime},
		"it is waited for":       {func(s *Store) { s.expediteBackgroundWork() }, workTime},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			synctest.Test(t, func(t *testing.T) {
				w := &slowStep{stepName: "rewrite:copied"}
				var s *Store
				cfg := testConfig(dir)
				cfg.onStep, cfg.Budget = w.onStep, NewMemoryBudget(BudgetConfig{})
				cfg.RewriteMinBytes, cfg.RewriteFreePercent = 1, 1
				s = mustOpen(t, cfg)
				defer s.Close()

				<-cfg.Budget.rewriteToken
				for range 3 {
					writeNumberedKeys(t, s, 0, 4*keysPerEntry, 8<<10, func() {})
					mustCheckpoint(t, s)
				}
				synctest.Wait()

				old := s.view.Load().file
				w.armed, w.onBegin = true, func() { c.meanwhile(s) }
				before := time.Now()
				cfg.Budget.rewriteToken <- struct{}{}
				synctest.Wait() // the rewrite has taken the token
				<-cfg.Budget.rewriteToken
				if took := time.Since(before); took != c.want {
					t.Errorf("took %v, want %v", took, c.want)
				}
				if s.view.Load().file == old {
					t.Error("the file was not rewritten")
				}
				cfg.Budget.rewriteToken <- struct{}{}
			})
		})
	}
}

// TestVerificationPauses: the verification of a file pauses until the log is replayed, and finishes even if it never is.
func TestVerificationPauses(t *testing.T) {
	_, image := lastCheckpointImages(t)
	for name, c := range map[string]struct {
		replayTime time.Duration
		want       time.Duration
	}{
		"no replay":       {0, workTime},
		"the replay ends": {2*workTime + time.Millisecond, 2*workTime + urgencyCheckInterval},
		"it goes on":      {time.Hour, workTime * (1 + pauseFactor)},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := configWith(t, image)
			synctest.Test(t, func(t *testing.T) {
				cfg.onStep = (&slowStep{stepName: "verify:read", armed: true}).onStep
				s := mustOpenUnverified(t, cfg)
				defer s.Close()
				s.SetReplayEnd(s.AppliedIndex() + 1)
				replay := time.AfterFunc(c.replayTime, func() { s.Begin(s.AppliedIndex()+1, s.State().AppliedTerm).Commit(0) })
				defer replay.Stop()

				before := time.Now()
				if err := s.Verify(t.Context()); err != nil || !s.Verified() {
					t.Fatalf("the file is not verified: %v", err)
				}
				if took := time.Since(before); took != c.want {
					t.Errorf("took %v, want %v", took, c.want)
				}
			})
		})
	}
}

// TestCanceledVerification: a pause does not delay a node's stop.
func TestCanceledVerification(t *testing.T) {
	_, image := lastCheckpointImages(t)
	cfg := configWith(t, image)
	synctest.Test(t, func(t *testing.T) {
		cfg.onStep = (&slowStep{stepName: "verify:read", armed: true}).onStep
		s := mustOpenUnverified(t, cfg)
		defer s.Close()
		s.SetReplayEnd(s.AppliedIndex() + 1)
		ctx, cancel := context.WithTimeout(t.Context(), workTime+time.Millisecond)
		defer cancel()

		before := time.Now()
		_ = s.Verify(ctx) // the pause may have followed its last read
		if took, want := time.Since(before), workTime+urgencyCheckInterval; took != want {
			t.Errorf("took %v, want %v", took, want)
		}
	})
}

// TestCheckpointGoesFirst: no rewrite begins while a checkpoint is requested.
func TestCheckpointGoesFirst(t *testing.T) {
	for range 10 { // several times, because a failure would depend on chance
		dir := t.TempDir()
		synctest.Test(t, func(t *testing.T) {
			var s *Store
			var order []string
			armed := false
			cfg := testConfig(dir)
			cfg.RewriteMinBytes, cfg.RewriteFreePercent = 1, 1
			cfg.Budget = NewMemoryBudget(BudgetConfig{})
			cfg.onStep = func(step string) {
				if armed && (step == "rewrite:created" || step == "checkpoint:frozen") {
					order = append(order, step)
				}
			}
			cfg.OnCheckpoint = func(uint64) {
				if armed || s.AppliedIndex() < 12 {
					return
				}
				// Simulate a memtable that is full again when the checkpoint is done: request the next one immediately.
				armed = true
				b := s.Begin(s.AppliedIndex()+1, 1)
				b.Commit(0)
				s.requestCheckpoint()
				cfg.Budget.rewriteToken <- struct{}{}
			}

			s = mustOpen(t, cfg)
			defer s.Close()
			<-cfg.Budget.rewriteToken
			for range 3 {
				writeNumberedKeys(t, s, 0, 4*keysPerEntry, 1<<10, func() {})
				mustCheckpoint(t, s)
			}

			synctest.Wait()
			if want := []string{"checkpoint:frozen", "rewrite:created"}; !slices.Equal(order, want) {
				t.Errorf("%v, want %v", order, want)
			}
		})
	}
}

// TestOneRewriteAtATime: while another store of the node rewrites its file, this one waits, and can still write
// checkpoints. The space of the replaced file is freed when its last reader has finished.
func TestOneRewriteAtATime(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(dir)
		cfg.RewriteMinBytes, cfg.RewriteFreePercent = 1, 1
		cfg.Budget = NewMemoryBudget(BudgetConfig{})
		s := mustOpen(t, cfg)
		defer s.Close()
		<-cfg.Budget.rewriteToken
		for range 3 { // overwrite the keys, so that the file has free pages and a rewrite is due
			writeNumberedKeys(t, s, 0, 4*keysPerEntry, 8<<10, func() {})
			mustCheckpoint(t, s)
		}
		synctest.Wait()

		before := s.view.Load().file
		old, err := os.Open(cfg.Path)
		if err != nil {
			t.Fatal(err)
		}
		defer old.Close()
		reader, err := before.acquireReader()
		if err != nil {
			t.Fatal(err)
		}

		cfg.Budget.rewriteToken <- struct{}{}
		synctest.Wait()
		if s.view.Load().file == before {
			t.Fatal("the file was not rewritten when it could be")
		}

		size := func() int64 {
			info, err := old.Stat()
			if err != nil {
				t.Fatal(err)
			}
			return info.Size()
		}
		if size() == 0 {
			t.Error("the old file was freed under a reader")
		}

		before.releaseReader(reader)
		synctest.Wait()
		if n := size(); n != 0 {
			t.Errorf("the old file still has %d bytes after its last reader has left", n)
		}
		mustBeIntact(t, s)
		if len(cfg.Budget.rewriteToken) != 1 {
			t.Error("another store can never have its turn")
		}
	})
}

// TestInstallEndsRewrite: installing a snapshot does not wait for the whole rewrite of the file that it replaces.
func TestInstallEndsRewrite(t *testing.T) {
	from, to := t.TempDir(), t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		source := mustOpen(t, testConfig(from))
		defer source.Close()
		writeNumberedKeys(t, source, 0, 40*keysPerEntry, 8, func() {}) // reaches a higher index than s
		mustCheckpoint(t, source)

		w := &slowStep{stepName: "rewrite:created"}
		swapped := false
		cfg := testConfig(to)
		cfg.RewriteMinBytes, cfg.RewriteFreePercent = 1, 1
		cfg.Budget = NewMemoryBudget(BudgetConfig{})
		cfg.onStep = func(step string) {
			w.onStep(step)
			swapped = swapped || step == "rewrite:swapped"
		}
		s := mustOpen(t, cfg)
		defer s.Close()

		<-cfg.Budget.rewriteToken
		for range 3 {
			writeNumberedKeys(t, s, 0, 10*keysPerEntry, 8<<10, func() {}) // more than fits into one transaction of a rewrite
			mustCheckpoint(t, s)
		}
		i := receiveSnapshot(t, s, source)
		if err := i.Finish(t.Context()); err != nil {
			t.Fatal(err)
		}

		w.armed = true
		cfg.Budget.rewriteToken <- struct{}{}
		synctest.Wait()
		before := time.Now()
		if err := s.Install(i, nil); err != nil {
			t.Fatal(err)
		}
		if took := time.Since(before); took > 2*workTime || swapped {
			t.Errorf("installed after %v; the rewrite went on to its end: %v", took, swapped)
		}
		mustBeIntact(t, s)
	})
}

// TestSmallCheckpoints: if the last checkpoint was long enough ago, a store writes the next one long before its memtable is
// full.
func TestSmallCheckpoints(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		s := mustOpen(t, testConfig(dir))
		defer s.Close()
		synctest.Wait()
		for s.CheckpointMeta().Index == 0 {
			if used := s.config.Budget.UsedBytes(); used > smallCheckpointBytes+(1<<20) {
				t.Fatalf("no checkpoint with %d bytes in memory", used)
			}
			writeNumberedKeys(t, s, int(s.AppliedIndex())*keysPerEntry, keysPerEntry, 1<<10, func() {})
			synctest.Wait() // no time passes: the store is not idle
		}
		if used := s.AppliedIndex() * keysPerEntry << 10; used < smallCheckpointBytes/2 {
			t.Errorf("a checkpoint after %d bytes", used)
		}
	})
}
