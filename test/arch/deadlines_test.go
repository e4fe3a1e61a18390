package arch

import (
	"go/ast"
	"go/parser"
	"slices"
	"strings"
	"testing"
)

// TestNoShortDeadlines: the unit and component tests pass on a host of any speed, so in real time they set no deadline
// of their own choice.
func TestNoShortDeadlines(t *testing.T) {
	patterns := packagesRunBy(t, "test")
	packages := make(map[string][]*ast.File)
	for _, f := range sources(t) {
		// The suites below test that "make test" compiles need a build tag to run.
		if f.isTest && matchesAny(patterns, f.dir) && !isUnder(f.dir, "test/integration") {
			packages[f.dir] = append(packages[f.dir], f.ast)
		}
	}
	if len(packages) == 0 {
		t.Fatal("found no packages that \"make test\" runs")
	}

	for _, files := range packages {
		for _, call := range shortDeadlines(files...) {
			t.Errorf("%s sets a deadline that a busy host can miss: use testing/synctest, poll.Timeout or poll.Context, "+
				"or poll.Expiring if it must expire", fset.Position(call.Pos()))
		}
	}
}

// TestShortDeadlines: shortDeadlines tells real time from virtual time, and follows helpers.
func TestShortDeadlines(t *testing.T) {
	const helpers = "func wait() { <-time.After(time.Second) }; func inBubble(f func()) { synctest.Test(t, f) }"
	for body, want := range map[string]int{
		"context.WithTimeout(ctx, 300*time.Millisecond)": 1,
		"conn.SetDeadline(time.Now().Add(time.Minute))":  1,
		"poll.Eventually(t, time.Second, interval, f)":   1,
		"wait()":                      1,
		"inBubble(func() { wait() })": 0,
		"poll.Eventually(t, poll.Timeout(), time.Millisecond, f)": 0,
	} {
		parsed, err := parser.ParseFile(fset, "p_test.go", "package p; "+helpers+"; func TestX() {"+body+"}", 0)
		if err != nil {
			t.Fatal(err)
		}
		if got := len(shortDeadlines(parsed)); got != want {
			t.Errorf("%s: got %d deadlines, want %d", body, got, want)
		}
	}
}

// deadlineArguments has the functions that limit a wait, with the position of the limit among their arguments.
var deadlineArguments = map[string]int{
	"After": 0, "WithTimeout": 1, "WithDeadline": 1, "Eventually": 1, "DialTimeout": 2,
	"SetDeadline": 0, "SetReadDeadline": 0, "SetWriteDeadline": 0,
}

// shortDeadlines returns the calls that limit a wait to a literal duration below an hour, in those tests of a package that never
// enter virtual time, and in the functions that they call. It follows neither methods nor named durations.
func shortDeadlines(files ...*ast.File) (calls []*ast.CallExpr) {
	functions := make(map[string]*ast.FuncDecl)
	for _, f := range files {
		for _, decl := range f.Decls {
			if function, ok := decl.(*ast.FuncDecl); ok && function.Recv == nil {
				functions[function.Name.Name] = function
			}
		}
	}

	for name := range functions {
		if !strings.HasPrefix(name, "Test") {
			continue
		}
		reached := reachableNodes(functions, name)
		if slices.ContainsFunc(reached, func(n ast.Node) bool { return isSelector(n, "synctest", "Test") }) {
			continue
		}
		for _, n := range reached {
			if call, ok := n.(*ast.CallExpr); ok && isShortDeadline(call) && !slices.Contains(calls, call) {
				calls = append(calls, call)
			}
		}
	}
	return calls
}

// reachableNodes returns the syntax of a function, and of all functions that it calls directly or indirectly.
func reachableNodes(functions map[string]*ast.FuncDecl, name string) (nodes []ast.Node) {
	names := []string{name}
	for i := 0; i < len(names); i++ {
		for n := range ast.Preorder(functions[names[i]]) {
			nodes = append(nodes, n)
			call, ok := n.(*ast.CallExpr)
			if !ok {
				continue
			}
			if callee, ok := call.Fun.(*ast.Ident); ok && functions[callee.Name] != nil && !slices.Contains(names, callee.Name) {
				names = append(names, callee.Name)
			}
		}
	}
	return nodes
}

func isShortDeadline(call *ast.CallExpr) bool {
	callee, ok := call.Fun.(*ast.SelectorExpr)
	if !ok {
		return false
	}
	position, ok := deadlineArguments[callee.Sel.Name]
	comparesTimes := callee.Sel.Name == "After" && !isIdentNamed(callee.X, "time")
	if !ok || comparesTimes || position >= len(call.Args) {
		return false
	}
	return slices.ContainsFunc(slices.Collect(ast.Preorder(call.Args[position])), func(n ast.Node) bool {
		return isSelector(n, "time", "Nanosecond", "Microsecond", "Millisecond", "Second", "Minute")
	})
}

// isSelector reports whether n refers to one of the names in a package.
func isSelector(n ast.Node, pkg string, names ...string) bool {
	sel, ok := n.(*ast.SelectorExpr)
	return ok && isIdentNamed(sel.X, pkg) && slices.Contains(names, sel.Sel.Name)
}
