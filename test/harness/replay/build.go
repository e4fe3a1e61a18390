package replay

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// Overlay has the files that the go command uses instead of those on disk (see "go help build", -overlay).
type Overlay struct {
	dir     string
	Replace map[string]string
}

// NewOverlay returns an overlay with the edited runtime, which keeps its files in dir. If the toolchain cannot replay, the
// error says why, and the overlay is empty but usable.
func NewOverlay(ctx context.Context, dir string) (Overlay, error) {
	o := Overlay{dir: dir, Replace: make(map[string]string)}
	if err := o.addRuntime(ctx); err != nil {
		clear(o.Replace)
		return o, fmt.Errorf("seeds cannot replay with this toolchain: %w", err)
	}
	return o, nil
}

// Add replaces or adds the file with this absolute path.
func (o Overlay) Add(path, text string) (err error) {
	o.Replace[path], err = writeByContent(o.dir, text)
	return err
}

// Write returns the argument of -overlay.
func (o Overlay) Write() (string, error) {
	data, err := json.Marshal(o)
	if err != nil {
		return "", err
	}
	return writeByContent(o.dir, string(data))
}

func (o Overlay) addRuntime(ctx context.Context) error {
	var env struct{ GOROOT, GOMODCACHE, GOMOD string }
	out, err := exec.CommandContext(ctx, "go", "env", "-json", "GOROOT", "GOMODCACHE", "GOMOD").Output()
	if err != nil {
		return fmt.Errorf("go env: %w", err)
	}
	if err := json.Unmarshal(out, &env); err != nil {
		return fmt.Errorf("go env: %w", err)
	}
	if strings.HasPrefix(env.GOROOT, env.GOMODCACHE+string(filepath.Separator)) {
		return fmt.Errorf("%s is a downloaded toolchain, whose files go does not replace; install that Go version", env.GOROOT)
	}

	files, err := editedFiles(env.GOROOT, filepath.Dir(env.GOMOD))
	if err != nil {
		return err
	}
	for path, text := range files {
		if err := o.Add(path, text); err != nil {
			return err
		}
	}

	// Another Go version may have all the anchors, but lack something that the added files use.
	path, err := o.Write()
	if err != nil {
		return err
	}
	if out, err := exec.CommandContext(ctx, "go", "build", "-overlay", path, "os").CombinedOutput(); err != nil {
		return fmt.Errorf("the edited runtime does not compile; use the Go version in go.mod, or update test/harness/replay: %w\n%s", err, out)
	}
	return nil
}

// writeByContent names a file after its content, so that concurrent builds can share dir. It returns the absolute path.
func writeByContent(dir, text string) (string, error) {
	sum := sha256.Sum256([]byte(text))
	path, err := filepath.Abs(filepath.Join(dir, fmt.Sprintf("%x", sum[:8])))
	if err != nil {
		return "", err
	}
	if old, err := os.ReadFile(path); err == nil && string(old) == text {
		return path, nil
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", err
	}
	return path, os.WriteFile(path, []byte(text), 0o600)
}
