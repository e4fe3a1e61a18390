package arch

import (
	"fmt"
	"go/ast"
	"go/token"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"unicode"
	"unicode/utf8"

	"github.com/kvd-io/kvd/internal/release"
)

// maxLineLength is the maximum length of a line in characters.
const maxLineLength = 120

// page is a Markdown file.
type page struct {
	path string // relative to the module
	text string
}

// docRule is a rule for each line of a page. check returns what is wrong.
type docRule struct {
	reason        string
	appliesToCode bool // the rule also applies to code blocks
	check         func(h *repository, p page, line string) []string
}

var docRules = []docRule{
	{"pages are also read in terminals", true, checkLength},
	{"pages describe the present: git has the history", true, checkDates},
	{"pages describe the present: git has the history", true, checkHashes},
	{"links must work", false, checkLinks},
	{"kvctl sends a token to other machines only over TLS", true, checkTokenNeedsCA},
	{"readers search the source for the names in a page", false, checkNames},
	{"readers search the page for the messages that kvd prints", false, checkMessages},
}

// TestDocs checks all pages against docRules, and the figures in the README.
func TestDocs(t *testing.T) {
	h := readRepository(t)
	for _, p := range h.pages {
		for _, c := range h.findMistakes(p) {
			t.Error(c)
		}
	}
	for _, c := range append(h.checkFigures(), h.checkUmask()...) {
		t.Error(c)
	}
}

// TestDocRules: each rule finds its mistakes, and accepts correct lines.
func TestDocRules(t *testing.T) {
	h := readRepository(t)
	for _, c := range []struct{ path, line, want string }{
		{"README.md", strings.Repeat("é", maxLineLength), ""},
		{"README.md", strings.Repeat("é", maxLineLength+1), "121 characters"},
		{"docs/internals/benchmarks.md", "Measured on 2026-12-20.", ""},
		{"docs/internals/benchmarks.md", "It was slower on 2026-12-20.", "2026-12-20"},
		{"README.md", "Measured on 2026-12-20.", "2026-12-20"},
		{"README.md", "As of December 2026.", "December 2026"},
		{"README.md", "Released is " + release.All[0].Commit + ".", release.All[0].Commit},
		{"README.md", "Fixed in 0ca7959.", "0ca7959"},
		{"docs/internals/formats.md", "| 0ca7959 | 0 |", "0ca7959"},
		{"docs/internals/formats.md", "| " + release.All[0].Commit + " | 0 |", ""},
		{"README.md", "Revision 892740489347072, defaced.", ""},
		{"README.md", "kvctl --endpoints 10.1.0.1 --ca cluster.crt --token-file my.token status", ""},
		{"README.md", "kvctl --endpoints 10.1.0.1 --token-file my.token status", "no --ca"},
		{"docs/using/getting-started.md", "[rules](../../CONTRIBUTING.md#contributing)", ""},
		{"docs/using/getting-started.md", "[rules](CONTRIBUTING.md)", "docs/using/CONTRIBUTING.md"},
		{"docs/using/getting-started.md", "[rules](../../CONTRIBUTING.md#nothing)", "#nothing"},
		{"README.md", "`TestDocs`, `client.Stale`, `Client.Put`, `client.Client.Put`, `client/doc.go`, `store`, `put KEY`", ""},
		{"README.md", "`client.WithFence(lock, token)`, `ErrOutcomeUnknown`, `KVD_DATA_DIR`, `node.json`, `--data-dir DIR`, `fsm/*.go`", ""},
		{"README.md", "`TestNothingOfTheKind`", "TestNothingOfTheKind"},
		{"README.md", "`Client.Pot`", "Client.Pot"},
		{"README.md", "`client.WithFense(lock)`", "client.WithFense"},
		{"README.md", "`client/dock.go`", "client/dock.go"},
		{"README.md", "`nobody.json`", "nobody.json"},
		{"README.md", "`--data-dire`", "--data-dire"},
		{"README.md", "`kvd_shard_loader`", "kvd_shard_loader"},
		{troubleshooting, "| `disk is nearly full` | delete keys |", ""},
		{troubleshooting, "| `disk is nearly fool` | delete keys |", "disk is nearly fool"},
	} {
		got := h.findMistakes(page{c.path, c.line})
		if (c.want == "" && len(got) > 0) || (c.want != "" && (len(got) != 1 || !strings.Contains(got[0], c.want))) {
			t.Errorf("%s: %q: complaints %q, want one of %q", c.path, c.line, got, c.want)
		}
	}

	stale := &repository{pages: []page{
		{"README.md", figureSections["README.md"] + "\n| put | 6 times |\n| put, explained | 5 for etcd |\n| get | 7 times |\n"},
		{"docs/internals/benchmarks.md", "| put | 5 / 7 | 6 times |\n| get | 7.5 times |\n"},
	}}
	if got := stale.checkFigures(); len(got) != 1 || !strings.Contains(got[0], "7 times") {
		t.Errorf("headline figures: complaints %q, want one of 7 times", got)
	}

	open := &repository{pages: []page{{"README.md", "```\numask 077\ncat a > my.key\n```\nLater:\n```\ncat a > all.crt\nmake --token > token\n```\n"}}}
	if got := open.checkUmask(); len(got) != 1 || !strings.Contains(got[0], "make --token") {
		t.Errorf("files with secrets: complaints %q, want one of a token", got)
	}
}

