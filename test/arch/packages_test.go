package arch

import (
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// packageTable has the packages in the table of docs/internals/architecture.md, in its order.
type packageTable []string

// rowOf returns the position of the package, or of the one above it if the table has no package below that one. It returns
// -1 if the package is missing from the table. The utilities share the row of internal.
func (p packageTable) rowOf(dir string) int {
	row := -1
	for i, listed := range p {
		if isUnder(dir, listed) && (row < 0 || len(listed) > len(p[row])) {
			row = i
		}
	}
	if row < 0 || p[row] == dir || p[row] == "internal" {
		return row
	}
	if slices.ContainsFunc(p, func(other string) bool { return strings.HasPrefix(other, p[row]+"/") }) {
		return -1
	}
	return row
}

func readPackageTable(t *testing.T) (p packageTable) {
	t.Helper()
	text, err := os.ReadFile("../../docs/internals/architecture.md")
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(text), "\n## Packages\n")
	section, _, _ = strings.Cut(section, "\n## ")
	for _, line := range strings.Split(section, "\n") {
		if row := tableCells(line); len(row) > 0 {
			for _, m := range codeSpanPattern.FindAllStringSubmatch(row[0], -1) {
				p = append(p, m[1])
			}
		}
	}
	return p
}

// TestPackageTable: the table in docs/internals/architecture.md has all packages, and each imports only those after it. So the source
// can be read from the end of the table, without a package that is not known yet.
func TestPackageTable(t *testing.T) {
	table := readPackageTable(t)
	used := make([]bool, len(table))
	for _, f := range sources(t) {
		if f.isTest || isUnder(f.dir, "test") {
			continue
		}

		row := table.rowOf(f.dir)
		if row < 0 {
			t.Errorf("%s: the table of packages does not have %s", f.path, f.dir)
			continue
		}
		used[row] = true

		for _, spec := range f.ast.Imports {
			path, _ := strconv.Unquote(spec.Path.Value)
			dir, inModule := strings.CutPrefix(path, modulePrefix)
			if inModule && !isUnder(dir, "test") && table.rowOf(dir) < row {
				t.Errorf("%s imports %s, which is before %s in the table of packages", f.path, dir, table[row])
			}
		}
	}

	for i, dir := range table {
		if !used[i] {
			t.Errorf("the table of packages has %s, which does not exist", dir)
		}
	}
}

// TestRowOf: rowOf finds packages below those in the table, but not those whose siblings are there.
func TestRowOf(t *testing.T) {
	table := packageTable{"cmd/kvd", "shard", "shard/meta", "shard/transport", "proto"}
	for dir, want := range map[string]int{
		"cmd/kvd": 0, "cmd/kvd/sub": 0, "cmd/other": -1, "shard": 1, "shard/other": -1, "shard/meta/sub": 2, "shard/transport": 3, "proto/kvdpb": 4,
	} {
		if row := table.rowOf(dir); row != want {
			t.Errorf("%s is at %d, want %d", dir, row, want)
		}
	}
}
