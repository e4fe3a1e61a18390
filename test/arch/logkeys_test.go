package arch

import (
	"go/ast"
	"go/parser"
	"regexp"
	"slices"
	"testing"
)

var (
	// firstLogKey is the position of the first key among the arguments of each logging method.
	firstLogKey = map[string]int{"With": 0, "Debug": 1, "Info": 1, "Warn": 1, "WarnRarely": 1, "Error": 1}
	snakeCase   = regexp.MustCompile(`^[a-z][a-z0-9]*(_[a-z0-9]+)*$`)
	// forbiddenLogKeys are slog's built-in keys, which an attribute would shadow in JSON, and the short form of "error".
	forbiddenLogKeys = []string{"time", "level", "msg", "err"}
)

// TestLogKeys: operators query structured logs by key, so keys are snake_case and errors are always under "error".
func TestLogKeys(t *testing.T) {
	for _, f := range sources(t) {
		if f.isTest || isUnder(f.dir, "test") {
			continue
		}
		for _, key := range badLogKeys(f.ast) {
			t.Errorf(`%s: log key %q: want snake_case, "error" for errors, and none of %q`, f.path, key, forbiddenLogKeys)
		}
	}
}

// TestBadLogKeys: badLogKeys reports each kind of violation, and nothing else.
func TestBadLogKeys(t *testing.T) {
	const source = `package p
func f() {
	log.Warn("failed", "err", e, "reason", err, "error", err, "data_dir", "Some Value")
	log.With("epochWas", 1)
	log.Info("done", "time", d, "reason", text)
	status.Error(codes.Internal, "Not a log line")
	http.Error(w, "Not a log line", 500)
}`
	parsed, err := parser.ParseFile(fset, "log.go", source, 0)
	if err != nil {
		t.Fatal(err)
	}
	if got, want := badLogKeys(parsed), []string{"err", "reason", "epochWas", "time"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

// badLogKeys returns the literal keys in a file's logging calls that break the conventions.
func badLogKeys(f *ast.File) (keys []string) {
	for n := range ast.Preorder(f) {
		call, ok := n.(*ast.CallExpr)
		if !ok {
			continue
		}
		method, ok := call.Fun.(*ast.SelectorExpr)
		if !ok || isIdentNamed(method.X, "http") {
			continue
		}
		first, ok := firstLogKey[method.Sel.Name]
		if !ok {
			continue
		}

		for i := first; i+1 < len(call.Args); i += 2 {
			key := textOf(call.Args[i])
			if key == "" || key == "error" {
				continue
			}
			if !snakeCase.MatchString(key) || slices.Contains(forbiddenLogKeys, key) || isIdentNamed(call.Args[i+1], "err") {
				keys = append(keys, key)
			}
		}
	}
	return keys
}

func isIdentNamed(e ast.Expr, name string) bool {
	ident, ok := e.(*ast.Ident)
	return ok && ident.Name == name
}
