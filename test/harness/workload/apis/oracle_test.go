package apis

import "testing"

// TestOracle: a rejected write never executes, and an uncertain one executes atomically, at most once, and possibly late.
func TestOracle(t *testing.T) {
	type step func(*oracle) error
	put := func(value string, outcome error) step {
		return func(o *oracle) error { return o.recordWrite(keyWrite{keys: []int{0, 1}, value: value}, outcome) }
	}
	create := func(value string, outcome error) step {
		return func(o *oracle) error {
			return o.recordWrite(keyWrite{keys: []int{0}, value: value, conditional: true}, outcome)
		}
	}
	read := func(first, second string) step {
		return func(o *oracle) error { return o.recordRead(keyValues{first, second}) }
	}

	// Only the last step of each history is impossible.
	for name, steps := range map[string][]step{
		"lost":           {put("a", nil), read("", "")},
		"rejected":       {put("a", errRejected), read("", ""), read("a", "a")},
		"torn":           {put("a", errUnknown), read("a", "")},
		"undone":         {put("a", errUnknown), read("", ""), read("a", "a"), read("", "")},
		"twice":          {put("a", errUnknown), put("b", nil), read("a", "a"), put("c", nil), read("a", "a")},
		"two winners":    {create("a", nil), create("b", errConflict), create("c", nil)},
		"false conflict": {create("a", errConflict)},
	} {
		o := newOracle()
		for i, step := range steps {
			if err, want := step(o), i == len(steps)-1; (err != nil) != want {
				t.Errorf("%s, step %d: got %v, want a violation: %t", name, i, err, want)
			}
		}
	}
}
