package replica

import (
	"errors"
	"testing"
)

func TestReadsEndWithTheReadIndex(t *testing.T) {
	rd := newReadIndex(nil)
	early := rd.joinNextCheck()
	rd.close(ErrStopping)
	for _, n := range []*quorumCheck{early, rd.joinNextCheck()} {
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
