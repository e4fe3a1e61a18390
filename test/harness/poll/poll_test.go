package poll

import (
	"fmt"
	"runtime"
	"testing"
	"testing/synctest"
	"time"
)

// failureRecorder records a fatal failure instead of failing the test.
type failureRecorder struct {
	testing.TB
	message string
}

func (r *failureRecorder) Fatalf(format string, args ...any) {
	r.message = fmt.Sprintf(format, args...)
	runtime.Goexit()
}

// TestEventually: a wait fails if and only if its condition is still false after the timeout.
func TestEventually(t *testing.T) {
	for delay, want := range map[time.Duration]string{0: "", time.Minute: "", time.Hour: "after 1m0s: still waiting for the delay"} {
		synctest.Test(t, func(t *testing.T) {
			start := time.Now()
			recorder := &failureRecorder{TB: t}
			done := make(chan struct{})
			go func() {
				defer close(done)
				Eventually(recorder, time.Minute, time.Second, True("the delay", func() bool { return time.Since(start) >= delay }))
			}()
			<-done

			if recorder.message != want {
				t.Errorf("delay %v: got failure %q, want %q", delay, recorder.message, want)
			}
		})
	}
}
