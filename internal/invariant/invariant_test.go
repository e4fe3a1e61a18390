package invariant

import "testing"

// TestAssertions: an assertion panics only if it is violated, and only in builds that check assertions.
func TestAssertions(t *testing.T) {
	for name, test := range map[string]struct {
		assert     func()
		isViolated bool
	}{
		"true":       {func() { Check(true, "") }, false},
		"false":      {func() { Check(false, "") }, true},
		"ascending":  {func() { Ordered(1, 1, 2) }, false},
		"descending": {func() { Ordered(1, 3, 2) }, true},
	} {
		t.Run(name, func(t *testing.T) {
			defer func() {
				if got, want := recover() != nil, Enabled && test.isViolated; got != want {
					t.Errorf("got panicked=%v, want %v", got, want)
				}
			}()
			test.assert()
		})
	}
}
