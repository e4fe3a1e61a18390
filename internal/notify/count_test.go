package notify_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
)

// TestActiveCountWait: Wait returns when the last operation has ended, or when its context ends, but not earlier.
func TestActiveCountWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var c notify.ActiveCount
		c.Wait(t.Context()) // nothing is under way

		first, second := c.Begin(), c.Begin()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		began := time.Now()
		c.Wait(ctx)
		if took := time.Since(began); took != time.Second {
			t.Fatalf("waited for %v, with two under way", took)
		}

		time.AfterFunc(time.Second, first)
		time.AfterFunc(2*time.Second, second)
		began = time.Now()
		c.Wait(t.Context())
		if took := time.Since(began); took != 2*time.Second {
			t.Fatalf("waited for %v, with the last ending after 2s", took)
		}
	})
}
