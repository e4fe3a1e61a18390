package store

import (
	"errors"
	"math"
	"testing"
)

// TestPanicInRead: a panic fails only its read if the file is intact, and the store if it is not.
func TestPanicInRead(t *testing.T) {
	read := func(s *Store) error {
		return s.readError(t.Context(), "read", catchFaults(func() error { panic("a bug") }))
	}

	_, image := lastCheckpointImages(t)
	s := mustOpen(t, configWith(t, image))
	defer s.Close()
	if err := read(s); err == nil || IsCorruption(err) {
		t.Errorf("got %v, want an error other than corruption", err)
	}
	if s.Err() != nil || s.Inconsistency() == "" {
		t.Errorf("got the failure %v and the finding %q, want only a finding", s.Err(), s.Inconsistency())
	}

	if err := read(storeWithStalePage(t)); !errors.Is(err, ErrFailed) || !IsCorruption(err) {
		t.Errorf("got %v, want a corrupt store", err)
	}
}

// TestReinstate: a file with a stale page, or one that the log does not continue, does not go back in use by itself.
func TestReinstate(t *testing.T) {
	stale := storeWithStalePage(t)
	if err := stale.Close(); err != nil {
		t.Fatal(err)
	}
	target := testConfig(t.TempDir())
	if err := Reinstate(t.Context(), target, stale.config.Path, 0); !IsCorruption(err) {
		t.Errorf("stale page: got %v, want corruption", err)
	}

	_, image := lastCheckpointImages(t)
	path := configWith(t, image).Path
	if err := Reinstate(t.Context(), target, path, math.MaxUint64); !IsCorruption(err) {
		t.Errorf("old file: got %v, want corruption", err)
	}
	if err := Reinstate(t.Context(), target, path, 1); err != nil {
		t.Errorf("intact file: %v", err)
	}
}
