package archive

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"iter"

	"github.com/klauspost/compress/zstd"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive/line"
)

const (
	// defaultMaxTextBytes is the uncompressed size at which a new object is started. An object is also cut once its compressed
	// size reaches half of this, because earlier releases cannot read objects above 64 MiB.
	defaultMaxTextBytes = 64 << 20
	// maxLineBytes exceeds the longest possible line: a key plus a maximum-size value of 2 MiB, with every byte JSON-escaped.
	maxLineBytes = 14 << 20
)

// objectWriter compresses lines into objects.
type objectWriter struct {
	compressed   bytes.Buffer
	zstd         *zstd.Encoder
	textBytes    int64 // uncompressed size of the current object
	maxTextBytes int64 // see defaultMaxTextBytes
}

func newObjectWriter(maxTextBytes int64) (*objectWriter, error) {
	w := &objectWriter{maxTextBytes: maxTextBytes}
	z, err := zstd.NewWriter(&w.compressed, zstd.WithEncoderConcurrency(1))
	w.zstd = z
	return w, err
}

func (w *objectWriter) add(l *line.KeyVersion) error {
	data := line.Encode(l)
	w.textBytes += int64(len(data))
	_, err := w.zstd.Write(data)
	return err
}

// addUpdate adds the events of an update, which may exceed an object if they come from many shards. It splits the update
// between revisions whenever the object is full, and calls added after each part. added must finish a full object.
func (w *objectWriter) addUpdate(update client.Update, added func(part client.Update) error) error {
	events := update.Events
	start := 0
	for i, e := range events {
		beginsRevision := i > 0 && e.KV.ModRevision != events[i-1].KV.ModRevision
		if beginsRevision && w.full() {
			if err := added(client.Update{Events: events[start:i], Revision: events[i-1].KV.ModRevision}); err != nil {
				return err
			}
			start = i
		}

		kv := &line.KeyVersion{Key: e.KV.Key, ModRevision: e.KV.ModRevision, Deleted: true}
		if !e.Deleted {
			kv = archivedVersion(e.KV)
		}
		if err := w.add(kv); err != nil {
			return err
		}
	}
	return added(client.Update{Events: events[start:], Revision: update.Revision})
}

func (w *objectWriter) full() bool {
	return w.textBytes >= w.maxTextBytes || int64(w.compressed.Len()) >= w.maxTextBytes/2
}

// finish returns the current object, and begins the next one.
func (w *objectWriter) finish() ([]byte, error) {
	if err := w.zstd.Close(); err != nil {
		return nil, err
	}
	data := bytes.Clone(w.compressed.Bytes())
	w.compressed.Reset()
	w.zstd.Reset(&w.compressed)
	w.textBytes = 0
	return data, nil
}

// readLines iterates over the lines of an object. If a line cannot be read, it yields the error and stops.
func readLines(object []byte) iter.Seq2[*line.KeyVersion, error] {
	return func(yield func(*line.KeyVersion, error) bool) {
		if bytes.HasPrefix(object, encryptedHeader) {
			yield(nil, errEncrypted)
			return
		}

		decoder, err := zstd.NewReader(bytes.NewReader(object), zstd.WithDecoderConcurrency(1))
		if err != nil {
			yield(nil, err)
			return
		}
		defer decoder.Close()

		text := bufio.NewReaderSize(decoder, 64<<10)
		for lineNum := 1; ; lineNum++ {
			data, err := readLine(text)
			if errors.Is(err, io.EOF) {
				return
			}

			var kv *line.KeyVersion
			if err == nil {
				kv, err = line.Decode(data)
			}
			if err != nil {
				yield(nil, fmt.Errorf("line %d: %w", lineNum, err))
				return
			}
			if !yield(kv, nil) {
				return
			}
		}
	}
}

// readLine returns the next line, which may be longer than the buffer of r. The error is io.EOF after the last line, and
// io.ErrUnexpectedEOF if that has no newline.
func readLine(r *bufio.Reader) ([]byte, error) {
	var buf []byte
	for {
		part, err := r.ReadSlice('\n')
		if buf == nil && err == nil {
			return part, nil
		}

		buf = append(buf, part...)
		switch {
		case errors.Is(err, io.EOF) && len(buf) > 0:
			return nil, io.ErrUnexpectedEOF
		case errors.Is(err, bufio.ErrBufferFull) && len(buf) <= maxLineBytes:
			continue
		case errors.Is(err, bufio.ErrBufferFull):
			return nil, fmt.Errorf("longer than %d bytes", maxLineBytes)
		default:
			return buf, err
		}
	}
}
