package nodelog

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/raft"
)

func noPause() error { return nil }

func flipByte(t *testing.T, path string, offset int) {
	t.Helper()
	data := mustReadFile(t, path)
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if _, err := f.WriteAt([]byte{data[offset] ^ 0x10}, int64(offset)); err != nil {
		t.Fatal(err)
	}
}

// TestScrub: the scrub finds a changed byte in each header and frame, and the log keeps working.
func TestScrub(t *testing.T) {
	dir, files := newFilledLog(t)
	l := openLog(t, Config{Dir: dir, SegmentBytes: 1 << 10, withoutCleaner: true})
	defer l.Close()

	for _, path := range files {
		frames := frameOffsets(t, mustReadFile(t, path))
		for _, offset := range append(frames[:len(frames)-1], 7) {
			flipByte(t, path, offset)
			if err := l.Scrub(noPause); !errors.Is(err, ErrCorrupt) {
				t.Errorf("%s, offset %d: got %v, want ErrCorrupt", path, offset, err)
			}
			flipByte(t, path, offset)
		}
	}
	if err := errors.Join(l.Shard(1).StoreLog(entry(41, "more")), l.Scrub(noPause)); err != nil {
		t.Error(err)
	}
}

// TestScrubOfLastWrite: once the scrub has found the last write corrupt, a crash does not turn it into a torn write.
func TestScrubOfLastWrite(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "log")
	l := openLog(t, Config{Dir: dir, SegmentBytes: 1 << 10})
	defer l.Close()
	last := l.currentEnd
	if err := l.Shard(1).StoreLog(entry(1, "acknowledged")); err != nil {
		t.Fatal(err)
	}
	flipByte(t, l.path(1), int(last)+frameHeaderSize)
	if err := l.Scrub(noPause); !errors.Is(err, ErrCorrupt) {
		t.Fatalf("got %v, want ErrCorrupt", err)
	}

	crashed := t.TempDir()
	if err := os.CopyFS(crashed, os.DirFS(dir)); err != nil {
		t.Fatal(err)
	}
	if _, err := Open(Config{Dir: crashed}); !errors.Is(err, ErrCorrupt) {
		t.Errorf("got %v after a crash, want ErrCorrupt", err)
	}
}

// TestScrubOfFailedLog: if the scrub's own write fails, the cleaner reports that and stops. Otherwise its report of an unreadable
// entry would start another scrub, and on a dead disk they would wake each other forever.
func TestScrubOfFailedLog(t *testing.T) {
	dir, files := newFilledLog(t)
	synctest.Test(t, func(t *testing.T) {
		var failure error
		l := openLog(t, Config{Dir: dir, SegmentBytes: 1 << 10, OnFailure: func(err error) { failure = err }})
		defer l.Close()
		synctest.Wait()

		if err := os.Truncate(files[0], fileHeaderSize); err != nil {
			t.Fatal(err)
		}
		_ = l.currentSegment.file.Close() // writes fail from now on
		l.cfg.Salvage = func(uint32, uint64, uint64) []raft.Log {
			t.Error("the cleaner has reported an unreadable entry")
			return nil
		}
		if err := l.Scrub(noPause); !errors.Is(err, ErrFailed) {
			t.Errorf("got %v, want ErrFailed", err)
		}
		synctest.Wait()
		if !errors.Is(failure, ErrFailed) {
			t.Errorf("OnFailure got %v, want ErrFailed", failure)
		}
	})
}
