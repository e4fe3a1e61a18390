package sim

import (
	"context"
	"errors"
	"runtime"
	"strings"
	"sync"
	"testing"

	"github.com/kvd-io/kvd/client/concurrency"
)

// TestUnfinishedHandler: a handler that panics or exits its goroutine does not acknowledge its job.
func TestUnfinishedHandler(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		for name, abort := range map[string]func(){"panic": func() { panic(errors.New("bug")) }, "exit": runtime.Goexit} {
			q := s.Queue(name, concurrency.MaxAttempts(1))
			noError(t, q.Push(t.Context(), []byte("job")))
			m := popJob(t, q, "job")
			var handling sync.WaitGroup
			handling.Go(func() {
				defer func() { _ = recover() }()
				_ = q.Do(t.Context(), m, func(context.Context) error { abort(); return nil })
			})
			handling.Wait()
			if reason := onlyMessage(t, q, concurrency.StateDead).Reason; !strings.Contains(reason, name) {
				t.Errorf("got the reason %q after a %s", reason, name)
			}
		}
	})
}
