package nodelog

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/store/vfs"
	"github.com/kvd-io/kvd/test/harness/faultfs"
	"github.com/kvd-io/kvd/test/harness/poll"
)

func entry(index uint64, data string) *raft.Log {
	return &raft.Log{Index: index, Term: 1, Data: []byte(data)}
}

// newFilledLog makes a log with some segments, and returns their files.
func newFilledLog(t *testing.T) (dir string, files []string) {
	t.Helper()
	dir = filepath.Join(t.TempDir(), "log")
	l := openLog(t, Config{Dir: dir, SegmentBytes: 1 << 10})
	g := l.Shard(1)
	for i := uint64(1); i <= 40; i++ {
		if err := g.StoreLog(entry(i, fmt.Sprint("the entry ", i))); err != nil {
			t.Fatal(err)
		}
	}
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	files, err := filepath.Glob(filepath.Join(dir, "*.log"))
	if err != nil || len(files) < 3 {
		t.Fatal(files, err)
	}
	return dir, files
}

func mustReadFile(t *testing.T, path string) []byte {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return data
}

// TestCorruption: Open reports every byte on disk that was changed or lost, with the file and, if
// there is one, the offset. The only exception is the mark at the end of a closed log: if that
// is corrupt, it looks like an interrupted write.
func TestCorruption(t *testing.T) {
	dir, files := newFilledLog(t)
	last := files[len(files)-1]
	expectCorrupt := func(path string, data []byte, wantText string) {
		t.Helper()
		original := mustReadFile(t, path)
		if err := os.WriteFile(path, data, filePerm); err != nil {
			t.Fatal(err)
		}
		l, err := Open(Config{Dir: dir})
		if err == nil {
			_ = l.Close()
			t.Errorf("%s: the corruption is not reported", path)
		} else if !errors.Is(err, ErrCorrupt) || !strings.Contains(err.Error(), path) || !strings.Contains(err.Error(), wantText) {
			t.Errorf("%s: %v", path, err)
		}
		if err := os.WriteFile(path, original, filePerm); err != nil {
			t.Fatal(err)
		}
	}

	for _, path := range files {
		data := mustReadFile(t, path)
		frames := frameOffsets(t, data)
		end := frames[len(frames)-1]
		if path == last {
			end = frames[len(frames)-2] // where the last frame begins
		}

		for offset := range end {
			if (offset >= 44 && offset < fileHeaderSize) || isPadding(data, offset) {
				continue // zeros that mean nothing
			}
			flipped := append([]byte{}, data...)
			flipped[offset] ^= 0x10
			expectCorrupt(path, flipped, "offset")
		}
		expectCorrupt(path, data[:len(data)-1], "")
		expectCorrupt(path, data[:end], "")
		if path != last {
			expectCorrupt(path, nil, "")
		}
	}

	for i, wantText := range []string{"entry 1 is missing", files[1]} {
		original := mustReadFile(t, files[i])
		if err := os.Remove(files[i]); err != nil {
			t.Fatal(err)
		}
		if _, err := Open(Config{Dir: dir}); !errors.Is(err, ErrCorrupt) || !strings.Contains(err.Error(), wantText) {
			t.Errorf("segment %d is missing: %v", i, err)
		}
		if err := os.WriteFile(files[i], original, filePerm); err != nil {
			t.Fatal(err)
		}
	}
	openLog(t, Config{Dir: dir}) // all files are restored, so the log can be opened
}

// frameOffsets returns where the frames of a segment begin, and where the last one ends.
func frameOffsets(t *testing.T, data []byte) []int {
	t.Helper()
	offsets := []int{fileHeaderSize}
	_, _, salt, err := readSegmentHeader(data, binary.LittleEndian.Uint64(data[8:]))
	if err != nil {
		t.Fatal(err)
	}
	for {
		last := offsets[len(offsets)-1]
		_, size, ok := readFrame(data[last:], salt)
		if !ok {
			return offsets
		}
		offsets = append(offsets, last+int(size))
	}
}

// isPadding reports whether a byte of a segment is padding behind a payload, or an unused part of
// a header.
func isPadding(data []byte, offset int) bool {
	for frameStart := fileHeaderSize; frameStart < len(data); {
		n := int(data[frameStart]) | int(data[frameStart+1])<<8 | int(data[frameStart+2])<<16
		size := int(frameSize(n))
		if offset < frameStart+size {
			return offset >= frameStart+frameHeaderSize+n
		}
		frameStart += size
	}
	return false
}

