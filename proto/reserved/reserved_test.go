package reserved

import (
	"bytes"
	"os"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/slot"
)

// TestAround pins the reserved prefixes. Log entries depend on them, so no row may change.
func TestAround(t *testing.T) {
	for key, want := range map[string]string{
		"queue/{mail}/r/1":         "queue/{mail}/",
		"queue/{shop}/payroll/r/1": "queue/{shop}/",
		"queue/eu/{shop}-x/r/1":    "queue/eu/{shop}-x/",
		"queue/{a/b}/":             "queue/{a/b}/",
		"once/{a}b}/done":          "once/{a}b}/",
		"barrier/{x}/7":            "barrier/{x}/",
		"kvd/mirror":               "kvd/mirror",
		"{consul/dc1}k":            "{consul/",
		"{etcd/":                   "{etcd/",
		"{zookeeper/default}n/":    "{zookeeper/",

		"": "", "queue": "", "queue/": "", "queued-at": "", "queue/mail/r/1": "", "queue/stats/{shop}": "", "queue/}/{": "",
		"once/x/{a}/": "", "once/{a}b/": "", "barrier/{x}": "", "kvd/mirrors": "", "kvd/mirror\x00": "", "{etcd}/a": "", "{users}/1": "",
	} {
		start, _, ok := Around([]byte(key))
		if string(start) != want || ok != (want != "") {
			t.Errorf("Around(%q) = %q, %t, want %q", key, start, ok, want)
		}
	}
}

// TestHidden: the rule applies to the ranges that may contain reserved keys, unless they lie inside one reserved prefix.
func TestHidden(t *testing.T) {
	for prefix, want := range map[string]bool{
		"": true, "q": true, "queue/": true, "queue/{mail": true, "queue/{mail}": true, "{": true, "{etcd": true, "kvd/": true,
		"queue/{mail}/": false, "queue/{mail}/r/": false, "{etcd/": false, "{etcd/a}": false, "kvd/mirror": false,
		"users/": false, "queued": false, "once/x": false, "{users}": false,
	} {
		if got := Hidden([]byte(prefix), slot.EndOfPrefix([]byte(prefix))); got != want {
			t.Errorf("the prefix %q: got %t, want %t", prefix, got, want)
		}
	}
	for _, r := range [][2]string{{"users/", ""}, {"queue/{a}/", ""}, {"queue/{a}/", "queue/{b}/"}, {"{consul/", "{etcd0"}} {
		if !Hidden([]byte(r[0]), []byte(r[1])) {
			t.Errorf("the range %q includes reserved keys", r)
		}
	}
}

// TestKeysOfOtherAPIs: the keys of each other API are reserved, and the manual lists them.
func TestKeysOfOtherAPIs(t *testing.T) {
	manual, err := os.ReadFile("../../docs/using/limits.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, keys := range slot.OtherAPIRanges() {
		start := keys[0]
		if !Is([]byte(start + "default}n/app")) {
			t.Errorf("keys that begin with %s are not reserved", start)
		}
		if !strings.Contains(string(manual), "\n| `"+start+"` |") {
			t.Errorf("docs/using/limits.md does not list %s", start)
		}
	}
}

// FuzzReserved: the keys of any queue are reserved, and visible to a range of that queue. A scan may skip the interval around a
// reserved key, because that holds no other keys.
func FuzzReserved(f *testing.F) {
	for _, name := range []string{"mail", "{shop}/payroll", "}x", "a{}b", "a}b/c", "x{t}y", "{", "a/b", "\xff"} {
		f.Add(name, "r/1")
	}
	f.Fuzz(func(t *testing.T, name, rest string) {
		prefix := []byte(queue.PrefixOf(name))
		if !Is(prefix) || Hidden(prefix, slot.EndOfPrefix(prefix)) {
			t.Errorf("the prefix %q of a queue does not lie inside a reserved prefix", prefix)
		}

		for _, area := range Areas {
			key := append(bytes.Clone(area.Start), name...)
			start, end, ok := Around(key)
			if !ok {
				continue
			}
			other := append(bytes.Clone(start), rest...)
			if bytes.Compare(other, end) < 0 && !Is(other) {
				t.Errorf("%q is in the interval around %q, but not reserved", other, key)
			}
		}
	})
}
