package arch

import (
	"go/ast"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const manualIndex = "docs/README.md"

// manualText returns the concatenated pages at or below the given paths.
func (h *repository) manualText(paths ...string) string {
	var text strings.Builder
	for _, p := range h.pages {
		if isUnderAny(p.path, paths...) {
			text.WriteString(p.text)
		}
	}
	return text.String()
}

func isUnderAny(file string, dirs ...string) bool {
	return slices.ContainsFunc(dirs, func(dir string) bool { return isUnder(file, dir) })
}

// TestManualIndex: the index links to every page, and that of the recipes to every recipe.
func TestManualIndex(t *testing.T) {
	h := readRepository(t)
	for _, p := range h.pages {
		index := manualIndex
		if isUnder(p.path, "docs/using/recipes") {
			index = "docs/using/recipes.md"
		}
		name, inManual := strings.CutPrefix(p.path, path.Dir(index)+"/")
		if inManual && p.path != index && !strings.Contains(h.manualText(index), "]("+name+")") {
			t.Errorf("%s does not link to %s", index, name)
		}
	}
}

// TestClientPagesAreShort: a client's page has only its installation, types and calls. Words are counted as by wc -w.
func TestClientPagesAreShort(t *testing.T) {
	const maxWords = 2000
	for _, name := range []string{"docs/using/go-client.md", "docs/using/python.md", "docs/using/typescript.md"} {
		if words := len(strings.Fields(readFile(t, name))); words > maxWords {
			t.Errorf("%s has %d words, want at most %d: state a rule on the page of its task", name, words, maxWords)
		}
	}
}

// TestManualUsesStandardTerms: readers find each feature under its usual name.
func TestManualUsesStandardTerms(t *testing.T) {
	text := strings.ToLower(readRepository(t).manualText("docs"))
	for _, term := range []string{
		"MVCC", "compare-and-swap", "idempotent", "RBAC", "point-in-time recovery", "rolling upgrade", "group commit", "read index",
		"backpressure", "hybrid logical clock", "fencing token", "decommission", "disaster recovery", "scatter-gather", "mutation testing",
	} {
		if !strings.Contains(text, strings.ToLower(term)) {
			t.Errorf("no line in docs contains %q", term)
		}
	}
}

// TestAllMetricsAreDocumented: the reference lists every metric name in the source.
func TestAllMetricsAreDocumented(t *testing.T) {
	text := readRepository(t).manualText("docs/reference/metrics.md")
	for name := range metricNames(sources(t)) {
		// kvd_conflicts is a field of ZooKeeper's mntr command, not a Prometheus metric.
		if name == "kvd_conflicts" {
			continue
		}
		// The dashboard also names the _sum and _count series of histograms.
		histogram := strings.TrimSuffix(strings.TrimSuffix(name, "_sum"), "_count")
		if !regexp.MustCompile("`(" + name + "|" + histogram + ")[`{]").MatchString(text) {
			t.Errorf("docs/reference/metrics.md lacks %s: enable it in TestReferenceMetrics if necessary, and run 'make docs'", name)
		}
	}
}

var metricName = regexp.MustCompile(`^kvd_[a-z_]+[a-z]$`)

func metricNames(files []file) map[string]bool {
	names := map[string]bool{}
	for _, f := range files {
		// Samples and the client read the nodes' metrics, and define none.
		if f.isTest || isUnderAny(f.dir, "test", "client", "server/samples") || isUnderAny(f.dir, clientTools...) {
			continue
		}
		for n := range ast.Preorder(f.ast) {
			if lit, ok := n.(*ast.BasicLit); ok && metricName.MatchString(textOf(lit)) {
				names[textOf(lit)] = true
			}
		}
	}
	return names
}

// productTexts returns the text that users may see outside the manual: the string literals of shipped Go code, the
// dashboard, the OpenAPI file, and the deployment files, which include the alerts.
func (h *repository) productTexts(t *testing.T) (texts []page) {
	t.Helper()
	for _, f := range sources(t) {
		if f.isTest || isUnder(f.dir, "test") || ast.IsGenerated(f.ast) {
			continue
		}
		for _, text := range stringsOf(f.ast) {
			texts = append(texts, page{f.path, text})
		}
	}

	for name := range h.files {
		if !isUnderAny(name, "deploy", "scripts", "Makefile", "server/gateway/web/ui", "server/gateway/web/openapi.yaml") {
			continue
		}
		file := path.Join("../..", name)
		if info, err := os.Stat(file); err == nil && info.IsDir() {
			continue
		}
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		texts = append(texts, page{name, string(text)})
	}
	return texts
}

// stringsOf returns the string literals of a file, with concatenated literals joined.
func stringsOf(f *ast.File) (texts []string) {
	continues := map[ast.Node]bool{}
	for n := range ast.Preorder(f) {
		switch n := n.(type) {
		case *ast.BinaryExpr:
			continues[n.Y] = textOf(n.X) != ""
		case *ast.BasicLit:
			if text := textOf(n); continues[n] {
				texts[len(texts)-1] += text
			} else if text != "" {
				texts = append(texts, text)
			}
		}
	}
	return texts
}

// manualLinkPattern matches docs/PAGE.md, docs/PAGE.md#anchor, and 'Heading' in docs/PAGE.md.
var manualLinkPattern = regexp.MustCompile(`(?:['"]([A-Z][^'"\n]*)['"]\s+in\s+)?(docs/[\w/-]+\.md)(#[\w-]+)?`)

func (h *repository) brokenManualLinks(text string) (mistakes []string) {
	if !strings.Contains(text, "docs/") {
		return nil
	}
	for _, m := range manualLinkPattern.FindAllStringSubmatch(text, -1) {
		heading := m[1]
		file := m[2]
		anchor := m[3]
		if heading != "" {
			anchor = "#" + anchorOf(heading)
		}
		mistakes = append(mistakes, checkLinks(h, page{}, "]("+file+anchor+")")...)
	}
	return mistakes
}

// TestLinksToManual: help texts, errors, alerts, the dashboard and comments refer to pages and sections that exist.
func TestLinksToManual(t *testing.T) {
	h := readRepository(t)
	texts := h.productTexts(t)
	for _, f := range sources(t) {
		if f.dir == "test/arch" {
			continue
		}
		for _, comment := range f.ast.Comments {
			texts = append(texts, page{f.path, comment.Text()})
		}
	}

	for _, p := range texts {
		for _, mistake := range h.brokenManualLinks(p.text) {
			t.Errorf("%s: %s", p.path, mistake)
		}
	}
}

// TestBrokenManualLinks: missing pages, anchors and quoted headings are all detected.
func TestBrokenManualLinks(t *testing.T) {
	h := &repository{pages: []page{{"docs/a.md", "## Slow disks\n"}}, files: map[string]bool{"docs/a.md": true}}
	for text, want := range map[string]int{
		"see docs/a.md, docs/a.md#slow-disks and 'Slow disks' in docs/a.md.": 0,
		"see docs/b.md":                      1,
		"https://example.com/docs/a.md#fast": 1,
		"see 'Fast disks' in docs/a.md":      1,
	} {
		if got := h.brokenManualLinks(text); len(got) != want {
			t.Errorf("%q: got %q, want %d broken links", text, got, want)
		}
	}
}
