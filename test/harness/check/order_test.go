package check

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/history"
)

// TestWriteOrder checks histories in which a client's write does or does not come after the writes that the client knew
// of.
func TestWriteOrder(t *testing.T) {
	withClient := func(client int, op history.Op) history.Op { op.ClientID = client; return op }
	cases := []struct {
		name    string
		wantErr bool
		ops     []history.Op
	}{
		{"one after the other", false, []history.Op{withKey("a", put("1", 5)), withKey("b", put("2", 6))}},
		{"at one revision", true, []history.Op{withKey("a", put("1", 5)), withKey("b", put("2", 5))}},
		{"two clients that do not know of each other", false, []history.Op{withClient(1, withKey("a", put("1", 5))), withClient(2, withKey("b", put("2", 5)))}},
		{"after what it has read", true, []history.Op{
			withClient(1, withKey("a", put("1", 5))), withClient(2, withKey("a", get("1", 5))), withClient(2, withKey("b", put("2", 5))),
		}},
		{"after what a range told", true, []history.Op{rangeOp(history.Pair{Key: "a", Revision: 5}), withKey("b", put("2", 4))}},
		{"after what it was rejected for", true, []history.Op{withKey("a", withOutcome(conditionalPut(3, "1", 5), history.Rejected)), withKey("b", put("2", 5))}},
		{"what may not have been executed", false, []history.Op{withKey("a", put("1", 5)), withKey("b", withOutcome(put("2", 0), history.Unknown))}},
	}

	for _, c := range cases {
		for i := range c.ops {
			c.ops[i].CalledAt = time.Duration(i)
		}
		if err := WriteOrder(c.ops, ByRevision); (err != nil) != c.wantErr {
			t.Errorf("%s: %v", c.name, err)
		}
	}
}
