//go:build memory && linux

package memory

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/test/harness/etcdclient"
)

const (
	mib = 1 << 20
	// hotKeys is the number of keys that bursts of gets read.
	hotKeys = 20
)

// largeValue has 1 MiB that cannot be compressed.
var largeValue = func() []byte {
	value := make([]byte, mib)
	rand.Read(value)
	return value
}()

func key(i int) string { return fmt.Sprintf("big/%07d", i) }

// burst runs f count times concurrently, and returns the first error.
func burst(count int, f func(i int) error) error { return inParallel(count, count, f) }

// inParallel runs f count times on some goroutines, and returns the first error.
func inParallel(count, goroutines int, f func(i int) error) error {
	var group errgroup.Group
	group.SetLimit(goroutines)
	for i := range count {
		group.Go(func() error { return f(i) })
	}
	return group.Wait()
}

// fillers returns how many goroutines a well-behaved writer of values with this size uses.
func fillers(size int) int { return min(64, 4*mib/size) }

// errOverloaded marks the overload errors of protocols that have no Go error for it.
var errOverloaded = errors.New("overloaded")

func isOverloaded(err error) bool {
	return errors.Is(err, errOverloaded) || errors.Is(err, client.ErrOverloaded) || status.Code(err) == codes.ResourceExhausted
}

// retry repeats a request while the node is overloaded.
func retry(ctx context.Context, request func() error) error {
	for delay := 100 * time.Millisecond; ; delay = min(2*delay, 2*time.Second) {
		err := request()
		if !isOverloaded(err) || notify.Pause(ctx, delay) != nil {
			return err
		}
	}
}

// wantCount returns err, or an error if a response is incomplete.
func wantCount(noun string, got, want int, err error) error {
	if err == nil && got != want {
		return fmt.Errorf("got %d %s, want %d", got, noun, want)
	}
	return err
}

// idleConnections opens 5,000 connections. The node may reject some, but has to accept 1,000, or 768 with the
// minimum memory.
func idleConnections(open step) step {
	return func(ctx context.Context, n *node) error {
		const attempts = 5000
		want := min(1000, 3*n.limitMiB)

		var opened atomic.Int64
		var err error
		// The timeout ends attempts that the node leaves waiting. On a busy host it may come too early, and another round follows.
		for timedOut := true; timedOut && opened.Load() < want && ctx.Err() == nil; {
			roundCtx, cancel := context.WithTimeout(ctx, 30*time.Second)
			err = inParallel(attempts, 64, func(int) error {
				err := open(roundCtx, n)
				if err == nil {
					opened.Add(1)
				}
				return err
			})
			timedOut = roundCtx.Err() != nil
			cancel()
		}

		n.t.Logf("%d connections are open", opened.Load())
		if opened.Load() < want {
			return fmt.Errorf("%d connections are open, want at least %d: %w", opened.Load(), want, err)
		}
		return nil
	}
}

// eventsPerWatcher is how often writeEvents writes.
const eventsPerWatcher = 10

// writeEvents writes a watched key, after a delay in which the node starts the watches of clients that read no confirmation.
func writeEvents(ctx context.Context, put func() error) error {
	time.Sleep(time.Second)
	for range eventsPerWatcher {
		if err := retry(ctx, put); err != nil {
			return err
		}
		time.Sleep(100 * time.Millisecond)
	}
	return nil
}

// dialGRPC connects to the native or the etcd port. The small stream window keeps unread responses in the node.
func (n *node) dialGRPC(addr, host string) *etcdclient.Conn {
	conn, err := etcdclient.New(addr, grpc.WithContextDialer(dialFrom(host)), grpc.WithStaticStreamWindowSize(64<<10), grpc.WithStaticConnWindowSize(16*mib))
	if err != nil {
		panic(err) // the options are valid
	}
	n.keepOpen(conn)
	return conn
}

// sendUnread sends requests on a new stream, and never reads a response. It ignores errors, because the node may
// disconnect such a client at any time.
func sendUnread(ctx context.Context, conn *etcdclient.Conn, method string, streaming bool, requests ...any) {
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: streaming}, method)
	for i := 0; i < len(requests) && err == nil; i++ {
		err = stream.SendMsg(requests[i])
	}
}
