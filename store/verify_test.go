package store

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"go.etcd.io/bbolt"

	"github.com/kvd-io/kvd/test/harness/corrupt"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// mustOpenUnverified opens a store as if its file were too large to be verified first.
func mustOpenUnverified(t testing.TB, cfg Config) *Store {
	t.Helper()
	cfg.Budget = NewMemoryBudget(BudgetConfig{OpenVerifyBytes: -1})
	return mustOpen(t, cfg)
}

func mustReadImage(t *testing.T, path string) corrupt.Image {
	t.Helper()
	image, err := corrupt.Read(path)
	if err != nil {
		t.Fatal(err)
	}
	return image
}

// lastCheckpointImages returns a data file before and after its last checkpoint. It has history, large values and reused pages.
func lastCheckpointImages(t *testing.T) (before, after corrupt.Image) {
	t.Helper()
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	mustUpgrade(t, s)

	w := newRandomWriter(seeded.Seed(t), 300)
	for range 6 {
		release, err := s.pauseCheckpoints(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		before = mustReadImage(t, s.config.Path)
		for range 30 {
			w.applyEntry(t, s)
		}
		release()
		mustCheckpoint(t, s)
	}

	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	return before, mustReadImage(t, s.config.Path)
}

// configWith returns the configuration of a store whose data file has the given content.
func configWith(t *testing.T, image []byte) Config {
	t.Helper()
	cfg := testConfig(t.TempDir())
	cfg.Logger = slog.New(slog.DiscardHandler)
	if err := os.WriteFile(cfg.Path, image, 0o600); err != nil {
		t.Fatal(err)
	}
	return cfg
}

// scrubAll scrubs each part of the file, and returns the first error.
func scrubAll(t *testing.T, s *Store) error {
	for part := range ScrubParts {
		if err := s.Scrub(t.Context(), part); err != nil {
			return err
		}
	}
	return nil
}

// TestEveryLostWriteIsFound loses each write of a checkpoint in turn, whatever the page holds. Open finds it, as does a
// store that receives the file as a snapshot, and so does the scrub if it happens while the store is open.
func TestEveryLostWriteIsFound(t *testing.T) {
	before, after := lastCheckpointImages(t)
	written := after.ChangedSince(before)
	if len(written) < 10 {
		t.Fatalf("got %d written pages, want at least 10", len(written))
	}

	for _, id := range written {
		lost := corrupt.Image(bytes.Clone(after))
		copy(lost.Page(id), before.Page(id))
		if s, err := Open(configWith(t, lost)); !IsCorruption(err) {
			t.Errorf("page %d: Open returned %v, want corruption", id, err)
			_ = s.Close()
		}

		target := testConfig(t.TempDir())
		err := Create(t.Context(), target, bytes.NewReader(lost), func(SnapshotMeta) error { return nil })
		if !IsCorruption(err) {
			t.Errorf("page %d: receiving the file returned %v, want corruption", id, err)
		}
		if left, _ := filepath.Glob(target.Path + "*"); len(left) > 0 {
			t.Errorf("page %d: the rejected file left %v", id, left)
		}

		s := mustOpen(t, configWith(t, after))
		if err := corrupt.WritePage(s.config.Path, id, before.Page(id)); err != nil {
			t.Fatal(err)
		}
		if err := scrubAll(t, s); !errors.Is(err, ErrCorrupt) || s.Err() == nil {
			t.Errorf("page %d: the scrub returned %v, want a failed store", id, err)
		}
		_ = s.Close()
	}
}

// storeWithStalePage returns an open, unverified store in which one page of live keys holds older values of the same
// keys. The checksum of each record is valid, and the keys are in order.
func storeWithStalePage(t *testing.T) *Store {
	t.Helper()
	s := mustOpen(t, configWith(t, emptyFileImage(t)))
	var images []corrupt.Image
	for round := range uint64(2) {
		rev := (round + 1) << (segmentBits + 1)
		b := s.Begin(round+1, 1)
		for i := range 200 {
			if _, _, err := b.Put(rev, fmt.Appendf(nil, "key-%03d", i), fmt.Appendf(nil, "round-%d", round), 0); err != nil {
				t.Fatal(err)
			}
		}
		b.SetCompactedRevision(rev + 1<<segmentBits)
		b.Commit(rev + 1<<segmentBits)
		mustCheckpoint(t, s)
		images = append(images, mustReadImage(t, s.config.Path))
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}

	leafOf := func(image corrupt.Image, value string) int {
		for _, id := range image.ChangedSince(emptyFileImage(t)) {
			if image.IsLeafWith(id, "key-100\x01") && image.IsLeafWith(id, value) {
				return id
			}
		}
		t.Fatalf("no page has %s", value)
		return 0
	}
	current := leafOf(images[1], "round-1")
	stale := bytes.Clone(images[0].Page(leafOf(images[0], "round-0")))
	copy(stale[:8], images[1].Page(current)) // the id
	if err := corrupt.WritePage(s.config.Path, current, stale); err != nil {
		t.Fatal(err)
	}

	s = mustOpenUnverified(t, s.config)
	t.Cleanup(func() { _ = s.Close() })
	if v, _, err := s.Get(t.Context(), []byte("key-100"), 0); err != nil || string(v.Value) != "round-0" {
		t.Fatalf("got %q and error %v, want the stale value, or the test proves nothing", v.Value, err)
	}
	return s
}

func emptyFileImage(t *testing.T) corrupt.Image {
	t.Helper()
	s := mustOpen(t, testConfig(t.TempDir()))
	mustUpgrade(t, s)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	return mustReadImage(t, s.config.Path)
}

// TestStalePageDoesNotSpread: each operation that reads the whole file finds a page with older values, which no
// record's checksum reveals. In particular, neither a snapshot nor a rewrite passes it on.
func TestStalePageDoesNotSpread(t *testing.T) {
	for name, read := range map[string]func(*Store) error{
		"verify": func(s *Store) error { return s.Verify(t.Context()) },
		"scrub":  func(s *Store) error { return scrubAll(t, s) },
		"rewrite": func(s *Store) error {
			s.view.Load().file.verified.Store(true) // as if the page had been lost later
			_, err := s.rewriteFile()
			return err
		},
		"snapshot": func(s *Store) error {
			_, stream, err := s.OpenSnapshot()
			if err != nil {
				return err
			}
			defer stream.Close()
			_, err = io.Copy(io.Discard, stream)
			return err
		},
		"verify after the keys were overwritten": func(s *Store) error {
			const rev = 16 << segmentBits
			b := s.Begin(3, 1)
			for i := range 200 {
				_, _, _ = b.Put(rev, fmt.Appendf(nil, "key-%03d", i), nil, 0) // an error fails the checkpoint
			}
			b.Commit(rev)
			mustCheckpoint(t, s)
			return s.Verify(t.Context())
		},
	} {
		s := storeWithStalePage(t)
		if err := read(s); !errors.Is(err, ErrCorrupt) {
			t.Errorf("%s: got %v, want ErrCorrupt", name, err)
		}
		if _, _, err := s.Get(t.Context(), []byte("key-100"), 0); !errors.Is(err, ErrFailed) {
			t.Errorf("%s: a later read returned %v, want ErrFailed", name, err)
		}
	}

	if result, err := storeWithStalePage(t).Check(t.Context()); err != nil || !result.Corrupt {
		t.Errorf("Check returned %+v and error %v, want corruption", result, err)
	}
}

// TestFileOfEarlierRelease: a file that was last written without sums is checked record by record, while checkpoints continue,
// and has sums from then on.
func TestFileOfEarlierRelease(t *testing.T) {
	cfg, w := createFilled(t, seeded.Seed(t))
	db, err := bbolt.Open(cfg.Path, 0o600, nil)
	if err == nil {
		err = errors.Join(db.Update(func(*bbolt.Tx) error { return nil }), db.Close())
	}
	if err != nil {
		t.Fatal(err)
	}
	write := func(s *Store) {
		for range 50 {
			w.applyEntry(t, s)
		}
		mustCheckpoint(t, s)
	}

	s := mustOpenUnverified(t, cfg)
	if s.Verified() || s.view.Load().file.writer.initialSums.Load() != nil {
		t.Fatal("the file is verified or has sums, want neither")
	}
	write(s)
	verified := make(chan error)
	go func() { verified <- s.Verify(t.Context()) }()
	write(s)
	if err := <-verified; err != nil || !s.Verified() {
		t.Fatalf("got %v, want a verified file", err)
	}
	write(s)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}

	s = mustOpenUnverified(t, cfg)
	defer s.Close()
	if s.view.Load().file.writer.initialSums.Load() == nil {
		t.Error("the reopened file has no sums")
	}
	if err := s.Verify(t.Context()); err != nil {
		t.Error(err)
	}
}

