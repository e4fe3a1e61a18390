package arch

import (
	"go/ast"
	"go/parser"
	"slices"
	"strings"
	"testing"
)

// rawWallClockFiles may use the host's date, for the given reason.
var rawWallClockFiles = map[string]string{
	"shard/compare.go":                    "it only spreads comparisons over time",
	"shard/replica/partialtxns.go":        "it only reports times to an operator",
	"server/gateway/consul/index.go":      "it only guesses whether an index comes from another cluster",
	"server/gateway/zookeeper/overlay.go": "znodes have timestamps by the server's clock, as in ZooKeeper",
}

// TestWallClockIsInjected: a node takes the date from the cluster's clock or from Config.WallClock. A direct read would trust a
// clock that may be wrong, and the clock faults of the swarm would not reach it. time.Now remains for measuring durations, except
// in the packages that decide when a message is due.
func TestWallClockIsInjected(t *testing.T) {
	for _, f := range sources(t) {
		isIn := func(dirs ...string) bool {
			return slices.ContainsFunc(dirs, func(dir string) bool { return isUnder(f.dir, dir) })
		}
		if f.isTest || !isIn("shard", "server", "proto", "fsm", "lock", "store") || rawWallClockFiles[f.path] != "" {
			continue
		}
		for _, call := range wallClockReads(f.ast, isIn("shard/queues", "proto/queue")) {
			t.Errorf("%s reads the host's wall clock: use hlc.Clock or Config.WallClock", fset.Position(call.Pos()))
		}
	}
}

// TestWallClockReads: wallClockReads tells dates from durations.
func TestWallClockReads(t *testing.T) {
	for body, want := range map[string]int{
		"time.Now().Add(d).UnixMilli()":             1,
		"now := time.Now(); revision.FromTime(now)": 1,
		"time.Since(revision.Time(r))":              1,
		"time.UnixMilli(ms).Before(time.Now())":     1,
		"began := time.Now(); time.Since(began)":    0,
		"cfg.WallClock().UnixMilli()":               0,
	} {
		parsed, err := parser.ParseFile(fset, "clock.go", "package p; func f() {"+body+"}", 0)
		if err != nil {
			t.Fatal(err)
		}
		if got := len(wallClockReads(parsed, false /* strict */)); got != want {
			t.Errorf("%s: got %d reads, want %d", body, got, want)
		}
	}
}

// wallClockReads returns the calls that convert the host's time to a date, or compare it with one. It follows variables within a
// function. If strict is set, it returns every use of the host's time.
func wallClockReads(f *ast.File, strict bool) (calls []*ast.CallExpr) {
	isDate := func(n ast.Node) bool {
		sel, ok := n.(*ast.SelectorExpr)
		return ok && (strings.HasPrefix(sel.Sel.Name, "Unix") || (isIdentNamed(sel.X, "revision") && strings.HasSuffix(sel.Sel.Name, "Time")))
	}
	contains := func(n ast.Node, matches func(ast.Node) bool) bool {
		return slices.ContainsFunc(slices.Collect(ast.Preorder(n)), matches)
	}

	for _, decl := range f.Decls {
		variables := make(map[string]bool)
		isHostTime := func(n ast.Node) bool {
			if ident, ok := n.(*ast.Ident); ok {
				return variables[ident.Name]
			}
			sel, ok := n.(*ast.SelectorExpr)
			return ok && isIdentNamed(sel.X, "time") && slices.Contains([]string{"Now", "Since", "Until"}, sel.Sel.Name)
		}
		for n := range ast.Preorder(decl) {
			switch n := n.(type) {
			case *ast.AssignStmt:
				name, isName := n.Lhs[0].(*ast.Ident)
				if call, ok := n.Rhs[0].(*ast.CallExpr); ok && isName && contains(call.Fun, isHostTime) {
					variables[name.Name] = true
				}
			case *ast.CallExpr:
				usesHostTime := contains(n.Fun, isHostTime) && (strict || contains(n, isDate))
				if usesHostTime || (contains(n.Fun, isDate) && contains(n, isHostTime)) {
					calls = append(calls, n)
				}
			}
		}
	}
	return calls
}
