package checkout

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// TestTrack: go test repeats a test that calls Track after any file has changed, and otherwise reports its cached result.
func TestTrack(t *testing.T) {
	Track()
	source, err := os.ReadFile("checkout.go")
	if err != nil {
		t.Fatal(err)
	}

	root := t.TempDir()
	write := func(name, text string) {
		path := filepath.Join(root, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	write("go.mod", "module example\ngo 1.24\n")
	write("cmd/kvd/input", "1")
	write("checkout/checkout.go", string(source))
	write("checkout/track_test.go", `package checkout; import "testing"; func TestIt(*testing.T) { Track() }`)

	isCached := func() bool {
		cmd := exec.CommandContext(t.Context(), "go", "test", "-vet=off", "./checkout")
		cmd.Dir = root
		cmd.Env = append(os.Environ(), "GOFLAGS="+strings.ReplaceAll(os.Getenv("GOFLAGS"), "-count=1", ""))
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("go test: %v\n%s", err, out)
		}
		return strings.Contains(string(out), "(cached)")
	}
	isCached()
	if !isCached() {
		t.Error("the test ran again although no file has changed")
	}
	write("cmd/kvd/input", "12")
	if isCached() {
		t.Error("got a cached result although a file has changed")
	}
}
