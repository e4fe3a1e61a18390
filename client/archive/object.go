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
	"github.com/kvd-io/kvd/client/archive/line"
)

const (
	// defaultMaxTextBytes is the size of an object's uncompressed text at which the next object begins. That happens
	// earlier if the compressed data has reached half of this size, so that no object exceeds MaxObjectBytes.
	defaultMaxTextBytes = 64 << 20
	// maxLineBytes exceeds the longest possible line. It has a key and a value of 2 MiB, the largest that kvd accepts, with
	// every byte escaped in JSON.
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

func (w *objectWriter) addEvents(events []*client.Event) error {
	for _, e := range events {
		l := &line.KeyVersion{Key: e.KV.Key, ModRevision: e.KV.ModRevision, Deleted: e.Deleted}
		if !e.Deleted {
			l.Value = e.KV.Value
			l.CreateRevision = e.KV.CreateRevision
			l.Version = e.KV.Version
			l.Lease = e.KV.Lease
		}
		if err := w.add(l); err != nil {
			return err
		}
	}
	return nil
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

// readLines returns the lines of an object. If it cannot read a line, the last pair has the error instead of a line.
func readLines(object []byte) iter.Seq2[*line.KeyVersion, error] {
	return func(yield func(*line.KeyVersion, error) bool) {
		if bytes.HasPrefix(object, encryptedHeader) {
			yield(nil, errEncrypted)
			return
		}

		z, err := zstd.NewReader(bytes.NewReader(object), zstd.WithDecoderConcurrency(1))
		if err != nil {
			yield(nil, err)
			return
		}
		defer z.Close()

		text := bufio.NewReaderSize(z, 64<<10)
		for n := 1; ; n++ {
			data, err := readLine(text)
			if errors.Is(err, io.EOF) {
				return
			}

			var l *line.KeyVersion
			if err == nil {
				l, err = line.Decode(data)
			}
			if err != nil {
				yield(nil, fmt.Errorf("line %d: %w", n, err))
				return
			}
			if !yield(l, nil) {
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
		case errors.Is(err, bufio.ErrBufferFull):
			return nil, fmt.Errorf("longer than %d bytes", maxLineBytes)
		default:
			return buf, err
		}
	}
}
