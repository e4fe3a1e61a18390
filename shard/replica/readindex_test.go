package replica

import (
	"errors"
	"testing"

	"github.com/kvd-io/kvd/internal/overlap"
)

func TestReadsEndWithTheReadIndex(t *testing.T) {
	rd := newReadIndex(nil)
	early := rd.joinNextCheck(1)
	rd.close(ErrStopping)
	for _, n := range []*quorumCheck{early, rd.joinNextCheck(1)} {
		select {
		case <-n.done:
		default:
			t.Fatal("a read waits for a reader that has ended")
		}
		if !errors.Is(n.err, ErrStopping) {
			t.Fatalf("read ended with %v", n.err)
		}
	}
}

// TestChecksAreBounded: if no check ends, reads gather in the next one, which starts as soon as any other ends.
func TestChecksAreBounded(t *testing.T) {
	ri := newReadIndex(nil)
	var started []*quorumCheck
	for range 10_000 {
		ri.joinNextCheck(1)
		if check := ri.startNext(); check != nil {
			<-ri.wake
			started = append(started, check)
		}
	}
	if len(started) != overlap.MaxInFlight {
		t.Fatalf("got %d checks, want %d", len(started), overlap.MaxInFlight)
	}

	ri.finish(started[3])
	if len(ri.wake) == 0 || ri.startNext() == nil {
		t.Error("the waiting reads get no check after another one has ended")
	}
}

// TestBackgroundChecksDoNotOverlap: stale reads do not cause a check each.
func TestBackgroundChecksDoNotOverlap(t *testing.T) {
	ri := newReadIndex(nil)
	for i, want := range []bool{true, false} {
		ri.joinNextCheck(0)
		if got := ri.startNext() != nil; got != want {
			t.Errorf("check %d starts: got %v, want %v", i, got, want)
		}
	}
}
