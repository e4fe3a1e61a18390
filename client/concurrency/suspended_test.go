package concurrency

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestSuspended: leases also expire while the host is suspended.
func TestSuspended(t *testing.T) {
	var slept atomic.Int64
	old := suspended
	defer func() { suspended = old }()
	suspended = func() time.Duration { return time.Duration(slept.Load()) }

	synctest.Test(t, func(t *testing.T) {
		failDial := func(context.Context, string) (net.Conn, error) { return nil, errors.New("unreachable") }
		c, err := client.New(client.Config{Endpoints: []string{"a:1"}, Dial: failDial})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		s, err := NewSession(c)
		if err != nil {
			t.Fatal(err)
		}

		if err := s.keepRenewed(t.Context(), 1, s.now(), nil); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		if s.Err() != nil {
			t.Fatal(s.Err())
		}

		slept.Store(int64(time.Minute))
		time.Sleep(clockCheckInterval)
		synctest.Wait()
		if !errors.Is(s.Err(), ErrSessionLost) {
			t.Errorf("after a suspension of one minute, the error of the session is %v", s.Err())
		}

		if !s.pollExpired(s.now()) || s.pollExpired(s.now().Add(time.Second)) {
			t.Error("pollExpired is wrong")
		}
		end := s.now().Add(time.Hour)
		slept.Add(int64(time.Hour))
		if !s.pollExpired(end) {
			t.Error("pollExpired does not notice that the host was just suspended")
		}

		if err := s.Close(t.Context()); err != nil {
			t.Error(err)
		}
	})
}

// TestSuspendedWhileIdle: a suspension does not count against a lease that is requested after it.
func TestSuspendedWhileIdle(t *testing.T) {
	var slept atomic.Int64
	old := suspended
	defer func() { suspended = old }()
	suspended = func() time.Duration { return time.Duration(slept.Load()) }

	synctest.Test(t, func(t *testing.T) {
		failDial := func(context.Context, string) (net.Conn, error) { return nil, errors.New("unreachable") }
		c, err := client.New(client.Config{Endpoints: []string{"a:1"}, Dial: failDial})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		s, err := NewSession(c)
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close(t.Context())

		synctest.Wait()
		slept.Store(int64(time.Minute))
		time.Sleep(2 * clockCheckInterval)

		// Take the steps of Lock, without its request.
		if err := s.beginCall(); err != nil {
			t.Fatal(err)
		}
		defer s.calls.leave()
		if err := s.keepRenewed(t.Context(), 1, s.now(), nil); err != nil {
			t.Fatal(err)
		}
		defer s.stopRenewing(1, nil)

		synctest.Wait()
		if err := s.Err(); err != nil {
			t.Errorf("got %v, want a live session", err)
		}
	})
}
