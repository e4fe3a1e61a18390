package nodelog

import (
	"testing"

	"github.com/hashicorp/raft"
	"golang.org/x/sys/unix"
)

// TestWithoutFallocate: the log works where the system cannot reserve space for a file.
func TestWithoutFallocate(t *testing.T) {
	defer func() { fallocate = unix.Fallocate }()
	for _, errno := range []error{unix.EOPNOTSUPP, unix.ENOSYS, unix.EPERM, unix.ENOSPC} {
		fallocate = func(int, uint32, int64, int64) error { return errno }
		dir := t.TempDir()
		l := openLog(t, Config{Dir: dir, SegmentBytes: 1 << 10})
		for index := range uint64(10) {
			if err := l.Shard(1).StoreLog(&raft.Log{Index: index + 1, Data: make([]byte, 500)}); err != nil {
				t.Fatalf("with %v: %v", errno, err)
			}
		}
		if err := l.Close(); err != nil {
			t.Fatal(err)
		}
		if last, _ := openLog(t, Config{Dir: dir, SegmentBytes: 1 << 10}).Shard(1).LastIndex(); last != 10 {
			t.Errorf("with %v: %d of 10 entries are there again", errno, last)
		}
	}
}
