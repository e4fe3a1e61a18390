package keys

import (
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client/view/internalkeys"
	"github.com/kvd-io/kvd/proto/slot"
)

// TestKeysOfOtherAPIs: the keys of each other API are internal, and the manual lists them.
func TestKeysOfOtherAPIs(t *testing.T) {
	manual, err := os.ReadFile("../../../../docs/using/limits.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, keys := range slot.OtherAPIRanges() {
		start := keys[0]
		if !internalkeys.Match(start+"default}n/app") || !slices.Contains(internalkeys.Directories, start) {
			t.Errorf("kvctl takes keys that begin with %s for those of users", start)
		}
		if !strings.Contains(string(manual), "\n| `"+start+"` |") {
			t.Errorf("docs/using/limits.md does not list %s", start)
		}
	}
}
