//go:build languages

package languages

import (
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/kvd-io/kvd/internal/release"
	"github.com/kvd-io/kvd/test/harness/loopback"
)

// debianPython is the interpreter for which scripts/tools.sh installs aiohttp, pip and pytest.
const debianPython = "/usr/bin/python3"

// installPython installs the client from a directory into a new environment outside the checkout, and returns its interpreter.
func installPython(t *testing.T, source string) string {
	t.Helper()
	dir := t.TempDir()
	python := filepath.Join(dir, "bin/python")
	run(t, dir, debianPython, "-m", "venv", "--system-site-packages", "--without-pip", ".")
	run(t, dir, python, "-m", "pip", "install", "--no-index", source)
	return python
}

// singlePythonFile generates the client as a single file.
func singlePythonFile(t *testing.T) []byte {
	t.Helper()
	return []byte(run(t, t.TempDir(), "python3", example(t, "../client/python/bundle.py")))
}

// copyPython copies a directory of client/python out of the checkout.
func copyPython(t *testing.T, name string) string {
	t.Helper()
	dir := t.TempDir()
	if err := os.CopyFS(dir, os.DirFS(example(t, "../client/python/"+name))); err != nil {
		t.Fatal(err)
	}
	return dir
}

// TestPythonWithoutPackages: the client has the current version, requires and imports no package, and AsyncClient names the one that it needs.
func TestPythonWithoutPackages(t *testing.T) {
	const program = `
import importlib.metadata, sys
sys.modules["aiohttp"] = None
import kvd
assert all("extra ==" in requirement for requirement in importlib.metadata.requires("kvd"))
assert importlib.metadata.version("kvd") == "` + release.Version + `", "see client/python/build_backend.py"
kvd.Client(["http://127.0.0.1:1"]).close()
try:
    kvd.AsyncClient(["http://127.0.0.1:1"])
except ImportError as error:
    print(error)`
	if got := run(t, t.TempDir(), installPython(t, example(t, "../client/python")), "-c", program); !strings.Contains(got, "kvd[asyncio]") {
		t.Errorf("got %q, want the advice to install the extra", got)
	}
}

// TestInstalledPython: pip installs the client with its types, and it passes its tests.
func TestInstalledPython(t *testing.T) {
	python := installPython(t, example(t, "../client/python[asyncio]"))
	dir := copyPython(t, "tests")
	if err := os.CopyFS(dir, os.DirFS(example(t, "../client/python/recipes"))); err != nil {
		t.Fatal(err)
	}
	run(t, dir, "mypy", "--strict", "--python-executable", python, ".")
	startServers(t)

	// The modules mostly wait, so they run side by side, each with a proxy of its own.
	modules := []string{
		"test_calls", "test_locks", "test_options", "test_waits", "test_asyncio", "test_turns", "test_recipes",
		"test_event_loops", "test_failures", "test_slow", "test_transactions", "test_watches", "test_latches", "test_idempotency",
		"test_quorum", "test_counters", "test_jobs", "test_results", "test_handlers", "test_inputs", "test_endpoints",
		"test_bulk", "test_txjobs", "test_worker", "test_batches", "test_proxies", "test_steering", "test_fences", "test_forks",
		"test_commits", "test_timeouts", "test_feeds", "test_tenants",
	}
	var running sync.WaitGroup
	for i, proxy := range loopback.Free(t, len(modules)) {
		running.Go(func() {
			t.Run(modules[i], func(t *testing.T) {
				t.Log(run(t, dir, "env", "PROXY_ENDPOINT=http://"+proxy, python, "-m", "unittest", modules[i]))
			})
		})
	}
	running.Wait()
	t.Log(run(t, dir, python, "-m", "unittest", "test_node_failure"))
}
