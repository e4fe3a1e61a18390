package nodelog

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"syscall"
)

// Scrub reads all segments from the disk, and returns ErrCorrupt if the next Open would. That includes the frames that no
// shard needs any more. The log keeps working, and the cleaner starts to remove the corrupt segments; see DropCorrupt. Until
// it finds one, Scrub calls pause after each segment, and stops if that returns an error.
func (l *Log) Scrub(pause func() error) (found error) {
	l.mu.RLock()
	segments := slices.Clone(l.segments)
	currentEnd := l.currentEnd
	l.mu.RUnlock()

	for i, s := range segments {
		end := currentEnd
		if i < len(segments)-1 {
			end = s.lastFrameEnd
		}

		// The cleaner may remove or recycle the file meanwhile.
		if err := l.verifySegment(s, end); err != nil && l.hasSegment(s) {
			if !errors.Is(err, ErrCorrupt) {
				return cmp.Or(found, err)
			}
			if err := l.markCorrupt(s); err != nil {
				return err
			}
			found = cmp.Or(found, err)
		}
		if found != nil {
			continue
		}
		if err := pause(); err != nil {
			return err
		}
	}
	return found
}

// markCorrupt ends all writes to a segment. A later one begins with the terms and votes from memory, so only the entries
// remain to be moved.
func (l *Log) markCorrupt(s *segment) error {
	s.corrupt.Store(true)

	// The write seals the segment. Open could otherwise take corruption of its last write for a torn write, and forget entries.
	defer l.wakeCleaner() // it also reports a failure of that write
	return l.submit(&request{kind: kindSync})
}

// DropCorrupt returns when the segments that Scrub has found corrupt are removed. It returns ErrCorrupt if one has to stay,
// because a shard has an entry in it that is neither readable nor salvageable. Until then, Open keeps reporting the corruption.
func (l *Log) DropCorrupt() error {
	result := make(chan error, 1)
	select {
	case l.waiters <- result:
		return <-result
	case <-l.ctx.Done():
		return cmp.Or(l.failure(), ErrClosed)
	}
}

func (l *Log) hasSegment(s *segment) bool {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return slices.Contains(l.segments, s)
}

// verifySegment checks the header of a segment, and its frames up to the offset end.
func (l *Log) verifySegment(s *segment, end int64) error {
	file, err := l.cfg.FS.OpenFile(s.path, os.O_RDONLY, 0)
	if err != nil {
		return s.readError(err)
	}
	defer file.Close()

	// Unlike a direct read, this also makes the next Open see what the scrub has seen.
	dropCachedPages(file)
	data := make([]byte, end)
	if _, err := file.ReadAt(data, 0); err != nil {
		return s.readError(err)
	}
	if info, err := file.Stat(); err == nil && info.Size() < s.fileBytes {
		return s.truncatedTo(info.Size())
	}

	if _, _, _, err := readSegmentHeader(data, s.seq); err != nil {
		return fmt.Errorf("%s, offset 0: %w", s.path, err)
	}
	for offset := int64(fileHeaderSize); offset < end; {
		_, size, ok := readFrame(data[offset:], s.salt)
		if !ok {
			return s.unreadableAt(offset)
		}
		offset += size
	}
	return nil
}

// readError describes a failed read. A bad sector and a truncated or missing file count as corruption.
func (s *segment) readError(err error) error {
	if errors.Is(err, syscall.EIO) || errors.Is(err, io.EOF) || errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%w: read %s: %w", ErrCorrupt, s.path, err)
	}
	return fmt.Errorf("read %s: %w", s.path, err)
}

func (s *segment) unreadableAt(offset int64) error {
	return fmt.Errorf("%w: %s, offset %d: previously written data is unreadable", ErrCorrupt, s.path, offset)
}

func (s *segment) truncatedTo(size int64) error {
	return fmt.Errorf("%w: %s is truncated: it has %d of %d bytes", ErrCorrupt, s.path, size, s.fileBytes)
}
