package socket

import (
	"bytes"
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"testing"
	"time"
)

// tcpPair returns the two ends of a connection over TCP.
func tcpPair(t *testing.T) (a, b net.Conn) {
	t.Helper()
	inner, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer inner.Close()
	dialed, err := net.Dial("tcp", inner.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	accepted, err := Listener{inner}.Accept()
	if err != nil {
		t.Fatal(err)
	}
	dialed = Optimize(dialed)
	t.Cleanup(func() { dialed.Close(); accepted.Close() })
	return dialed, accepted
}

// TestStream: data larger than all buffers arrives intact, in both directions concurrently.
func TestStream(t *testing.T) {
	a, b := tcpPair(t)
	data := bytes.Repeat([]byte("0123456789abcdef"), 1<<20)

	var wg sync.WaitGroup
	for _, way := range []struct{ from, to net.Conn }{{a, b}, {b, a}} {
		wg.Go(func() {
			if n, err := way.from.Write(data); n != len(data) || err != nil {
				t.Errorf("wrote %d of %d bytes: %v", n, len(data), err)
			}
			if err := way.from.(interface{ CloseWrite() error }).CloseWrite(); err != nil {
				t.Error(err)
			}
		})
		wg.Go(func() {
			got, err := io.ReadAll(way.to)
			if err != nil || !bytes.Equal(got, data) {
				t.Errorf("read %d bytes of %d: %v", len(got), len(data), err)
			}
		})
	}
	wg.Wait()
}

// TestWritersTakeTurns: concurrent writes are not mixed.
func TestWritersTakeTurns(t *testing.T) {
	a, b := tcpPair(t)
	const writers, size = 8, 1 << 20
	var wg sync.WaitGroup
	for i := range writers {
		wg.Go(func() {
			if _, err := a.Write(bytes.Repeat([]byte{byte(i)}, size)); err != nil {
				t.Error(err)
			}
		})
	}

	buf := make([]byte, size)
	for range writers {
		if _, err := io.ReadFull(b, buf); err != nil {
			t.Fatal(err)
		}
		if n := bytes.Count(buf, buf[:1]); n != size {
			t.Fatalf("%d bytes of %d are of the writer of the first", n, size)
		}
	}
	wg.Wait()
}

// TestSameErrorsAsPackageNet: deadlines, closed and broken connections give the same errors as in package net.
func TestSameErrorsAsPackageNet(t *testing.T) {
	const soon = 10 * time.Millisecond // the calls can only time out
	a, b := tcpPair(t)
	if err := a.SetDeadline(time.Now().Add(soon)); err != nil {
		t.Fatal(err)
	}
	if _, err := a.Read(make([]byte, 1)); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("read beyond the deadline: %v", err)
	}

	var err error
	for err == nil {
		_, err = a.Write(make([]byte, 1<<20))
	}
	if !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("write beyond the deadline: %v", err)
	}

	read := make(chan error)
	go func() {
		_, err := io.Copy(io.Discard, b)
		if err == nil {
			_, err = b.Read(make([]byte, 1))
		}
		read <- err
	}()
	a.Close()
	if err := <-read; !errors.Is(err, io.EOF) {
		t.Errorf("read what the other end has closed: %v", err)
	}
	if _, err := a.Write([]byte{1}); !errors.Is(err, net.ErrClosed) {
		t.Errorf("write after Close: %v", err)
	}

	for err = nil; err == nil; { // the peer responds to the first write with a reset
		_, err = b.Write([]byte{1})
	}
	var op *net.OpError
	if !errors.As(err, &op) || op.Op != "write" || op.Timeout() {
		t.Errorf("write without a receiver: %v", err)
	}
}

// TestOthers: connections of other types than TCP are returned as they are.
func TestOthers(t *testing.T) {
	a, b := net.Pipe()
	defer a.Close()
	defer b.Close()
	if Optimize(a) != a {
		t.Error("a pipe was changed")
	}
}