// TestTornTail: a write that a crash interrupted is truncated, and the log continues from there.
func TestTornTail(t *testing.T) {
	dir, files := newFilledLog(t)
	last := files[len(files)-1]
	data := mustReadFile(t, last)
	frames := frameOffsets(t, data)
	end := frames[len(frames)-1]

	for cut := 1; cut < frameHeaderSize; cut++ {
		torn := append([]byte{}, data...)
		copy(torn[end:], data[fileHeaderSize:fileHeaderSize+cut])
		if err := os.WriteFile(last, torn, filePerm); err != nil {
			t.Fatal(err)
		}

		l := openLog(t, Config{Dir: dir})
		g := l.Shard(1)
		if n, _ := g.LastIndex(); n != 40 {
			t.Errorf("cut after %d bytes: the last entry is %d", cut, n)
		}
		if err := g.StoreLog(entry(41, "more")); err != nil {
			t.Error(err)
		}
		if err := l.Close(); err != nil {
			t.Error(err)
		}

		l = openLog(t, Config{Dir: dir})
		if n, _ := l.Shard(1).LastIndex(); n != 41 {
			t.Errorf("cut after %d bytes, and written to: the last entry is %d", cut, n)
		}
		if err := l.Close(); err != nil {
			t.Error(err)
		}
	}
}

// TestTornBatch: when the first part of a write is lost, its later frames are truncated, too. They
// do not reappear once the first part has been written again.
func TestTornBatch(t *testing.T) {
	dir, files := newFilledLog(t)
	last := files[len(files)-1]
	data := mustReadFile(t, last)
	frames := frameOffsets(t, data)
	end := int64(frames[len(frames)-1])
	_, _, salt, err := readSegmentHeader(data, uint64(len(files)))
	if err != nil {
		t.Fatal(err)
	}

	lost := appendFrame(nil, salt, end, 1, kindEntries, appendEntries(nil, []*raft.Log{entry(41, "lost")}))
	copy(data[end+int64(len(lost)):], appendFrame(nil, salt, end, 1, kindEntries, appendEntries(nil, []*raft.Log{entry(42, "left")})))
	if err := os.WriteFile(last, data, filePerm); err != nil {
		t.Fatal(err)
	}

	l := openLog(t, Config{Dir: dir})
	if err := l.Shard(1).StoreLog(entry(41, "more")); err != nil { // as long as what was lost
		t.Fatal(err)
	}
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	if n, _ := openLog(t, Config{Dir: dir}).Shard(1).LastIndex(); n != 41 {
		t.Errorf("the last entry is %d", n)
	}
}

// TestReusedFile: the old frames in a reused file are not taken for frames of the new segment.
func TestReusedFile(t *testing.T) {
	made, rolled := 0, 0
	cfg := Config{Dir: filepath.Join(t.TempDir(), "log"), SegmentBytes: 4 << 10, withoutCleaner: true}
	cfg.beforeStep = func(step string) {
		switch step {
		case "create":
			made++
		case "rename":
			rolled++
		}
	}

	l := openLog(t, cfg)
	g := l.Shard(1)
	for i := uint64(1); i <= 500; i++ {
		if err := errors.Join(g.StoreLog(entry(i, strings.Repeat("x", int(i%50)))), g.DeleteRange(1, max(i, 20)-20), l.clean()); err != nil {
			t.Fatal(err)
		}
		if i%100 > 0 {
			continue
		}

		if err := l.Close(); err != nil {
			t.Fatal(err)
		}
		l = openLog(t, cfg)
		g = l.Shard(1)
		first, _ := g.FirstIndex()
		last, _ := g.LastIndex()
		if first != i-19 || last != i {
			t.Errorf("after %d entries: there are %d to %d", i, first, last)
		}
	}

	if rolled < 10 || made > 5 {
		t.Errorf("%d segments were made of %d files", rolled, made)
	}
	if old, _ := filepath.Glob(filepath.Join(cfg.Dir, "*"+spareSuffix)); len(old) > 1 {
		t.Errorf("there are %q", old)
	}
}