// repository has everything that pages refer to.
type repository struct {
	pages         []page
	files         map[string]bool // files and directories
	declaredNames map[string]bool // declared names, also as Type.Name, pkg.Name and pkg.Type.Name
	literals      map[string]bool // names of files, and string literals such as flags, metrics and messages
	typeScript    string          // the source of the TypeScript client
}

// findMistakes returns everything that is wrong with a page.
func (h *repository) findMistakes(p page) []string {
	var mistakes []string
	code := false
	for i, line := range strings.Split(p.text, "\n") {
		fence := strings.HasPrefix(strings.TrimSpace(line), "```")
		code = code != fence
		for _, r := range docRules {
			if (code || fence) && !r.appliesToCode {
				continue
			}
			for _, mistake := range r.check(h, p, line) {
				mistakes = append(mistakes, fmt.Sprintf("%s:%d: %s (%s)", p.path, i+1, mistake, r.reason))
			}
		}
	}
	return mistakes
}

func checkLength(_ *repository, _ page, line string) []string {
	if n := utf8.RuneCountInString(line); n > maxLineLength {
		return []string{fmt.Sprintf("a line of %d characters, more than %d", n, maxLineLength)}
	}
	return nil
}

func checkTokenNeedsCA(_ *repository, _ page, line string) []string {
	if strings.Contains(line, "--endpoints") && strings.Contains(line, "--token-file") && !strings.Contains(line, "--ca") && !strings.Contains(line, "--tls-dir") {
		return []string{"a command with a token, but no --ca"}
	}
	return nil
}

// newSecretFile matches a command that writes a key, or the token of a user, to a new file.
var newSecretFile = regexp.MustCompile(`--token >|> ?\S+\.key\b`)

// checkUmask checks that code blocks set the umask before they write keys or tokens to files. Otherwise, other users of the
// machine can read them.
func (h *repository) checkUmask() (mistakes []string) {
	for _, p := range h.pages {
		for i, block := range strings.Split(p.text, "```") {
			if match := newSecretFile.FindStringIndex(block); i%2 == 1 && match != nil && !strings.Contains(block[:match[0]], "umask 077") {
				line := block[strings.LastIndexByte(block[:match[0]], '\n')+1 : match[1]]
				mistakes = append(mistakes, fmt.Sprintf("%s: other users can read the new file: %s", p.path, line))
			}
		}
	}
	return mistakes
}

var datePattern = regexp.MustCompile(
	`\b20\d\d-[01]\d\b(-\d\d)?|\b(January|February|March|April|May|June|July|August|September|October|November|December) 20\d\d`)

func checkDates(_ *repository, p page, line string) []string {
	if p.path == "docs/internals/benchmarks.md" && strings.HasPrefix(line, "Measured on ") {
		return nil
	}
	// Help texts show timestamps as example arguments.
	if p.path == "docs/reference/commands.md" {
		return nil
	}
	return datePattern.FindAllString(line, -1)
}

var hashPattern = regexp.MustCompile(`\b[0-9a-f]{7,40}\b`)

