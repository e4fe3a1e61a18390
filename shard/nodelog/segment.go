package nodelog

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/store/vfs"
)

// segment is a file of the log.
type segment struct {
	seq           uint64
	path          string
	file          *os.File
	fileBytes     int64 // size of the file when it was created
	salt          uint64
	firstFrameEnd int64 // end of the first frame, which has the state of all shards
	lastFrameEnd  int64
	syncedEnd     int64 // end of the frames that were on disk when the last one was written

	// The log's mu guards the next two fields.
	liveBytesByShard map[uint32]int64 // bytes of the entries in it that are needed, by shard
	liveBytes        int64            // total across shards

	readMu sync.RWMutex // read-locked while the file is read, and locked to close it
}

// segmentFile is the file of a deleted segment, to be used again.
type segmentFile struct {
	path      string
	file      *os.File
	fileBytes int64
}

const (
	// draftName is the name of a new file until it is a whole segment.
	draftName = "next"
	// spareSuffix is the end of a spare file's name.
	spareSuffix = ".old"
)

func segmentName(seq uint64) string { return fmt.Sprintf("%016d.log", seq) }

func (l *Log) path(seq uint64) string { return filepath.Join(l.cfg.Dir, segmentName(seq)) }

// startSegment begins the next segment.
func (l *Log) startSegment() error {
	seq, before := uint64(1), int64(0)
	if l.currentSegment != nil {
		seq, before = l.currentSegment.seq+1, l.currentSegment.lastFrameEnd
	}

	draft, err := l.nextSegmentFile()
	if err != nil {
		return err
	}
	s := newSegment(seq, l.path(seq), draft.file)
	s.fileBytes, s.salt = draft.fileBytes, rand.Uint64()
	if err := l.writeSegmentStart(s, draft.path, before); err != nil {
		return errors.Join(fmt.Errorf("create %s: %w", s.path, err), draft.file.Close())
	}

	l.mu.Lock()
	l.segments, l.currentEnd = append(l.segments, s), s.lastFrameEnd
	l.mu.Unlock()
	l.currentSegment = s
	l.wakeCleaner()
	return nil
}

// nextSegmentFile returns a file for the next segment: the spare, or else a new one. A sync costs less
// in a file whose blocks were written before. On a tight disk the file is short, so that the log
// soon gives it back, and takes no more than is written to it.
func (l *Log) nextSegmentFile() (*segmentFile, error) {
	l.mu.Lock()
	spare := l.spareFile
	l.spareFile = nil
	l.mu.Unlock()
	if spare != nil {
		return spare, nil
	}

	l.cfg.beforeStep("create")
	path := filepath.Join(l.cfg.Dir, draftName)
	var file *os.File
	err := l.retryWithoutDescriptors(func() (err error) {
		file, err = l.cfg.FS.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_TRUNC, filePerm)
		return err
	})
	if err != nil {
		return nil, err
	}

	length, extend := l.cfg.SegmentBytes, allocate
	if l.diskIsTight() {
		length, extend = length/maxUncleanedSegments, (*os.File).Truncate
	}
	if err := extend(file, length); err != nil {
		return nil, errors.Join(fmt.Errorf("create %s: %w", path, err), file.Close())
	}
	return &segmentFile{path, file, length}, nil
}

// diskIsTight reports whether the disk has barely more free space than the log may use.
func (l *Log) diskIsTight() bool {
	free, _, known := vfs.Space(l.cfg.FS, l.cfg.Dir)
	return known && free < maxUncleanedSegments*l.cfg.SegmentBytes
}

// descriptorPause is the pause between two attempts to get a file descriptor.
const descriptorPause = 50 * time.Millisecond