// TestFailedWrite: after a failed write the log accepts nothing more, of any shard.
func TestFailedWrite(t *testing.T) {
	files := faultfs.New()
	l := openLog(t, Config{Dir: filepath.Join(t.TempDir(), "log"), FS: files})
	shard1, shard2 := l.Shard(1), l.Shard(2)
	if err := shard1.StoreLog(entry(1, "a")); err != nil {
		t.Fatal(err)
	}

	files.Break(errors.New("the disk is gone"))
	for _, err := range []error{shard1.StoreLog(entry(2, "b")), shard2.Set([]byte("k"), []byte("v")), shard1.DeleteRange(1, 1)} {
		if !errors.Is(err, ErrFailed) {
			t.Errorf("after the disk has failed: %v", err)
		}
	}
	if n, _ := shard1.LastIndex(); n != 1 {
		t.Errorf("the last entry is %d", n)
	}

	if err := l.Close(); err != nil {
		t.Logf("closed with %v", err)
	}
	if err := shard1.StoreLog(entry(2, "b")); err == nil {
		t.Error("a closed log takes entries")
	}
}

// TestFailedSync: a failed sync is not tried again. The data may be lost from memory by then,
// and the next sync could succeed all the same.
func TestFailedSync(t *testing.T) {
	files := faultfs.New()
	armed, syncs := false, 0
	cfg := Config{Dir: filepath.Join(t.TempDir(), "log"), FS: files}
	cfg.beforeStep = func(step string) {
		if armed && step == "sync" {
			syncs++
			files.Break(errors.New("the disk is gone"))
		}
	}
	l := openLog(t, cfg)

	armed = true
	for i := range uint64(3) {
		if err := l.Shard(1).StoreLog(entry(i+1, "x")); !errors.Is(err, ErrFailed) {
			t.Errorf("append %d: %v", i, err)
		}
	}
	if syncs != 1 {
		t.Errorf("%d syncs after one has failed", syncs)
	}
	_ = l.Close() // it has failed
}

// TestPanic: a panic during a write fails the log, as an error does.
func TestPanic(t *testing.T) {
	cfg := Config{Dir: filepath.Join(t.TempDir(), "log")}
	armed := false
	cfg.beforeStep = func(string) {
		if armed {
			panic("planned")
		}
	}
	l := openLog(t, cfg)
	armed = true
	for i := range uint64(2) {
		if err := l.Shard(1).StoreLog(entry(i+1, "x")); !errors.Is(err, ErrFailed) || !strings.Contains(err.Error(), "planned") {
			t.Errorf("append %d: %v", i, err)
		}
	}
	if err := l.Close(); err != nil {
		t.Error(err)
	}
}

// TestFailedCleaner: OnFailure is called when the cleaner fails, even if nothing is written.
func TestFailedCleaner(t *testing.T) {
	files := faultfs.New()
	failed := make(chan error, 1)
	l := openLog(t, Config{
		Dir:          filepath.Join(t.TempDir(), "log"),
		FS:           files,
		SegmentBytes: 4 << 10,
		OnFailure:    func(err error) { failed <- err },
	})
	g := l.Shard(1)
	for i := uint64(1); i <= 100; i++ {
		if err := g.StoreLog(entry(i, strings.Repeat("x", 100))); err != nil {
			t.Fatal(err)
		}
	}

	l.mu.Lock() // what is dropped here has to be cleaned up
	l.shards[1].dropPrefix(90)
	l.mu.Unlock()
	files.Break(errors.New("the disk is gone"))
	l.wakeCleaner()
	if err := <-failed; !errors.Is(err, ErrFailed) {
		t.Error(err)
	}
	_ = l.Close() // fails, because the disk is gone
}

// TestSharedSync: requests that come during a sync share the next one.
func TestSharedSync(t *testing.T) {
	const groups = 16
	syncs := 0
	first := make(chan struct{})
	resume := make(chan struct{})
	cfg := Config{Dir: filepath.Join(t.TempDir(), "log")}
	armed := false
	cfg.beforeStep = func(step string) {
		if !armed || step != "sync" {
			return
		}
		syncs++
		if syncs == 1 {
			close(first)
			<-resume
		}
	}

	l := openLog(t, cfg)
	armed = true
	var wg sync.WaitGroup
	store := func(group uint32) {
		wg.Go(func() {
			if err := l.Shard(group).StoreLog(entry(1, "x")); err != nil {
				t.Error(err)
			}
		})
	}

	store(0)
	<-first
	for i := uint32(1); i < groups; i++ {
		store(i)
	}
	poll.Eventually(t, poll.Timeout(), time.Millisecond, poll.True("the queued writes", func() bool {
		l.queueMu.Lock()
		defer l.queueMu.Unlock()
		return len(l.queue) >= groups-1
	}))

	close(resume)
	wg.Wait()
	if syncs != 2 {
		t.Errorf("%d groups took %d syncs", groups, syncs)
	}
	if err := l.Close(); err != nil {
		t.Error(err)
	}
}

func segmentCount(l *Log) int {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return len(l.segments)
}