// checkHashes accepts only released commits, and only in the table of releases.
func checkHashes(_ *repository, p page, line string) []string {
	row := tableCells(line)
	beginsRow := func(r release.Release) bool { return len(row) > 0 && row[0] == r.Commit }
	if p.path == "docs/internals/formats.md" && slices.ContainsFunc(release.All, beginsRow) {
		return nil
	}
	return slices.DeleteFunc(hashPattern.FindAllString(line, -1), func(s string) bool {
		return !strings.ContainsFunc(s, unicode.IsDigit) || !strings.ContainsFunc(s, unicode.IsLetter)
	})
}

var linkPattern = regexp.MustCompile(`\]\(([^)]+)\)`)

func checkLinks(h *repository, p page, line string) (mistakes []string) {
	for _, m := range linkPattern.FindAllStringSubmatch(line, -1) {
		if strings.Contains(m[1], "://") {
			continue
		}
		target, anchor, _ := strings.Cut(m[1], "#")
		file := p.path
		if target != "" {
			file = path.Join(path.Dir(p.path), target)
		}
		if !h.files[file] {
			mistakes = append(mistakes, "a link to "+file+", which does not exist")
		} else if anchor != "" && !h.hasAnchor(file, anchor) {
			mistakes = append(mistakes, "a link to "+file+"#"+anchor+", a heading that does not exist")
		}
	}
	return mistakes
}

var headingPattern = regexp.MustCompile(`(?m)^#+ (.*)$`)

// hasAnchor reports whether a page has a heading with this anchor, as GitHub creates it.
func (h *repository) hasAnchor(file, anchor string) bool {
	for _, p := range h.pages {
		if p.path != file {
			continue
		}
		for _, m := range headingPattern.FindAllStringSubmatch(p.text, -1) {
			if anchorOf(m[1]) == anchor {
				return true
			}
		}
	}
	return false
}

func anchorOf(heading string) string {
	return strings.Map(func(r rune) rune {
		switch {
		case r == ' ':
			return '-'
		case r == '-' || r == '_' || unicode.IsLetter(r) || unicode.IsDigit(r):
			return unicode.ToLower(r)
		}
		return -1
	}, heading)
}

var (
	codeSpanPattern   = regexp.MustCompile("`([^`]+)`")
	testNamePattern   = regexp.MustCompile(`^(Test|Fuzz|Benchmark|Example)[A-Z]\w*`)
	identifierPattern = regexp.MustCompile(`^[A-Za-z]\w*(\.[A-Za-z]\w*)*(\(|$)`)
	flagName          = regexp.MustCompile(`^--([a-z][a-z-]+)`)
	metricPattern     = regexp.MustCompile(`^kvd_[a-z_]+`)
	fileName          = regexp.MustCompile(`^[a-z]+\.[a-z]+$`)
)

// externalNames has names of other projects.
var externalNames = map[string]bool{
	"LimitNOFILE":    true, // systemd
	"grpc.health.v1": true,
	"errors.Is":      true,
	"slog.Default":   true,
	"slog.New":       true,

	"--etcd-compaction-interval": true, // kube-apiserver

	// The Python and TypeScript clients and their platforms.
	"held.lost":         true,
	"Listing":           true,
	"Contender":         true,
	"Deferred":          true,
	"jobStates":         true,
	"Promise.all":       true,
	"signal.signal":     true,
	"process.once":      true,
	"allowTokenInClear": true,
	"onOutage":          true,
	"watchRevisions":    true,
	"asyncio.run":       true,
	"os.fsdecode":       true,
	"sys.exit":          true,
	"console.error":     true,
	"held.signal":       true,
	"held.wait_lost":    true,
	"kvd.Error":         true,
	"KvdError":          true,
	"ssl.SSLContext":    true,
	"asyncio.to_thread": true,
	"client.fenced":     true,
	"held.lock.token":   true,
	"tls.ca":            true,
	"TypeError":         true,
	"Date":              true,
}

