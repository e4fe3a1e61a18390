package consul

import (
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestRoundedIndex: until 2089, a program in Lua that sends back the current index is recognized as up to date,
// although Lua has rounded the index. One with an older index is not.
func TestRoundedIndex(t *testing.T) {
	rnd := seeded.Rand(t)
	for range 20_000 {
		current := rnd.Uint64N(1 << 53)
		text := fmt.Sprintf("%.14g", float64(current))
		if rnd.IntN(2) == 0 {
			text = strings.Replace(text, "+", " ", 1) // as a server reads it if the program has not encoded it
		}

		c := new(call)
		if err := c.parseIndex(text); err != nil {
			t.Fatalf("%d as %s: %v", current, text, err)
		}
		c.replaceUnknownIndex(current, current)
		if c.waitIndex != current || c.maxIndexRounding != 0 {
			t.Fatalf("%d as %s is taken for %d, give or take %d", current, text, c.waitIndex, c.maxIndexRounding)
		}

		_ = c.parseIndex(text)
		later := current + 1<<revision.CounterBits // a millisecond
		c.replaceUnknownIndex(later, later)
		if c.waitIndex-c.maxIndexRounding > current {
			t.Fatalf("%d as %s is taken for %d: a change after it would be missed", current, text, c.waitIndex)
		}
	}
}

// TestIndexAheadOfCluster: a caller with an index that the cluster has not reached waits for changes from now on.
func TestIndexAheadOfCluster(t *testing.T) {
	now := revision.FromTime(time.Now())
	for _, ahead := range []time.Duration{time.Hour, 50 * 365 * 24 * time.Hour} {
		c := &call{waitIndex: now + revision.FromDuration(ahead)}
		c.replaceUnknownIndex(now-100, now-7)
		if c.waitIndex != now-7 {
			t.Errorf("%v ahead: the caller waits from %d on, and it is %d", ahead, c.waitIndex, now)
		}
	}
	c := &call{waitIndex: now - 5} // an index from another shard
	c.replaceUnknownIndex(now-100, now-7)
	if c.waitIndex != now-5 {
		t.Errorf("an index of the past became %d", c.waitIndex)
	}
}

func TestInvalidIndex(t *testing.T) {
	for _, text := range []string{"-1", "1.5", "1.5e+00", "1e+99", "1e5", "9.01e+14x", "0x10", "NaN", "inf", "1_0", " 1", strconv.FormatUint(1<<63, 10) + "0"} {
		if err := new(call).parseIndex(text); err == nil || err.Error() != "Invalid index" {
			t.Errorf("%q: %v", text, err)
		}
	}
}
