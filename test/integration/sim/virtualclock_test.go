package sim

import (
	"bytes"
	"fmt"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// virtualClock counts the virtual seconds of a run. Virtual time passes only while all goroutines of the bubble wait
// for each other. So it stops forever if one of them runs in a loop, or waits for a mutex whose owner sleeps.
type virtualClock struct{ seconds atomic.Uint64 }

// countSeconds counts the seconds in the current bubble until the caller calls stop.
func (v *virtualClock) countSeconds() (stop func()) {
	stopped := make(chan struct{})
	var counting sync.WaitGroup
	counting.Go(func() {
		for tick := time.NewTicker(time.Second); ; {
			select {
			case <-tick.C:
				v.seconds.Add(1)
			case <-stopped:
				tick.Stop()
				return
			}
		}
	})
	return func() { close(stopped); counting.Wait() }
}

// exitIfStuck ends the process if a virtual second takes more real time than `limit`, or if the virtual time exceeds
// `longest`. It first prints the goroutines that prevent virtual time from passing, and the command that repeats the run.
// The caller calls stop after the run.
func (v *virtualClock) exitIfStuck(limit, longest time.Duration, command string) (stop func()) {
	stopped := make(chan struct{})
	go func() {
		for last := v.seconds.Load(); ; {
			select {
			case <-stopped:
				return
			case <-time.After(limit):
			}

			now := v.seconds.Load()
			if now == last || now > uint64(longest/time.Second) {
				stacks := goroutineStacks()
				_, _ = os.Stderr.Write(stacks)
				fmt.Fprintf(os.Stderr, "\nthe virtual clock of a run was at %d s, and %v later at %d s; virtual time waits for:\n\n%s\nto repeat: %s\n",
					last, limit, now, runningInBubble(stacks), command)
				os.Exit(2)
			}
			last = now
		}
	}()
	return func() { close(stopped) }
}

// goroutineStacks returns the stacks of all goroutines.
func goroutineStacks() []byte {
	buf := make([]byte, 1<<20)
	for {
		n := runtime.Stack(buf, true)
		if n < len(buf) {
			return buf[:n]
		}
		buf = make([]byte, 2*len(buf))
	}
}

// runningInBubble returns the stacks of goroutines that prevent virtual time from passing.
func runningInBubble(stacks []byte) []byte {
	var out [][]byte
	for g := range bytes.SplitSeq(stacks, []byte("\n\n")) {
		head, _, _ := bytes.Cut(g, []byte("\n"))
		if bytes.Contains(head, []byte("synctest bubble")) && !bytes.Contains(head, []byte("(durable)")) {
			out = append(out, g)
		}
	}
	return bytes.Join(out, []byte("\n\n"))
}

// TestRunningInBubble checks that runningInBubble finds a goroutine that waits for a mutex, and not one that waits
// for a channel of the bubble.
func TestRunningInBubble(t *testing.T) {
	var mu sync.Mutex
	mu.Lock()
	var found sync.WaitGroup
	found.Go(func() { // outside the bubble, where time passes
		defer mu.Unlock()
		for began := time.Now(); time.Since(began) < 10*time.Second; {
			stacks := goroutineStacks()
			got := runningInBubble(stacks)
			if bytes.Contains(got, []byte("waitsForMutex")) && bytes.Contains(stacks, []byte("waitsForChannel")) &&
				!bytes.Contains(got, []byte("waitsForChannel")) {
				return
			}
		}
		t.Errorf("of\n%s\nawake are\n%s", goroutineStacks(), runningInBubble(goroutineStacks()))
	})

	synctest.Test(t, func(t *testing.T) {
		asleep := make(chan struct{})
		go waitsForChannel(asleep)
		waitsForMutex(&mu)
		close(asleep)
	})
	found.Wait()
}

func waitsForMutex(mu *sync.Mutex) {
	mu.Lock()
	mu.Unlock() //nolint:staticcheck // only waiting matters
}

func waitsForChannel(c chan struct{}) { <-c }
