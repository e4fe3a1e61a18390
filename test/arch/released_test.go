package arch

import (
	"errors"
	"fmt"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/types"
	"io"
	"maps"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/test/harness/manual"
)

// newImporter returns an importer for the released packages and their dependencies. It reads the compiler's export data,
// which the build cache usually has already.
func newImporter(t *testing.T, more ...string) types.Importer {
	t.Helper()
	sources(t) // makes go test's cache depend on the source
	command := append([]string{"go", "list", "-deps", "-export", "-f", "{{.ImportPath}} {{.Export}}"}, more...)
	for _, dir := range releasedPackages {
		command = append(command, modulePrefix+dir)
	}

	exportFiles := map[string]string{}
	for line := range strings.Lines(commandOutput(t, command...)) {
		path, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		exportFiles[path] = file
	}
	return importer.ForCompiler(fset, "gc", func(path string) (io.ReadCloser, error) { return os.Open(exportFiles[path]) })
}

// listingPrelude declares what the manual's listings take from their context. Package tracing stands for OpenTelemetry, which
// this module does not require.
const listingPrelude = `package listing
import (
	"context"; "errors"; "fmt"; "log"; "testing"; "time"
	"github.com/kvd-io/kvd/client"; "github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/server"; "github.com/kvd-io/kvd/server/embed"; "github.com/kvd-io/kvd/server/kvdtest"
	trace "tracing"; attribute "tracing"
)
var (
	ctx context.Context; t *testing.T; err, errTooLate error; data []byte; token string
	c *client.Client; cfg client.Config; session *concurrency.Session; jobs, timeouts *concurrency.Queue; tracer trace.Tracer
	render func(any, string); schedule func(context.Context) error; resize func(context.Context, []byte) error
)
`