// checkNames checks the names in backticks: tests, files, identifiers, flags and metrics. Other texts, and single words
// in lower case, are not checked.
func checkNames(h *repository, p page, line string) (mistakes []string) {
	for _, m := range codeSpanPattern.FindAllStringSubmatch(line, -1) {
		s := m[1]
		top, _, _ := strings.Cut(s, "/")
		ok, name := true, s
		switch {
		case testNamePattern.MatchString(s):
			name = testNamePattern.FindString(s)
			ok = h.declaredNames[name]
		case strings.Contains(s, "/") && h.files[top] && !strings.Contains(s, " "):
			ok = h.hasFile(strings.TrimSuffix(s, "/"))
		case flagName.MatchString(s):
			name = flagName.FindString(s)
			ok = h.literals[name[2:]] || externalNames[name]
		case metricPattern.MatchString(s):
			name = metricPattern.FindString(s)
			ok = h.literals[name]
		case identifierPattern.MatchString(s):
			name = strings.TrimSuffix(identifierPattern.FindString(s), "(")
			small := name == strings.ToLower(name) || name == strings.ToUpper(name)
			ok = h.declaredNames[name] || h.files[name] || externalNames[name] || h.isTypeScriptName(p, name) ||
				(small && !strings.Contains(name, ".")) || (fileName.MatchString(name) && h.literals[name])
		}

		if !ok {
			mistakes = append(mistakes, "`"+name+"` does not exist")
		}
	}
	return mistakes
}

// isTypeScriptName reports whether a page describes the TypeScript client, and that client's source has the name.
func (h *repository) isTypeScriptName(p page, name string) bool {
	return strings.Contains(p.path, "typescript") && regexp.MustCompile(`\b`+regexp.QuoteMeta(name)+`\b`).MatchString(h.typeScript)
}

// troubleshooting is the page with tables that start with messages of kvd.
const troubleshooting = "docs/operations/troubleshooting.md"

// checkMessages checks that kvd prints the messages in the first column of the tables in troubleshooting. It skips
// texts without a space, because they may be names.
func checkMessages(h *repository, p page, line string) (mistakes []string) {
	row := tableCells(line)
	if p.path != troubleshooting || len(row) == 0 {
		return nil
	}
	for _, m := range codeSpanPattern.FindAllStringSubmatch(row[0], -1) {
		if text := m[1]; strings.Contains(text, " ") && !h.hasMessage(text) {
			mistakes = append(mistakes, "kvd does not print `"+text+"`")
		}
	}
	return mistakes
}

// hasMessage reports whether a string literal of the product contains a text.
func (h *repository) hasMessage(text string) bool {
	for literal := range h.literals {
		if strings.Contains(literal, text) {
			return true
		}
	}
	return false
}

// hasFile reports whether a file or directory exists. The name may contain a *.
func (h *repository) hasFile(name string) bool {
	if !strings.Contains(name, "*") {
		return h.files[name]
	}
	for f := range h.files {
		if ok, err := path.Match(name, f); ok && err == nil {
			return true
		}
	}
	return false
}

// figureSections has, for each page that quotes benchmark results, the heading of that section.
var figureSections = map[string]string{"README.md": "## Performance"}

var numberPattern = regexp.MustCompile(`\d+([,.]\d+)*`)

// checkFigures checks that the figures in figureSections are in docs/internals/benchmarks.md, in a row with the same first cell.
func (h *repository) checkFigures() (mistakes []string) {
	rows := make(map[string][]string)
	for line := range strings.Lines(h.manualText("docs/internals/benchmarks.md")) {
		if c := tableCells(strings.TrimSpace(line)); len(c) > 0 {
			rows[c[0]] = append(rows[c[0]], numberPattern.FindAllString(strings.Join(c[1:], " "), -1)...)
		}
	}
	for _, p := range h.pages {
		if heading, quotes := figureSections[p.path]; quotes {
			mistakes = append(mistakes, checkQuotedFigures(p, heading, rows)...)
		}
	}
	return mistakes
}

// checkQuotedFigures compares the tables under a heading with the numbers of the benchmarks' rows. A page may append an explanation
// to a first cell, because it combines rows of several tables.
func checkQuotedFigures(p page, heading string, rows map[string][]string) (mistakes []string) {
	_, section, _ := strings.Cut(p.text, heading)
	section, _, _ = strings.Cut(section, "\n## ")

	n := 0
	for _, line := range strings.Split(section, "\n") {
		c := tableCells(line)
		if len(c) == 0 || strings.HasPrefix(c[0], "--") || !strings.ContainsAny(line, "0123456789") {
			continue
		}
		n++

		label := c[0]
		for len(label) > 1 && rows[label] == nil {
			label = label[:len(label)-1]
		}
		isMissing := func(number string) bool { return !slices.Contains(rows[label], number) }
		for _, figure := range c[1:] {
			if slices.ContainsFunc(numberPattern.FindAllString(figure, -1), isMissing) {
				mistakes = append(mistakes, fmt.Sprintf("%s: %q of %q is not in that row of docs/internals/benchmarks.md", p.path, figure, c[0]))
			}
		}
	}
	if n == 0 {
		mistakes = append(mistakes, p.path+" has no figures under "+heading)
	}
	return mistakes
}