// TestIdleShardKeepsNoSegments: an idle shard does not keep segments for ever. So Open takes as long as the live
// entries need, and not as long as all that were ever written.
func TestIdleShardKeepsNoSegments(t *testing.T) {
	disk := &diskWithSpace{FS: vfs.OS}
	disk.free.Store(1 << 30)
	cfg := Config{Dir: filepath.Join(t.TempDir(), "log"), SegmentBytes: 4 << 10, FS: disk}
	l := openLog(t, cfg)
	idle, busy := l.Shard(1), l.Shard(2)
	for i := uint64(1); i <= 5; i++ {
		if err := idle.StoreLog(entry(i, "idle")); err != nil {
			t.Fatal(err)
		}
	}
	if err := idle.Set([]byte("term"), []byte("7")); err != nil {
		t.Fatal(err)
	}

	next := uint64(1)
	write := func(upTo uint64) (segments int, bytes int64) {
		t.Helper()
		for ; next <= upTo; next++ {
			if err := busy.StoreLog(entry(next, strings.Repeat("busy", 30))); err != nil {
				t.Fatal(err)
			}
			if next > 10 {
				if err := busy.DeleteRange(1, next-10); err != nil {
					t.Fatal(err)
				}
			}
		}
		if err := l.clean(); err != nil { // in case the cleaner has not done it yet
			t.Fatal(err)
		}

		var files []string
		poll.Eventually(t, poll.Timeout(), time.Millisecond, poll.True("the cleaner", func() bool {
			files, _ = filepath.Glob(filepath.Join(cfg.Dir, "*.log"))
			return len(files) <= segmentCount(l)
		}))
		for _, file := range files {
			info, err := os.Stat(file)
			if err != nil {
				t.Fatal(err)
			}
			bytes += info.Size()
		}
		return len(files), bytes
	}

	if n, _ := write(2000); n > maxUncleanedSegments {
		t.Errorf("%d segments are left", n)
	}

	disk.free.Store(10 << 10)
	write(2100) // uses up the spare file
	if _, n := write(2200); n > cfg.SegmentBytes {
		t.Errorf("the log takes %d bytes of a tight disk", n)
	}
	disk.free.Store(1 << 30)
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}

	read := &countingFS{FS: vfs.OS}
	cfg.FS = read
	l = openLog(t, cfg)
	if read.files > maxUncleanedSegments {
		t.Errorf("%d files were read for 15 entries", read.files)
	}
	idle = l.Shard(1)
	for i := uint64(1); i <= 5; i++ {
		var e raft.Log
		if err := idle.GetLog(i, &e); err != nil || string(e.Data) != "idle" {
			t.Errorf("entry %d: %q, %v", i, e.Data, err)
		}
	}
	if v, err := idle.Get([]byte("term")); err != nil || string(v) != "7" {
		t.Errorf("%q, %v", v, err)
	}

	if err := idle.Remove(); err != nil {
		t.Error(err)
	}
	if err := l.Close(); err != nil {
		t.Error(err)
	}
	if groups := openLog(t, cfg).Shards(); len(groups) != 1 || groups[0] != 2 {
		t.Errorf("groups %v are left", groups)
	}
}

// countingFS is a file system that counts opened files.
type countingFS struct {
	vfs.FS
	files int
}

func (o *countingFS) OpenFile(name string, flag int, perm fs.FileMode) (*os.File, error) {
	o.files++
	return o.FS.OpenFile(name, flag, perm)
}

// diskWithSpace is a file system with that much free space.
type diskWithSpace struct {
	vfs.FS
	free atomic.Int64
}

func (d *diskWithSpace) Space(string) (free, total int64, err error) {
	return d.free.Load(), 1 << 40, nil
}

// FuzzDecode: any payload can be decoded, or is an error.
func FuzzDecode(f *testing.F) {
	f.Add(appendEntries(nil, []*raft.Log{entry(3, "a"), entry(4, "b")}))
	f.Add(appendState(nil, 1, &shardContents{first: 2, last: 3, stableState: map[string][]byte{"k": []byte("v")}}))
	f.Fuzz(func(t *testing.T, data []byte) {
		_, _ = decodeEntries(data)
		for k := kind(0); k <= kindLimit; k++ {
			l := &Log{shards: make(map[uint32]*shardContents)}
			_ = l.applyFrame(frame{shard: 1, kind: k, payload: data}, entryRun{segment: newSegment(1, "", nil)})
		}
		_, _, _ = readFrame(data, 1)
		_, _, _, _ = readSegmentHeader(data, 1)
	})
}
