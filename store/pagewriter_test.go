package store

import (
	"errors"
	"runtime"
	"runtime/debug"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// TestPageWriterIsUsed: a checkpoint writes its pages with the file's pageWriter.
func TestPageWriterIsUsed(t *testing.T) {
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	w := &s.view.Load().file.writer
	writeNumberedKeys(t, s, 0, keysPerEntry, 100, func() {})
	mustCheckpoint(t, s)
	if w.diskWaiter.pendingBytes == 0 {
		t.Error("a checkpoint of less than a step has written nothing that was watched")
	}
}

// TestBuffersAreShared: no file keeps page buffers that others could use.
func TestBuffersAreShared(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(-1)) // the garbage collector empties pools
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	w := &s.view.Load().file.writer
	count := func(pool *sync.Pool) (n int) {
		emptyPool(pool, func(any) { n++ })
		return n
	}
	count(&pageBuffers) // removes the buffers of earlier tests
	writeNumberedKeys(t, s, 0, 10*keysPerEntry, 1<<10, func() {})
	mustCheckpoint(t, s)
	if kept := count(w.buffers); kept > runtime.GOMAXPROCS(0) { // each processor may keep one that others cannot take
		t.Errorf("a file keeps %d buffers that others could use", kept)
	}
	if shared := count(&pageBuffers); shared < keysPerEntry { // three keys fill a page, and the race detector drops some buffers
		t.Errorf("%d buffers are left to others", shared)
	}
}

// TestPausesBetweenBuffers: a large transaction pauses while it fills its buffers, because that takes long.
func TestPausesBetweenBuffers(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		s := mustOpen(t, testConfig(dir))
		defer s.Close()
		w, p := &s.view.Load().file.writer, s.newPacer(func() bool { return false })
		w.setPacer(p)
		time.Sleep(maxWorkTime)
		if b, ok := w.buffers.New().([]byte); !ok || len(b) != int(w.dataOffset)/metaPageCount {
			t.Errorf("a buffer of %d bytes", len(b))
		}
		if p.totalPause != pauseFactor*maxWorkTime {
			t.Errorf("it has rested for %v", p.totalPause)
		}
	})
}

// TestWriteErrorOfDisk: if a write error appears while the pageWriter waits for the disk, the checkpoint and the store
// fail. The kernel reports the error only once, so bbolt's sync would succeed.
func TestWriteErrorOfDisk(t *testing.T) {
	diskErr := errors.New("refused")
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	waits := 0
	s.view.Load().file.writer.diskWaiter.wait = func() error {
		waits++
		if waits == 2 {
			return diskErr
		}
		return nil
	}

	writeNumberedKeys(t, s, 0, 10*keysPerEntry, 1<<10, func() {})
	if err := s.Checkpoint(t.Context()); !errors.Is(err, diskErr) || !errors.Is(err, ErrFailed) {
		t.Errorf("a checkpoint that the disk has rejected pages of: %v", err)
	}
	if waits != 2 {
		t.Errorf("it has waited %d times", waits)
	}
	if got := s.CheckpointMeta().Index; got != 0 {
		t.Errorf("it passes for durable up to %d", got)
	}
}

// TestMetaPagesAreNotWaitedFor: bbolt writes meta pages under a lock that readers need, so the pageWriter must not wait for
// the disk there.
func TestMetaPagesAreNotWaitedFor(t *testing.T) {
	waits := 0
	w := &pageWriter{
		bboltWriteAt: func(b []byte, _ int64) (int, error) { return len(b), nil },
		diskWaiter:   diskWaiter{wait: func() error { waits++; return nil }},
		dataOffset:   8192,
		pageSize:     4096,
		maps:         &fileMap{mappings: [][]byte{make([]byte, 1<<20)}},
	}
	metaPage := make([]byte, syncStepBytes)
	copy(metaPage, emptyFileImage(t).Page(0))
	for offset, want := range map[int64]int{0: 0, 4096: 0, 8192: 1} {
		waits = 0
		if _, err := w.writeAt(metaPage, offset); err != nil || waits != want {
			t.Errorf("a page at %d: waited %d times, %v", offset, waits, err)
		}
	}
}