// TestReleasedPrograms: the Go examples of 1.5, and the listings in its manual, still compile.
func TestReleasedPrograms(t *testing.T) {
	m := manual.Open(t)
	programs := map[string][]*ast.File{}
	parse := func(program, name, text string) {
		f, err := parser.ParseFile(fset, name, text, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		programs[program] = append(programs[program], f)
	}

	var examples strings.Builder
	for name, text := range m.Files("examples/*/*.go") {
		if !strings.HasSuffix(name, "_test.go") {
			parse(path.Dir(name), name, text)
			examples.WriteString(text)
		}
	}
	imports := []string{"log", "testing"}
	for _, f := range slices.Concat(slices.Collect(maps.Values(programs))...) {
		for _, spec := range f.Imports {
			imports = append(imports, textOf(spec.Path))
		}
	}

	for page, text := range m.Guides() {
		for i, listing := range manual.CodeBlocks(text, "go") {
			if strings.Contains(examples.String(), listing) {
				continue
			}
			name := fmt.Sprintf("listing %d of %s", i+1, page)
			if !strings.HasPrefix(listing, "func ") {
				listing = "func _() error {\n" + listing + "return nil\n}"
			}
			parse(name, name, listingPrelude+listing)
		}
	}

	results := manual.Results{}
	config := types.Config{Importer: newImporter(t, imports...)}
	for name, files := range programs {
		var errs []error
		config.Error = func(err error) {
			// Soft errors are unused variables and imports.
			if e, _ := errors.AsType[types.Error](err); !e.Soft && !strings.HasPrefix(e.Msg, "could not import tracing") {
				errs = append(errs, err)
			}
		}
		_, _ = config.Check(name, fset, files, nil) // config.Error collects the errors
		results[name] = errors.Join(errs...)
	}
	m.Report(results)
}

// goNameRE matches an exported name at the start of a code span, with its package or type if it has one.
var goNameRE = regexp.MustCompile(`^((?:(?:client|concurrency|server|embed|kvdtest)\.)?[A-Z][a-z]\w*(?:\.[A-Z]\w*)*)(?:$|[({])`)

// foreignNames look like Go names in the manual, but belong to gRPC, Consul, systemd or package testing.
var foreignNames = []string{"Batch", "RangeStream", "ModifyIndex", "LimitNOFILE", "Number", "TestMain"}

// TestReleasedNames: the Go names in the text of 1.5's manual still exist.
func TestReleasedNames(t *testing.T) {
	m := manual.Open(t)
	imports := newImporter(t)
	declared := map[string]bool{}
	for _, dir := range releasedPackages {
		pkg, err := imports.Import(modulePrefix + dir)
		if err != nil {
			t.Fatal(err)
		}
		for _, name := range pkg.Scope().Names() {
			if !ast.IsExported(name) {
				continue
			}
			declared[name] = true
			declared[pkg.Name()+"."+name] = true
			for _, member := range membersOf(pkg.Scope().Lookup(name)) {
				declared[member] = true
				declared[name+"."+member] = true
				declared[pkg.Name()+"."+name+"."+member] = true
			}
		}
	}

	results := manual.Results{}
	for page, text := range m.Guides() {
		if page == "docs/using/python.md" || page == "docs/using/typescript.md" {
			continue
		}
		for _, span := range manual.CodeSpans(text) {
			match := goNameRE.FindStringSubmatch(span)
			if match == nil || slices.Contains(foreignNames, match[1]) {
				continue
			}
			results[match[1]] = nil
			if !declared[match[1]] {
				results[match[1]] = fmt.Errorf("%s shows it, and no package exports it", page)
			}
		}
	}
	m.Report(results)
}

// membersOf returns the names of a type's fields and methods, including promoted methods.
func membersOf(object types.Object) (names []string) {
	if _, isType := object.(*types.TypeName); !isType {
		return nil
	}
	for _, receiver := range []types.Type{object.Type(), types.NewPointer(object.Type())} {
		for method := range types.NewMethodSet(receiver).Methods() {
			names = append(names, method.Obj().Name())
		}
	}
	if fields, ok := object.Type().Underlying().(*types.Struct); ok {
		for field := range fields.Fields() {
			names = append(names, field.Name())
		}
	}
	return names
}

// TestReleasedReference: the HTTP routes with their parameters and fields, kvctl's JSON fields and the metrics of 1.5 are still
// in the reference. Other tests check that the reference matches the source.
func TestReleasedReference(t *testing.T) {
	m := manual.Open(t)
	results := manual.Results{}
	for page, namesIn := range map[string]func(text string) []string{
		"docs/reference/http.md":    httpNames,
		"docs/reference/json.md":    jsonNames,
		"docs/reference/metrics.md": metricsOfPage,
	} {
		current := namesIn(readRepository(t).manualText(page))
		for _, name := range namesIn(m.Files(page)[page]) {
			results[name] = nil
			if !slices.Contains(current, name) {
				results[name] = fmt.Errorf("%s no longer has it", page)
			}
		}
	}
	m.Report(results)
}

var (
	httpNameRE = regexp.MustCompile("(?m)^ *- `([^`]+)`")
	metricRE   = regexp.MustCompile("(?m)^- \\*\\*`(\\w+)(?:\\{(.*)\\})?`")
	jsonNameRE = regexp.MustCompile(`\w+`)
)

// httpNames returns each route and schema, and its parameters or fields.
func httpNames(page string) (names []string) {
	for _, section := range strings.Split(page, "\n### ")[1:] {
		heading, _, _ := strings.Cut(section, "\n")
		names = append(names, "HTTP "+heading)
		for _, match := range httpNameRE.FindAllStringSubmatch(section, -1) {
			names = append(names, match[1]+" of HTTP "+heading)
		}
	}
	return names
}

// jsonNames returns the fields of each command's output.
func jsonNames(page string) (names []string) {
	_, generated, _ := strings.Cut(page, "\n## ")
	for _, block := range manual.CodeBlocks(generated, "") {
		for output := range strings.SplitSeq(block, "\n\n") {
			command, fields, _ := strings.Cut(output, "\n")
			for _, field := range jsonNameRE.FindAllString(fields, -1) {
				names = append(names, "JSON field "+field+" of "+command)
			}
		}
	}
	return names
}

// metricsOfPage returns each metric, and its labels.
func metricsOfPage(page string) (names []string) {
	for _, match := range metricRE.FindAllStringSubmatch(page, -1) {
		names = append(names, match[1])
		for _, label := range strings.FieldsFunc(match[2], func(r rune) bool { return r == ',' }) {
			names = append(names, "label "+label+" of "+match[1])
		}
	}
	return names
}
