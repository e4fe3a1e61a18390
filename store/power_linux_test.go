package store

import (
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"github.com/kvd-io/kvd/test/harness/disk"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// zeroSource is a random source for a power cut before the kernel has written any data on its own.
type zeroSource struct{}

func (zeroSource) Uint64() uint64 { return 1 << 32 }

// newDisk returns a simulated disk that can lose its power.
func newDisk(t *testing.T) *disk.Disk {
	t.Helper()
	d, err := disk.New(t.TempDir(), "disk", 256<<20)
	if errors.Is(err, disk.ErrUnsupported) {
		t.Skipf("no disk can lose its power here: %v", err)
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := d.Close(); err != nil {
			t.Error(err)
		}
	})
	return d
}

// TestPowerCutWhileUpgraded: if the power fails at any point while a data file is converted to the newest format, the file
// has all its content afterwards, in the old or in the new format.
func TestPowerCutWhileUpgraded(t *testing.T) {
	seed := seeded.Seed(t)
	rng := rand.New(rand.NewPCG(seed, 1))
	d := newDisk(t)
	for _, cut := range []string{"checkpoint:frozen", "checkpoint:written", "checkpoint:committed", "checkpoint:published"} {
		dir := filepath.Join(d.Dir(), cut)
		if err := os.Mkdir(dir, 0o700); err != nil {
			t.Fatal(err)
		}
		cfg := testConfig(dir)
		armed := false
		cfg.onStep = func(step string) {
			if armed && step == cut {
				armed = false
				if err := d.PowerCut(rng); err != nil {
					t.Error(err)
				}
			}
		}

		s := mustOpen(t, cfg)
		w := newRandomWriter(seed, 500)
		for range 300 {
			w.applyEntry(t, s)
		}
		mustCheckpoint(t, s)

		armed = true
		upgradeErr := s.UpgradeFormat(t.Context(), NewestFormat)
		s.Close()
		if armed {
			t.Fatalf("%s never came", cut)
		}

		if err := d.Restore(); err != nil {
			t.Fatal(err)
		}
		s = mustOpen(t, cfg)
		if format := s.Stats().Format; upgradeErr == nil && format != NewestFormat {
			t.Errorf("cut at %s: the file has format %d, and Upgrade has returned", cut, format)
		}
		w.checkState(t, s)
		w.checkReads(t, s, rng, 30)
		mustUpgrade(t, s)
		mustBeIntact(t, s)
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	}
}

// TestOpenedIsDurable: everything that is visible after Open survives a power cut, even if the last process was killed
// between writing a checkpoint's meta page and syncing it.
func TestOpenedIsDurable(t *testing.T) {
	d := newDisk(t)
	cfg := testConfig(d.Dir())
	s := mustOpen(t, cfg)
	metas := func() []byte {
		data := make([]byte, metaPageCount*os.Getpagesize())
		if _, err := s.view.Load().file.handle.ReadAt(data, 0); err != nil {
			t.Fatal(err)
		}
		return data
	}

	writeNumberedKeys(t, s, 0, keysPerEntry, 100, func() {})
	mustCheckpoint(t, s)
	before := metas()
	writeNumberedKeys(t, s, 0, keysPerEntry, 100, func() {})
	mustCheckpoint(t, s)
	after := metas()
	s.Close()

	rewrite := func(metas []byte, sync bool) {
		f, err := os.OpenFile(cfg.Path, os.O_RDWR, 0)
		if err == nil {
			_, err = f.WriteAt(metas, 0)
		}
		if err == nil && sync {
			err = f.Sync()
		}
		err = errors.Join(err, f.Close())
		if err != nil {
			t.Fatal(err)
		}
	}
	rewrite(before, true)
	rewrite(after, false)

	s = mustOpen(t, cfg)
	shown := s.CheckpointMeta().Index
	if err := d.PowerCut(rand.New(zeroSource{})); err != nil {
		t.Fatal(err)
	}
	s.Close()

	if err := d.Restore(); err != nil {
		t.Fatal(err)
	}
	s = mustOpen(t, cfg)
	defer s.Close()
	if got := s.CheckpointMeta().Index; got != shown || shown != 2 {
		t.Errorf("a checkpoint of entry %d after the power cut, %d before", got, shown)
	}
	mustBeIntact(t, s)
}
