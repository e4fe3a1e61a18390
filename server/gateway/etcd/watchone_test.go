package etcd

import (
	"fmt"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// TestTemporaryErrors: a watch resumes after a temporary error. The error may come from kvd's client or be one of etcd's.
func TestTemporaryErrors(t *testing.T) {
	for err, want := range map[error]bool{
		nil: false, client.ErrUnavailable: true, client.ErrOverloaded: true,
		client.ErrClosed: false, client.ErrDenied: false, client.ErrCompacted: false,
	} {
		for _, variant := range []error{err, toEtcdError(err)} {
			if isTemporary(variant) != want {
				t.Errorf("passes(%v) is %t", variant, !want)
			}
		}
	}
	if !isTemporary(fmt.Errorf("read: %w", client.ErrOverloaded)) {
		t.Error("an error with a reason does not pass")
	}
}