// retryWithoutDescriptors retries do for as long as the process is out of file descriptors. This does not mean that the
// disk has failed, and nothing has been written yet. While the log is being opened, it returns the error immediately.
func (l *Log) retryWithoutDescriptors(do func() error) error {
	for warned := false; ; warned = true {
		err := do()
		if !vfs.IsOutOfDescriptors(err) || l.ctx == nil || l.ctx.Err() != nil {
			return err
		}
		if !warned {
			l.cfg.Logger.Warn("node log is waiting for a file descriptor: clients are using all of them, or the open file limit is too low",
				"error", err)
		}
		_ = notify.Pause(l.ctx, descriptorPause)
	}
}

func (l *Log) syncDir() error {
	return l.retryWithoutDescriptors(func() error { return l.cfg.FS.SyncDir(l.cfg.Dir) })
}

// writeSegmentStart writes the header and the state of all shards, and then renames the file to the
// segment's name. So a file of that name always is a whole segment.
func (l *Log) writeSegmentStart(s *segment, from string, before int64) error {
	var state []byte
	for _, id := range slices.Sorted(maps.Keys(l.shards)) {
		state = appendState(state, id, l.shards[id])
	}
	data := appendFrame(segmentHeader(s.seq, before, s.fileBytes, s.salt), s.salt, 0, 0, kindState, state)
	if err := l.writeAndSync(s, data); err != nil {
		return err
	}
	s.firstFrameEnd = s.lastFrameEnd
	l.cfg.beforeStep("rename")
	if err := l.cfg.FS.Rename(from, s.path); err != nil {
		return err
	}
	l.cfg.beforeStep("sync directory")
	return l.syncDir()
}

// writeAndSync appends to a segment, and returns when the data is on disk.
func (l *Log) writeAndSync(s *segment, data []byte) error {
	l.cfg.beforeStep("write")
	if _, err := s.file.WriteAt(data, s.lastFrameEnd); err != nil {
		return err
	}
	l.cfg.beforeStep("sync")
	if err := datasync(s.file); err != nil {
		return fmt.Errorf("sync %s: %w", s.path, err)
	}
	l.cfg.beforeStep("synced")
	s.lastFrameEnd += int64(len(data))
	return nil
}

// rewriteUnsynced makes sure that all frames that were read from the last segment are on disk, before
// they are used. The process may have exited between a write and its sync. Or the sync failed,
// and then the system's page cache shows data as written that the disk does not have. So
// rewriteUnsynced writes the end of the segment again, followed by a mark. With the mark, a later
// start can distinguish corruption of these frames from a torn write.
func (l *Log) rewriteUnsynced(s *segment) error {
	data := make([]byte, s.lastFrameEnd-s.syncedEnd)
	if _, err := s.file.ReadAt(data, s.syncedEnd); err != nil {
		return fmt.Errorf("read %s: %w", s.path, err)
	}
	s.lastFrameEnd = s.syncedEnd
	if err := l.writeAndSync(s, data); err != nil {
		return err
	}
	if err := l.writeAndSync(s, appendFrame(nil, s.salt, s.lastFrameEnd, 0, kindSync, nil)); err != nil {
		return err
	}
	l.currentEnd = s.lastFrameEnd
	return l.syncDir()
}

// close closes the file once all reads of it have ended.
func (s *segment) close() error {
	s.awaitReaders()
	return s.file.Close()
}

// awaitReaders returns once all reads of the file have ended.
func (s *segment) awaitReaders() {
	s.readMu.Lock()
	defer s.readMu.Unlock()
}

func newSegment(seq uint64, path string, file *os.File) *segment {
	return &segment{seq: seq, path: path, file: file, liveBytesByShard: make(map[uint32]int64)}
}

// addLive counts a run of a shard as needed.
func (s *segment) addLive(shard uint32, r *entryRun) {
	s.liveBytesByShard[shard] += frameSize(int(r.size))
	s.liveBytes += frameSize(int(r.size))
}

// removeLive counts a run of a shard as not needed any more.
func (s *segment) removeLive(shard uint32, r *entryRun) {
	s.liveBytesByShard[shard] -= frameSize(int(r.size))
	if s.liveBytesByShard[shard] == 0 {
		delete(s.liveBytesByShard, shard)
	}
	s.liveBytes -= frameSize(int(r.size))
}
