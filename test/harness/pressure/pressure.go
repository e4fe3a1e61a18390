// Package pressure makes the requests of a gateway wait for memory.
//
// This package is not a stable API; see docs/internals/formats.md.
package pressure

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// Exhaust takes all memory of a class that large messages can use, until release is called or the test ends.
func Exhaust(t *testing.T, budget *memory.Budget, class memory.Class) (release func()) {
	reservation := budget.Consumer("test", class).For("test")
	reservation.ForceResize(budget.Limit())
	t.Cleanup(reservation.Release)
	return reservation.Release
}

// AwaitWaiter returns once a request waits for memory.
func AwaitWaiter(t *testing.T, budget *memory.Budget) {
	t.Helper()
	await(t, budget, "a waiting request", func(u memory.Usage) bool { return u.Waiting > 0 })
}

// AwaitReleased returns once nothing is charged to the named consumers.
func AwaitReleased(t *testing.T, budget *memory.Budget, consumers ...string) {
	t.Helper()
	for _, name := range consumers {
		await(t, budget, "0 bytes for "+name, func(u memory.Usage) bool { return u.Name == name && u.Bytes == 0 })
	}
}

func await(t *testing.T, budget *memory.Budget, want string, matches func(memory.Usage) bool) {
	t.Helper()
	poll.Eventually(t, time.Minute, time.Millisecond, func() error {
		if usage := budget.Usage(); !slices.ContainsFunc(usage, matches) {
			return fmt.Errorf("the usage is %+v, want %s", usage, want)
		}
		return nil
	})
}
