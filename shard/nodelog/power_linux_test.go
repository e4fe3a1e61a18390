package nodelog

import (
	"errors"
	"math/rand/v2"
	"path/filepath"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/test/harness/disk"
)

// nothingWritten makes a power cut lose all that was not synced: the kernel has written no page on its own.
type nothingWritten struct{}

func (nothingWritten) Uint64() uint64 { return 1 << 32 }

// TestPowerCut: an entry that StoreLog has accepted survives a power cut.
func TestPowerCut(t *testing.T) {
	d, err := disk.New(t.TempDir(), "disk", 64<<20)
	if errors.Is(err, disk.ErrUnsupported) {
		t.Skipf("no disk can lose its power here: %v", err)
	}
	if err != nil {
		t.Fatal(err)
	}
	defer d.Close()

	cfg := Config{Dir: filepath.Join(d.Dir(), "log"), SegmentBytes: 64 << 10}
	l := openLog(t, cfg)
	if err := l.Shard(1).StoreLog(entry(1, "accepted")); err != nil {
		t.Fatal(err)
	}

	if err := d.PowerCut(rand.New(nothingWritten{})); err != nil {
		t.Fatal(err)
	}
	_ = l.Close() // its disk is gone
	if err := d.Restore(); err != nil {
		t.Fatal(err)
	}

	l = openLog(t, cfg)
	var e raft.Log
	if err := l.Shard(1).GetLog(1, &e); err != nil || string(e.Data) != "accepted" {
		t.Errorf("the entry is %q, %v", e.Data, err)
	}
	if err := l.Close(); err != nil {
		t.Error(err)
	}
}
