package client

import (
	"errors"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/test/harness/badnet"
)

// TestGetManyLimit: the error for too many keys counts keys, not bytes.
func TestGetManyLimit(t *testing.T) {
	c, err := New(Config{Endpoints: []string{"a:1"}, Dial: badnet.UnreachableDialer(new(atomic.Int64))})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	_, err = c.GetMany(t.Context(), make([]string, limits.MaxGetManyKeys+1))
	if !errors.Is(err, ErrMessageTooLarge) {
		t.Fatalf("got %v, want ErrMessageTooLarge", err)
	}
	if want := "10001 keys, the limit is 10000"; !strings.Contains(err.Error(), want) {
		t.Errorf("got %q, want %q", err, want)
	}
}
