package shard

import (
	"testing"

	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/store/vfs"
)

// diskOf is a file system with a disk of a certain size.
type diskOf struct {
	vfs.FS
	total int64
}

func (d diskOf) Space(string) (free, total int64, err error) { return d.total, d.total, nil }

// TestUncheckpointedFollowsTheDisk: data that is applied and not checkpointed is in the log, too, so by default it
// takes at most an eighth of the disk. A value that the user has set is not changed.
func TestUncheckpointedFollowsTheDisk(t *testing.T) {
	const mib = 1 << 20
	for _, c := range []struct{ set, def, disk, want int64 }{
		{0, 0, 1 << 40, store.DefaultNodeBytes},
		{0, 0, 800 * mib, 100 * mib},
		{0, 1024 * mib, 1 << 40, 1024 * mib},
		{0, 1024 * mib, 4096 * mib, 512 * mib},
		{0, 64 * mib, 4096 * mib, 64 * mib},
		{1024 * mib, 64 * mib, 4096 * mib, 1024 * mib},
	} {
		cfg := Config{FS: diskOf{vfs.OS, c.disk}, UncheckpointedBytes: c.set, DefaultUncheckpointedBytes: c.def}
		if got := diskLimitsFor(cfg, 4).uncheckpointedBytes; got != c.want {
			t.Errorf("%+v: %d MiB", c, got/mib)
		}
	}
}

// TestAllSlotsLogFollowsTheDisk: a single shard retains the log of four, within an eighth of the disk. A retention that the user
// has set is not changed.
func TestAllSlotsLogFollowsTheDisk(t *testing.T) {
	const mib = 1 << 20
	for _, c := range []struct{ logBytes, disk, want int64 }{
		{DefaultRetention.LogBytes, 1 << 40, 4 * DefaultRetention.LogBytes},
		{DefaultRetention.LogBytes, 800 * mib, 100 * mib},
		{mib, 1 << 40, 0},
	} {
		cfg := Config{FS: diskOf{vfs.OS, c.disk}, Retention: Retention{LogBytes: c.logBytes}}
		if got := diskLimitsFor(cfg, 1).allSlotsLogBytes; got != c.want {
			t.Errorf("%+v: got %d MiB", c, got/mib)
		}
	}
}

// TestLogsFitTheDiskAfterSplit: the limits follow from the shards at bootstrap, so they leave space for the shards that a default
// cluster splits into.
func TestLogsFitTheDiskAfterSplit(t *testing.T) {
	const disk = 800 << 20
	cfg := Config{FS: diskOf{vfs.OS, disk}, Retention: DefaultRetention, AutoShards: true}
	if got, want := 4*diskLimitsFor(cfg, 1).retention.LogBytes, int64(disk/logDiskDivisor); got > want {
		t.Errorf("four shards retain %d MiB of log, want at most %d", got>>20, want>>20)
	}
}

// TestLogsFitTheDiskWithManyShards: a default cluster that has grown and shrunk again has more shards per node than any plan says.
func TestLogsFitTheDiskWithManyShards(t *testing.T) {
	const disk, shards = 2 << 30, 9
	cfg := Config{FS: diskOf{vfs.OS, disk}, Retention: DefaultRetention, AutoShards: true}
	limits := diskLimitsFor(cfg, 1)
	if got, want := limits.logBytesOfEach(shards), int64(disk/logDiskDivisor/shards); got != want {
		t.Errorf("each shard may retain %d MiB of log, want %d", got>>20, want>>20)
	}
}
