package process

import (
	"bytes"
	"context"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestExamples: the examples in the documentation of the client work on a real cluster.
func TestExamples(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 4})
	printed := runExamples(t, c, "../../../client/example_test.go") + runExamples(t, c, "../../../client/concurrency/example_test.go")
	for _, line := range []string{
		"hello", "visits: 1", "2 keys deleted", "\nwelcome", "moved: true", "announced: false", "reported", "serving: true",
		"jobs started: 1", "locked: backup", "leading", "send welcome", "log level: debug",
	} {
		if !strings.Contains(printed, line) {
			t.Errorf("the examples print\n%s, without %q", printed, line)
		}
	}
}

// runExamples runs the examples of a file as a program that uses the cluster, and returns its stdout.
func runExamples(t *testing.T, c *cluster.Cluster, file string) string {
	t.Helper()
	source, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	parsed, err := parser.ParseFile(token.NewFileSet(), file, source, 0)
	if err != nil {
		t.Fatal(err)
	}

	program := strings.Replace(string(source), "package "+parsed.Name.Name, "package main", 1)
	program += fmt.Sprintf("\nfunc config() client.Config { return client.Config{Endpoints: %#v} }\nfunc main() {\n", c.Endpoints())
	for _, decl := range parsed.Decls {
		if f, ok := decl.(*ast.FuncDecl); ok && strings.HasPrefix(f.Name.Name, "Example") {
			program += f.Name.Name + "()\n"
		}
	}
	main := filepath.Join(t.TempDir(), "main.go")
	if err := os.WriteFile(main, []byte(program+"}\n"), 0o600); err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, "go", "run", main)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%v\n%s%s", err, out, &stderr)
	}
	return string(out)
}
