package arch

import (
	"go/ast"
	"go/types"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// untrackedProcesses has the files and directories whose tests start processes without calling checkout.Track, with the reasons
// why their cached results are sound.
var untrackedProcesses = map[string]string{
	"cmd/kvctl/internal/cli":        "runs its own binary and the system's shell",
	"internal/shell":                "runs the system's shells",
	"server/gateway/consul/probe":   "runs its own binary",
	"store":                         "runs its own binary",
	"test/arch/steps_test.go":       "runs copies of scripts that it has read",
	"test/bench":                    "a module of its own, which CI runs without the cache",
	"test/compat":                   "modules of their own, which CI runs without the cache",
	"test/e2e":                      "cluster.Build calls checkout.Track",
	"test/harness/cluster":          "cluster.Build calls checkout.Track",
	"test/harness/disk":             "runs system tools",
	"test/harness/nginx":            "runs nginx",
	"test/harness/slowdisk":         "runs system tools",
	"test/integration/consulapi":    "runs its own binary",
	"test/integration/releases":     "runs the binaries that CAPTURE names, and only then",
	"test/harness/replay/build.go":  "compiles only the installed runtime",
	"test/harness/replay/replay.go": "runs its own binary",
	"test/plantedbugs/runner.go":    "is no test",
}

// TestCachedResultsAreSound: CI trusts Go's test cache, which does not know what a test's child processes read.
func TestCachedResultsAreSound(t *testing.T) {
	for _, f := range sources(t) {
		if (!f.isTest && !isUnder(f.dir, "test")) || !imports(f, "os/exec") || callsTrack(f) {
			continue
		}
		exempt := false
		for path := range untrackedProcesses {
			exempt = exempt || isUnder(f.path, path)
		}
		if !exempt {
			t.Errorf("%s starts processes: call checkout.Track first, or say in untrackedProcesses why they read no source file", f.path)
		}
	}
}

func imports(f file, path string) bool {
	return slices.ContainsFunc(f.ast.Imports, func(spec *ast.ImportSpec) bool { return spec.Path.Value == strconv.Quote(path) })
}

func callsTrack(f file) bool {
	for n := range ast.Preorder(f.ast) {
		if call, ok := n.(*ast.CallExpr); ok && strings.TrimPrefix(types.ExprString(call.Fun), "checkout.") == "Track" {
			return true
		}
	}
	return false
}