// tableCells returns the cells of a table row, or nil for other lines.
func tableCells(line string) []string {
	if !strings.HasPrefix(line, "|") {
		return nil
	}
	cells := strings.Split(strings.Trim(line, "|"), "|")
	for i := range cells {
		cells[i] = strings.TrimSpace(cells[i])
	}
	return cells
}

// buildDirs has the directories that builds and runs create. Their files may disappear at any time.
var buildDirs = []string{
	"bin", "failures", "kvd-data", "client/typescript/node_modules", "examples/typescript/node_modules", "test/bench/drainworker/node_modules",
}

// readRepository returns the repository. The tests share it, and must not change it.
func readRepository(t *testing.T) *repository {
	t.Helper()
	h, err := loadRepository()
	if err != nil {
		t.Fatal(err)
	}
	return h
}

var loadRepository = sync.OnceValues(func() (*repository, error) {
	h := &repository{files: make(map[string]bool), declaredNames: make(map[string]bool), literals: make(map[string]bool)}
	root := filepath.Join("..", "..")
	err := filepath.WalkDir(root, func(file string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		rel, err := filepath.Rel(root, file)
		if err != nil {
			return err
		}
		rel = filepath.ToSlash(rel)
		if d.IsDir() && (slices.Contains(buildDirs, rel) || (strings.HasPrefix(rel, ".") && rel != "." && rel != ".ci")) {
			return filepath.SkipDir
		}
		h.files[rel] = true
		h.literals[d.Name()] = true

		isPage := strings.HasSuffix(rel, ".md")
		if !isPage && !strings.HasPrefix(rel, "client/typescript/src/") {
			return nil
		}
		text, err := os.ReadFile(file)
		if isPage {
			h.pages = append(h.pages, page{rel, string(text)})
		} else {
			h.typeScript += string(text)
		}
		return err
	})
	if err != nil {
		return nil, err
	}

	files, err := parseSources()
	for _, f := range files {
		h.indexFile(f)
	}
	return h, err
})

// indexFile adds the declarations and the string literals of a file.
func (h *repository) indexFile(f file) {
	pkg := f.ast.Name.Name
	declare := func(owner, name string) {
		for _, n := range []string{name, pkg + "." + name} {
			if owner != "" {
				n = strings.TrimSuffix(n, name) + owner + "." + name
			}
			h.declaredNames[n] = true
		}
		h.declaredNames[name] = true
	}

	ast.Inspect(f.ast, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.FuncDecl:
			owner := ""
			if n.Recv != nil {
				owner = typeName(n.Recv.List[0].Type)
			}
			declare(owner, n.Name.Name)
		case *ast.TypeSpec:
			declare("", n.Name.Name)
			for _, field := range fieldsOf(n.Type) {
				for _, name := range field.Names {
					declare(n.Name.Name, name.Name)
				}
			}
		case *ast.ValueSpec:
			for _, name := range n.Names {
				declare("", name.Name)
			}
		case *ast.BasicLit:
			if n.Kind == token.STRING && !f.isTest {
				h.literals[strings.Trim(n.Value, "\"`")] = true
			}
		}
		return true
	})
}

func fieldsOf(t ast.Expr) []*ast.Field {
	switch t := t.(type) {
	case *ast.StructType:
		return t.Fields.List
	case *ast.InterfaceType:
		return t.Methods.List
	}
	return nil
}

// typeName returns the name of a receiver's type.
func typeName(t ast.Expr) string {
	switch t := t.(type) {
	case *ast.StarExpr:
		return typeName(t.X)
	case *ast.IndexExpr:
		return typeName(t.X)
	case *ast.Ident:
		return t.Name
	}
	return ""
}
