package grpcapi

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/slot"
)

// TestAllShardPrefixesAreBounded: many prefixes lose no request, take bounded space, and make way for new ones once unused.
func TestAllShardPrefixesAreBounded(t *testing.T) {
	var l allShardLoad
	now, mayRead := time.Now(), func([]byte) bool { return true }
	add := func(prefix string) { l.add("range", []byte(prefix+"page2"), slot.EndOfPrefix([]byte(prefix)), now) }
	for i := range 1000 {
		add(fmt.Sprintf("tenant%d/users/%d/", i, i))
	}

	loads, total := l.report(nil, mayRead, now), uint64(0)
	for _, load := range loads {
		total += load.totalByOp["range"]
	}
	if len(loads) != maxAllShardPrefixes+1 {
		t.Errorf("%d prefixes, want %d and the others", len(loads), maxAllShardPrefixes)
	}
	if total != 1000 {
		t.Errorf("%d requests, want 1000", total)
	}

	now = now.Add(2 * allShardPrefixTTL)
	add("/registry/pods/default/")
	if loads := l.report(nil, mayRead, now); loads[prefixName{"/registry/pods/", true}] == nil {
		t.Errorf("the report has %v, want /registry/pods/", loads)
	}
}

// TestEscapeUnprintable: a prefix label has no control characters, and is otherwise the prefix itself.
func TestEscapeUnprintable(t *testing.T) {
	for prefix, want := range map[string]string{
		`{café} "a\b'/`:    `{café} "a\b'/`,
		"\x1b[2J\n\u202e/": `\x1b[2J\n\u202e/`,
	} {
		if got := escapeUnprintable(prefix); got != want {
			t.Errorf("%q: got %q, want %q", prefix, got, want)
		}
	}
}

// TestAllShardSeriesDoNotChurn: unique prefixes add a bounded number of series, and a prefix that stays in use still gets one.
func TestAllShardSeriesDoNotChurn(t *testing.T) {
	var l allShardLoad
	now, series := time.Now(), map[string]bool{}
	add := func(prefix string) { l.add("range", []byte(prefix), slot.EndOfPrefix([]byte(prefix)), now) }
	for i := range 1000 {
		now = now.Add(5 * time.Second)
		if i > 500 {
			add("lasting/")
		}
		add(fmt.Sprintf("reply-%d/", i))
		for name, load := range l.report(nil, func([]byte) bool { return true }, now) {
			if load.hasSeries {
				series[name.prefix] = true
			}
		}
	}

	if want := maxAllShardPrefixes + 1; len(series) != want {
		t.Errorf("%d prefixes have had a series, want %d", len(series), want)
	}
	if !series["lasting/"] {
		t.Error("the prefix that stays in use has no series")
	}
}
