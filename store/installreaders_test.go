package store

import (
	"context"
	"errors"
	"testing"
)

// TestGetDuringInstall: Get returns nothing from a snapshot before the snapshot's state is published. Otherwise a key of
// a slot that was moved and purged would seem deleted, because the caller would still find that the shard owns the slot.
func TestGetDuringInstall(t *testing.T) {
	source := mustOpen(t, testConfig(t.TempDir()))
	defer source.Close()
	source.Begin(9, 1).Commit(9)
	mustCheckpoint(t, source)

	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	key := []byte("moved")
	b := s.Begin(1, 1)
	if _, _, err := b.Put(1, key, nil, 0); err != nil {
		t.Fatal(err)
	}
	b.Commit(1)

	// Go back to the point at which swapState has published only the view.
	before := s.publishedState.Load()
	install := receiveSnapshot(t, s, source)
	if err := errors.Join(install.Finish(t.Context()), s.Install(install, nil)); err != nil {
		t.Fatal(err)
	}
	after := s.publishedState.Swap(before)
	defer s.publishedState.Store(after)

	ctx := &countdownContext{Context: t.Context(), remaining: 10}
	if _, found, err := s.Get(ctx, key, 0); !errors.Is(err, context.Canceled) {
		t.Errorf("got found = %t and error %v, want Get to wait until its context is canceled", found, err)
	}
}
