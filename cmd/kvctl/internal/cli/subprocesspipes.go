package cli

import (
	"bytes"
	"context"
	"crypto/rand"
	"io"
	"os"
	"sync"
	"time"
)

// flushTimeout is how long a blocked stderr may delay kvctl's exit after a signal.
const flushTimeout = 5 * time.Second

// inputPipe is the stdin of a subprocess. kvctl keeps the reading end open too, to find out what the subprocess has left unread.
type inputPipe struct {
	reader, writer *os.File
	size           int64
}

func openInputPipe(input *bytes.Reader) (*inputPipe, error) {
	reader, writer, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	go func() {
		_, _ = input.WriteTo(writer) // close ends it if the subprocess does not read
		_ = writer.Close()
	}()
	return &inputPipe{reader: reader, writer: writer, size: input.Size()}, nil
}

// isUnread consumes the rest of the input, and reports whether that was all of it.
func (p *inputPipe) isUnread() bool {
	rest, _ := io.Copy(io.Discard, p.reader)
	return rest == p.size
}

func (p *inputPipe) close() {
	_ = p.reader.Close()
	_ = p.writer.Close() // it may be closed already
}

// outputPipe copies the output of a subprocess. Background processes can hold the pipe open, so there may be no EOF after the
// subprocess has exited. Instead, flush sends a marker through the pipe, which arrives after all earlier output.
type outputPipe struct {
	writer  *os.File
	marker  []byte        // its first byte is NUL, which occurs nowhere else in it
	flushed chan struct{} // closed when the marker has arrived
}

// openOutputPipe copies to each destination, even if another one fails, in a goroutine of owner that runs until EOF.
func openOutputPipe(owner *sync.WaitGroup, destinations ...io.Writer) (*outputPipe, error) {
	reader, writer, err := os.Pipe()
	if err != nil {
		return nil, err
	}

	p := &outputPipe{writer: writer, marker: []byte("\x00" + rand.Text()), flushed: make(chan struct{})}
	out := skippingErrors(destinations)
	owner.Go(func() {
		defer func() { _ = reader.Close() }()
		rest := copyUntil(out, reader, p.marker)
		close(p.flushed)
		_, _ = io.Copy(out, io.MultiReader(bytes.NewReader(rest), reader))
	})
	return p, nil
}

// flush waits until all that was written to the pipe has been copied. After ctx is done, it gives up within flushTimeout.
func (p *outputPipe) flush(ctx context.Context) {
	ctx, cancel := DelayCancellation(ctx, flushTimeout)
	defer cancel()
	go func() {
		_, _ = p.writer.Write(p.marker) // a short write is atomic
		_ = p.writer.Close()
	}()

	select {
	case <-p.flushed:
	case <-ctx.Done():
	}
}

// copyUntil copies up to a marker or EOF, and returns what it has read beyond the marker.
func copyUntil(out skippingErrors, in io.Reader, marker []byte) (rest []byte) {
	buffer := make([]byte, 32<<10)
	kept := 0
	for {
		n, err := in.Read(buffer[kept:])
		data, rest, found := bytes.Cut(buffer[:kept+n], marker)
		if found || err != nil {
			_, _ = out.Write(data)
			return rest
		}

		// Keep what may be the beginning of the marker.
		end := bytes.LastIndexByte(data, marker[0])
		if end < 0 || !bytes.HasPrefix(marker, data[end:]) {
			end = len(data)
		}
		_, _ = out.Write(data[:end])
		kept = copy(buffer, data[end:])
	}
}

// skippingErrors is an io.MultiWriter that never fails, so that a subprocess does not block on a pipe that nothing reads.
type skippingErrors []io.Writer

func (writers skippingErrors) Write(p []byte) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	for _, w := range writers {
		_, _ = w.Write(p)
	}
	return len(p), nil
}
