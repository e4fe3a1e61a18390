package arch

import (
	"fmt"
	"go/ast"
	"go/parser"
	"path"
	"slices"
	"strings"
	"testing"
)

// openers maps each part of a node to the directories that may call its Open function, besides its own and server/embed.
var openers = map[string][]string{
	// The internal tests of a gateway cannot import server/embed, which imports the gateway.
	"server":                   {"server/gateway/consul", "server/gateway/etcd", "server/gateway/web", "server/gateway/zookeeper"},
	"server/gateway/consul":    nil,
	"server/gateway/etcd":      nil,
	"server/gateway/web":       {"cmd/kvctl/internal/cluster"}, // kvctl ui has no node
	"server/gateway/zookeeper": nil,
}

// TestOnlyEmbedAssemblesNodes: binaries, tests and nested modules start nodes and gateways through server/embed. A gateway
// that is wired by hand can miss settings such as the memory budget, so its tests would not cover what ships.
func TestOnlyEmbedAssemblesNodes(t *testing.T) {
	for _, f := range slices.Concat(sources(t), testdataSources(t)) {
		for _, part := range findForbiddenOpens(f.dir, f.ast) {
			t.Errorf("%s uses %s.Open: use test/harness/testnode, test/integration/sim or server/embed", f.path, part)
		}
	}
}

// TestFindForbiddenOpens: the rule follows import aliases, and allows the other names of a package.
func TestFindForbiddenOpens(t *testing.T) {
	for _, test := range []struct {
		dir, alias, use string
		want            int
	}{
		{"test/integration/sim", "", "etcd.Open", 1},
		{"test/integration/sim", "gw", "gw.Open", 1},
		{"test/integration/sim", "", "etcd.MaxRequestBytes", 0},
		{"server/gateway/consul", "", "etcd.Open", 1},
		{"server/gateway/etcd", "", "etcd.Open", 0},
		{"server/embed", "", "etcd.Open", 0},
	} {
		code := fmt.Sprintf("package p; import %s %q; var _ = %s", test.alias, modulePrefix+"server/gateway/etcd", test.use)
		parsed, err := parser.ParseFile(fset, "", code, 0)
		if err != nil {
			t.Fatal(err)
		}

		if got := len(findForbiddenOpens(test.dir, parsed)); got != test.want {
			t.Errorf("%s in %s: got %d violations, want %d", test.use, test.dir, got, test.want)
		}
	}
}

// findForbiddenOpens returns the packages whose Open function a file in dir uses although openers does not allow it.
func findForbiddenOpens(dir string, f *ast.File) (parts []string) {
	forbidden := map[string]string{} // by imported name
	for _, spec := range f.Imports {
		part := strings.TrimPrefix(strings.Trim(spec.Path.Value, `"`), modulePrefix)
		allowed, isPart := openers[part]
		if !isPart || dir == part || dir == "server/embed" || slices.Contains(allowed, dir) {
			continue
		}
		name := path.Base(part)
		if spec.Name != nil {
			name = spec.Name.Name
		}
		forbidden[name] = part
	}

	for n := range ast.Preorder(f) {
		sel, ok := n.(*ast.SelectorExpr)
		if !ok || sel.Sel.Name != "Open" {
			continue
		}
		if pkg, ok := sel.X.(*ast.Ident); ok && forbidden[pkg.Name] != "" {
			parts = append(parts, forbidden[pkg.Name])
		}
	}
	return parts
}
