package grpctls_test

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/kvd-io/kvd/internal/secure/grpctls"
)

// trackingPool counts the buffers that are in use.
type trackingPool struct{ inUse atomic.Int64 }

func (p *trackingPool) Get(size int) *[]byte {
	p.inUse.Add(1)
	return new(make([]byte, size))
}

func (p *trackingPool) Put(*[]byte) { p.inUse.Add(-1) }

// TestWithPooledReads: all bytes arrive in order, and a connection that waits for the next message holds no buffer.
func TestWithPooledReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const bufferBytes = 4096
		writer, reader := net.Pipe()
		defer writer.Close()
		conn := grpctls.WithPooledReads(reader)
		var pool trackingPool
		var got, want []byte
		done := make(chan error, 1)
		go func() {
			for {
				buf, n, err := conn.ReadOnReady(bufferBytes, &pool)
				if err != nil {
					done <- err
					return
				}
				got = append(got, (*buf)[:n]...)
				pool.Put(buf)
			}
		}()

		random := rand.NewChaCha8([32]byte{})
		for _, size := range []int{1, 511, 513, bufferBytes, 10 * bufferBytes, 7} {
			message := make([]byte, size)
			_, _ = random.Read(message) // it never fails
			want = append(want, message...)
			if _, err := writer.Write(message); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
			if n := pool.inUse.Load(); n != 0 {
				t.Errorf("after a message of %d bytes: got %d buffers in use, want 0", size, n)
			}
		}

		writer.Close()
		if err := <-done; !errors.Is(err, io.EOF) {
			t.Errorf("after the close: got %v, want EOF", err)
		}
		if !bytes.Equal(got, want) {
			t.Errorf("got %d bytes that differ from the %d written ones", len(got), len(want))
		}
	})
}
