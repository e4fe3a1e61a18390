package store

import (
	"fmt"
	"io"
	"math/rand/v2"
	"testing"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestModelAcrossFiles compares a store with the model while slots move and its file is converted, rewritten with another
// page size, and sent as a snapshot.
func TestModelAcrossFiles(t *testing.T) {
	for _, pageSize := range []int{1 << 10, 4 << 10, 16 << 10} {
		t.Run(fmt.Sprint(pageSize), func(t *testing.T) { testModelAcrossFiles(t, pageSize) })
	}
}

func testModelAcrossFiles(t *testing.T, pageSize int) {
	seed := seeded.Seed(t)
	rng := rand.New(rand.NewPCG(seed, 3))
	w := newRandomWriter(seed, 20+rng.IntN(300))
	w.firstMoveIndex = 1

	open := func() *Store {
		cfg := testConfig(t.TempDir())
		cfg.MmapBytes = 64 << 10
		createWithPageSize(t, cfg.Path, pageSize)
		s := mustOpen(t, cfg)
		t.Cleanup(func() { s.Close() })
		return s
	}
	s := open()
	write := func() {
		for range 1 + rng.IntN(50) {
			w.applyEntry(t, s)
		}
	}
	rewrite := func() {
		if _, err := s.rewriteFile(); err != nil {
			t.Fatal(err)
		}
	}

	for range 15 {
		write()
		switch rng.IntN(5) {
		case 0:
			mustUpgrade(t, s)
		case 1:
			rewrite()
		case 2: // the snapshot is read after its pages and its file were replaced
			mustCheckpoint(t, s)
			atSnapshot := w.snapshot()
			_, stream, err := s.OpenSnapshot()
			if err != nil {
				t.Fatal(err)
			}
			for range 3 {
				write()
				mustCheckpoint(t, s)
			}
			rewrite()

			s, w = open(), atSnapshot
			installStream(t, s, stream)
		default:
			mustCheckpoint(t, s)
		}

		w.checkState(t, s)
		w.checkReads(t, s, rand.New(rand.NewPCG(rng.Uint64(), 4)), 5)
		mustBeIntact(t, s)
	}
}

func installStream(t *testing.T, s *Store, stream io.ReadCloser) {
	t.Helper()
	defer stream.Close()
	install, err := s.NewInstall()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := io.Copy(install, stream); err != nil {
		t.Fatal(err)
	}
	if err := install.Finish(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := s.Install(install, nil); err != nil {
		t.Fatal(err)
	}
}
