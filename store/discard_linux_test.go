package store

import (
	"bufio"
	"os"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/poll"
)

// TestReplacedFileLeavesMemory: the pages of a replaced file are removed from memory before the file is unmapped. That
// must not disturb its remaining readers.
func TestReplacedFileLeavesMemory(t *testing.T) {
	cfg := testConfig(t.TempDir())
	s := mustOpen(t, cfg)
	defer s.Close()
	writeNumberedKeys(t, s, 0, 64*keysPerEntry, 4<<10, func() {})
	mustCheckpoint(t, s)
	mustBeIntact(t, s) // it reads everything
	old := s.view.Load().file
	size, _ := old.sizeAndFreeBytes()
	if got := mappedBytes(t, cfg.Path); got < size/4 || size < unmapStepBytes {
		t.Fatalf("of a file of %d bytes %d are mapped after a read of all", size, got)
	}

	r, err := old.acquireReader()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := s.rewriteFile(); err != nil {
		t.Fatal(err)
	}
	for began := time.Now(); ; time.Sleep(time.Millisecond) {
		left := mappedBytes(t, cfg.Path+" (deleted)")
		if left == 0 {
			break
		}
		if time.Since(began) > poll.Timeout() {
			t.Fatalf("%d bytes are still mapped", left)
		}
	}

	for n := range 64 * keysPerEntry {
		if _, found, err := r.findLive(numberedKey(n)); err != nil || !found {
			t.Fatalf("key %d: %v, %v", n, found, err)
		}
	}
	old.releaseReader(r)
}

// mappedBytes returns how many bytes of a file's memory map are in memory.
func mappedBytes(t *testing.T, path string) int64 {
	t.Helper()
	smaps, err := os.Open("/proc/self/smaps")
	if err != nil {
		t.Fatal(err)
	}
	defer smaps.Close()

	found := false
	for lines := bufio.NewScanner(smaps); lines.Scan(); {
		fields := strings.Fields(lines.Text())
		if strings.Contains(fields[0], "-") {
			found = strings.HasSuffix(lines.Text(), path)
		}
		if found && fields[0] == "Rss:" {
			kib, err := strconv.ParseInt(fields[1], 10, 64)
			if err != nil {
				t.Fatal(err)
			}
			return kib << 10
		}
	}
	t.Fatalf("%s is not mapped", path)
	return 0
}