// TestOpenVerifiesAfterDyingUnverified: a page cycle can crash the process before a large file is verified. That must not
// go on forever, but neither an orderly stop nor a single crash slows down the next start.
func TestOpenVerifiesAfterDyingUnverified(t *testing.T) {
	_, image := lastCheckpointImages(t)
	cfg := configWith(t, image)

	for i, start := range []struct{ wantVerified, crash bool }{
		{false, false}, {false, true}, {false, false}, {false, true}, {false, true}, {true, true}, {false, false},
	} {
		s := mustOpenUnverified(t, cfg)
		if got := s.Verified(); got != start.wantVerified {
			t.Errorf("start %d: verified is %v, want %v", i, got, start.wantVerified)
		}

		if start.crash {
			crashed := testConfig(t.TempDir())
			if err := os.CopyFS(filepath.Dir(crashed.Path), os.DirFS(filepath.Dir(cfg.Path))); err != nil {
				t.Fatal(err)
			}
			cfg = crashed
		}
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

// TestScrubOfOnePart: in a file with more stripes than parts, a zeroed page is found by the scrub of its part, and of no other.
func TestScrubOfOnePart(t *testing.T) {
	s := mustOpen(t, configWith(t, emptyFileImage(t)))
	defer s.Close()
	b := s.Begin(1, 1)
	value := bytes.Repeat([]byte("v"), 1<<20)
	for i := range (ScrubParts + 4) * stripePages * os.Getpagesize() / len(value) {
		if _, _, err := b.Put(1, fmt.Appendf(nil, "key-%d", i), value, 0); err != nil {
			t.Fatal(err)
		}
	}
	b.Commit(1)
	mustCheckpoint(t, s)
	if err := scrubAll(t, s); err != nil {
		t.Fatal(err)
	}

	const part = 2
	page := (ScrubParts+part)*stripePages + 7
	if err := corrupt.WritePage(s.config.Path, page, make([]byte, os.Getpagesize())); err != nil {
		t.Fatal(err)
	}
	for other := range ScrubParts {
		if other == part {
			continue
		}
		if err := s.Scrub(t.Context(), other); err != nil {
			t.Fatalf("part %d: got %v, want no error", other, err)
		}
	}
	if err := s.Scrub(t.Context(), part); !errors.Is(err, ErrCorrupt) {
		t.Errorf("got %v, want ErrCorrupt", err)
	}
}

// TestCreateRemovesHints: the lookups in a corrupt file are not replayed on its replacement.
func TestCreateRemovesHints(t *testing.T) {
	_, image := lastCheckpointImages(t)
	cfg := testConfig(t.TempDir())
	if err := os.WriteFile(cfg.Path+hintSuffix+"1", nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := Create(t.Context(), cfg, bytes.NewReader(image), func(SnapshotMeta) error { return nil }); err != nil {
		t.Fatal(err)
	}
	if files, _ := filepath.Glob(cfg.Path + "*"); len(files) != 1 {
		t.Errorf("got %v, want only the data file", files)
	}
}

// TestReplacedFileIsNotMarkedUnverified: a snapshot or a rewrite replaces an unverified file with a verified one, on which
// nobody calls Verify. A later crash must not make Open verify it.
func TestReplacedFileIsNotMarkedUnverified(t *testing.T) {
	_, image := lastCheckpointImages(t)
	source := mustOpen(t, configWith(t, image))
	defer source.Close()

	for name, replace := range map[string]func(*Store) error{
		"snapshot": func(s *Store) error {
			i := receiveSnapshot(t, s, source)
			return errors.Join(i.Finish(t.Context()), s.Install(i, nil))
		},
		"rewrite": func(s *Store) error {
			_, err := s.rewriteFile()
			return err
		},
	} {
		s := mustOpenUnverified(t, configWith(t, emptyFileImage(t)))
		if err := replace(s); err != nil || !s.Verified() {
			t.Fatalf("%s: got %v, want a verified file", name, err)
		}
		if _, err := os.Stat(s.config.Path + unverifiedSuffix); err == nil {
			t.Errorf("%s: the file is still marked as unverified", name)
		}
		_ = s.Close()
	}
}
