package archive

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

// flakyStore is a store in which each request fails some times before it succeeds.
type flakyStore struct {
	Store
	failure            error
	failuresPerRequest int            // how often each request fails
	failed             map[string]int // how often each request has failed
	fullAtPut          int            // the disk is full at this Put, counted from 1; 0: never
}

func (f *flakyStore) fail(request string) error {
	if f.failed == nil {
		f.failed = make(map[string]int)
	}
	f.failed[request]++
	if f.failed[request] <= f.failuresPerRequest {
		return f.failure
	}
	return nil
}

func (f *flakyStore) Put(ctx context.Context, name string, data []byte) error {
	f.fullAtPut--
	if f.fullAtPut == 0 {
		return &fs.PathError{Op: "write", Path: name, Err: syscall.ENOSPC}
	}
	if err := f.fail("put " + name); err != nil {
		return err
	}
	return f.Store.Put(ctx, name, data)
}

func (f *flakyStore) Get(ctx context.Context, name string) ([]byte, error) {
	if err := f.fail("get " + name); err != nil {
		return nil, err
	}
	return f.Store.Get(ctx, name)
}

func (f *flakyStore) List(ctx context.Context, folder string) ([]Object, error) {
	if err := f.fail("list " + folder); err != nil {
		return nil, err
	}
	return f.Store.List(ctx, folder)
}

// lossyCluster is a fakeCluster that reports when it has dropped its history.
type lossyCluster struct {
	*fakeCluster
	historyLost chan struct{}
}

func (h *lossyCluster) HistoryLost() <-chan struct{} { return h.historyLost }

// TestStoreUnavailable: Create waits for an unavailable store, and reports why, for as long as the cluster keeps its history.
func TestStoreUnavailable(t *testing.T) {
	dir := t.TempDir()
	unavailable := fmt.Errorf("bucket x: %w: 503 Slow Down", ErrStoreUnavailable)
	synctest.Test(t, func(t *testing.T) {
		var reports []string
		o := CreateOptions{Report: func(message string) { reports = append(reports, message) }}
		a := &Archive{&flakyStore{Store: FolderStore(dir), failure: unavailable, failuresPerRequest: 3}, 10 << 10}
		source := &lossyCluster{newFakeCluster(2000), make(chan struct{})}
		source.currentRevision = 1 << 20

		m, err := a.Create(t.Context(), source, o)
		if err != nil {
			t.Fatal(err)
		}
		if len(reports) < len(m.Files) || !strings.Contains(reports[0], "503 Slow Down") {
			t.Errorf("%d files, and the reports %q", len(m.Files), reports)
		}

		if err := New(&flakyStore{Store: FolderStore(dir), failure: unavailable, failuresPerRequest: 3}).VerifyBase(t.Context(), m, nil); err != nil {
			t.Errorf("read from the same store: %v", err)
		}
		for failures, want := range map[int]error{3: nil, 1 << 30: ErrStoreUnavailable} {
			a := New(&flakyStore{Store: FolderStore(dir), failure: unavailable, failuresPerRequest: failures})
			if _, err := a.readManifest(t.Context(), "c1", m.Revision); !errors.Is(err, want) || errors.As(err, new(*CorruptError)) {
				t.Errorf("a manifest after %d failures: %v", failures, err)
			}
		}

		// Create stops waiting when the history is lost, or when ctx ends.
		source.currentRevision += 1 << 20
		a.store.(*flakyStore).failuresPerRequest = 1 << 30
		time.AfterFunc(time.Hour, func() { close(source.historyLost) })
		if _, err := a.Create(t.Context(), source, o); !errors.Is(err, ErrStoreUnavailable) {
			t.Errorf("without history: %v", err)
		}

		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		source.historyLost = nil
		if _, err := a.Create(ctx, source, o); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("after Ctrl-C: %v", err)
		}
	})
}

// TestFullDisk: the error says that the disk is full. Once there is space, the next call of Create continues the unfinished
// base.
func TestFullDisk(t *testing.T) {
	f := newFakeCluster(5000)
	began := f.currentRevision
	store := &flakyStore{Store: FolderStore(t.TempDir()), fullAtPut: 4}
	a := &Archive{store, 10 << 10}
	if _, err := a.Create(t.Context(), f, CreateOptions{}); !errors.Is(err, syscall.ENOSPC) {
		t.Fatalf("on a full disk: %v", err)
	}
	f.currentRevision += 1 << 20
	m, err := a.Create(t.Context(), f, CreateOptions{})
	if err != nil || m.Revision != began {
		t.Errorf("with free space: %+v, %v", m, err)
	}
}

// TestLargeObjects: a store returns the oversized segments of earlier releases, and rejects what it could not return.
func TestLargeObjects(t *testing.T) {
	store := FolderStore(t.TempDir())
	if store.Put(t.Context(), "huge", make([]byte, MaxObjectBytes+1)) == nil {
		t.Error("stored an object that is too large to read")
	}

	const size = 65 << 20
	if err := store.Put(t.Context(), "large", make([]byte, size)); err != nil {
		t.Fatal(err)
	}
	if data, err := store.Get(t.Context(), "large"); err != nil || len(data) != size {
		t.Errorf("read %d of %d bytes: %v", len(data), size, err)
	}
}
