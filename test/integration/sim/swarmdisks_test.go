package sim

import (
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/store/vfs"
	"github.com/kvd-io/kvd/test/harness/disk"
)

const diskBytes = 128 << 20

// makeDisks gives each node a disk that can lose power. It returns false if this host cannot do that.
func (s *swarm) makeDisks() bool {
	t := s.t
	size := int64(diskBytes)
	if s.has("small-pages") {
		size *= 4 // or slot moves would wait for space
	}

	disks := make(map[string]*disk.Disk)
	for i := range s.config.Nodes {
		name := fmt.Sprintf("n%d", i+1)
		d, err := disk.New(t.TempDir(), name, size)
		if errors.Is(err, disk.ErrUnsupported) {
			t.Logf("LEFT OUT: %v: %v", DiskFaults, err)
			return false
		}
		if err != nil {
			t.Fatal(err)
		}

		t.Cleanup(func() {
			if err := d.Close(); err != nil {
				t.Error(err)
			}
		})
		disks[name] = d
	}
	s.config.Disks = disks

	// All disks start out the same.
	capacity, total, known := vfs.Space(vfs.OS, disks["n1"].Dir())
	if !known {
		t.Fatal("cannot measure the free space of a new disk")
	}
	configure := s.config.ConfigureNode
	s.config.ConfigureNode = func(cfg *server.Config) {
		if configure != nil {
			configure(cfg)
		}
		if d := disks[cfg.Name]; d != nil {
			cfg.FS = repeatableSpace{steppingFS: cfg.FS.(steppingFS), mountPoint: d.Dir(), capacity: capacity, total: total}
		}
	}
	return true
}

type steppingFS interface {
	vfs.FS
	Step(step string)
}

// repeatableSpace derives the free space of a mounted disk from the data of its files. The kernel's own figure differs by a few blocks
// between the replays of a run, because it includes the extent trees. Nodes report it to each other, and set timers by it.
type repeatableSpace struct {
	steppingFS
	mountPoint      string
	capacity, total int64
}

func (r repeatableSpace) Space(string) (free, total int64, err error) {
	// The file that fills a disk gets its size from the kernel's figure, so the unit must be far larger than a block.
	const unit = 256 << 10
	free = r.capacity
	err = filepath.WalkDir(r.mountPoint, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		bytes, err := dataBytes(path)
		free -= (bytes + unit/2) / unit * unit
		if errors.Is(err, fs.ErrNotExist) {
			return nil // deleted meanwhile
		}
		return err
	})
	return max(free, 0), r.total, err
}

// dataBytes returns the total length of a file's extents on Linux, written or not. Data files are sparse, so their size would not do.
func dataBytes(path string) (bytes int64, err error) {
	const fsIocFiemap = 0xc020660b
	var fiemap struct {
		start, length         uint64
		_, mapped, maximum, _ uint32
		extents               [64]struct {
			logical, _, length uint64
			_                  [32]byte
		}
	}
	fiemap.length, fiemap.maximum = math.MaxInt64, uint32(len(fiemap.extents))

	file, err := os.Open(path)
	if err != nil {
		return 0, err
	}
	defer file.Close()
	for {
		if _, _, errno := unix.Syscall(unix.SYS_IOCTL, file.Fd(), fsIocFiemap, uintptr(unsafe.Pointer(&fiemap))); errno != 0 {
			return 0, errno
		}
		for _, extent := range fiemap.extents[:fiemap.mapped] {
			bytes += int64(extent.length)
			fiemap.start = extent.logical + extent.length
		}
		if fiemap.mapped < fiemap.maximum {
			return bytes, nil
		}
	}
}
