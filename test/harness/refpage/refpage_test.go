package refpage

import (
	"os"
	"path/filepath"
	"testing"
)

// recorder notes errors instead of failing the test.
type recorder struct {
	testing.TB
	failed bool
}

func (r *recorder) Errorf(string, ...any) { r.failed = true }

// TestCheck: a stale page fails the check until it is regenerated, which preserves its introduction.
func TestCheck(t *testing.T) {
	const stale, current = "# Title\n\nIntro.\n\n## Old\n", "# Title\n\nIntro.\n\n## New\n\n- a\n  - b\n"
	file := filepath.Join(t.TempDir(), "page.md")
	if err := os.WriteFile(file, []byte(stale), 0o600); err != nil {
		t.Fatal(err)
	}
	var p Page
	p.Section("New")
	p.Item(0, "a")
	p.Item(1, "b")

	for i, step := range []struct {
		mode, want string
		fails      bool
	}{{"", stale, true}, {"write", current, false}, {"", current, false}} {
		t.Setenv("MANUAL", step.mode)
		r := &recorder{TB: t}
		p.Check(r, file)
		if r.failed != step.fails {
			t.Errorf("step %d: failed = %v, want %v", i, r.failed, step.fails)
		}
		if got, _ := os.ReadFile(file); string(got) != step.want {
			t.Errorf("step %d: page = %q, want %q", i, got, step.want)
		}
	}
}
