package nodelog

import (
	"fmt"
	"io"
	"os"
)

// loadSegment reads a segment, checks that the previous one is complete, and applies its frames. In the last segment, it
// discards a torn write.
func (l *Log) loadSegment(seq uint64, last bool) error {
	s := newSegment(seq, l.path(seq), nil /* file */)
	var err error
	s.file, err = l.cfg.FS.OpenFile(s.path, os.O_RDWR, filePerm)
	if err != nil {
		return err
	}
	l.segments = append(l.segments, s)
	data, err := readFile(s.file)
	if err != nil {
		return s.readError(err)
	}

	prevEnd, size, salt, err := readSegmentHeader(data, seq)
	s.fileBytes = size
	s.salt = salt
	switch {
	case err != nil:
		return fmt.Errorf("%s, offset 0: %w", s.path, err)
	case int64(len(data)) < size:
		return s.truncatedTo(int64(len(data)))
	}
	if n := len(l.segments); n > 1 && l.segments[n-2].lastFrameEnd != prevEnd {
		return fmt.Errorf("%w: %s, offset %d: unreadable data in a segment that was sealed at %d bytes",
			ErrCorrupt, l.segments[n-2].path, l.segments[n-2].lastFrameEnd, prevEnd)
	}

	if err := l.replaySegment(s, data); err != nil {
		return err
	}
	if s.lastFrameEnd == fileHeaderSize {
		return s.unreadableAt(s.lastFrameEnd)
	}

	if !last {
		return nil
	}
	return l.overwriteTornEnd(s, data)
}

// overwriteTornEnd zeroes whatever an interrupted write left after the last good frame. Otherwise an intact frame in that
// region could later appear to follow newly written frames. If such a frame proves that the unreadable bytes had been
// synced, the segment is corrupt rather than torn, and an error is returned.
//
// For example, replay stopped at offset 4096, and there is an intact frame at 8192. If its syncedUpTo is 4096, both belong
// to the last write, which is treated as torn. If it is 8192, the bytes at 4096 were synced before that frame was written,
// so they may hold acknowledged entries.
func (l *Log) overwriteTornEnd(s *segment, data []byte) error {
	tornEnd := s.lastFrameEnd
	for offset := s.lastFrameEnd; offset+frameHeaderSize <= int64(len(data)); offset += frameAlign {
		f, size, ok := readFrame(data[offset:], s.salt)
		if !ok {
			continue
		}
		if f.syncedUpTo > s.lastFrameEnd {
			return s.unreadableAt(s.lastFrameEnd)
		}
		tornEnd = offset + size
	}
	if tornEnd == s.lastFrameEnd {
		return nil
	}

	l.cfg.Logger.Info("truncated a torn write at the end of the node log",
		"file", s.path, "offset", s.lastFrameEnd, "bytes", tornEnd-s.lastFrameEnd)
	end := s.lastFrameEnd
	err := l.writeAndSync(s, make([]byte, tornEnd-end))
	s.lastFrameEnd = end // the zeros are not frames
	return err
}

// replaySegment applies the frames of a segment, up to the first that cannot be read.
func (l *Log) replaySegment(s *segment, data []byte) error {
	s.lastFrameEnd = fileHeaderSize
	for {
		f, size, ok := readFrame(data[s.lastFrameEnd:], s.salt)
		if !ok {
			return nil
		}

		run := entryRun{segment: s, offset: s.lastFrameEnd, size: int64(len(f.payload))}
		// The first frame, and only the first, holds the state.
		isFirst := s.lastFrameEnd == fileHeaderSize
		isState := f.kind == kindState
		if isFirst != isState {
			return fmt.Errorf("%w: %s, offset %d: unexpected frame of kind %d", ErrCorrupt, s.path, s.lastFrameEnd, f.kind)
		}
		if err := l.applyFrame(f, run); err != nil {
			return fmt.Errorf("%s, offset %d: %w", s.path, s.lastFrameEnd, err)
		}

		s.lastFrameEnd += size
		s.syncedEnd = f.syncedUpTo
		if isState {
			s.firstFrameEnd = s.lastFrameEnd
		}
	}
}

func readFile(f *os.File) ([]byte, error) {
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	data := make([]byte, info.Size())
	_, err = io.ReadFull(io.NewSectionReader(f, 0, info.Size()), data)
	return data, err
}
