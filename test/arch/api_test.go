package arch

import (
	"cmp"
	"go/ast"
	"go/parser"
	"go/types"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/golden"
)

// releasedPackages has the packages that users' programs import.
var releasedPackages = []string{"client", "client/concurrency", "server", "server/embed", "server/kvdtest"}

// TestReleasedAPI fails if an exported name of a release was removed, or has another type. Names are only added and
// deprecated. The same applies to metrics, and to the pages, parameters and fields of the HTTP API, and to
// the types of other packages that the released ones expose.
func TestReleasedAPI(t *testing.T) {
	files := sources(t)
	current := exportedNames(files)
	maps.Copy(current, metricsAndPages(files))
	maps.Copy(current, describedAPI(t, "../../server/gateway/web/openapi.yaml"))
	renamed := findTypeAliases(files)
	var names []string
	for name, typ := range current {
		names = append(names, strings.TrimSuffix(name+": "+typ, ": "))
	}

	for _, line := range golden.ReleasedNames(t, "api.txt", cluster.Releases, withoutExperimental(files, names)) {
		name, typ, _ := strings.Cut(line, ": ")
		if target, isAlias := renamed[name]; isAlias && target == typ {
			continue // released as this alias; its target has a line of its own
		}
		if got, ok := current[renamed.resolve(name, name)]; !ok {
			t.Errorf("%s was removed, which breaks users' programs", name)
		} else if renamed.resolve(name, got) != renamed.resolve(name, typ) {
			t.Errorf("%s was released as %q, but is %q", name, typ, got)
		}
	}

	packages := loadReleasedPackages(t)
	var exposed []string
	for name, typ := range packages.exposedNames(experimentalNames(files)) {
		if _, declared := current[name]; !declared {
			exposed = append(exposed, name+": "+typ)
		}
	}
	for _, line := range golden.ReleasedNames(t, "exposed.txt", cluster.Releases, exposed) {
		name, typ, _ := strings.Cut(line, ": ")
		if change := packages.incompatibility(name, typ); change != "" {
			t.Errorf("%s %s, which breaks users' programs", name, change)
		}
	}
}

// withoutExperimental removes the declarations that are marked Experimental, and their members, from the lines to be
// recorded for a release. Marking a name that is already recorded has no effect.
func withoutExperimental(files []file, lines []string) []string {
	for name := range experimentalNames(files) {
		lines = slices.DeleteFunc(lines, func(line string) bool {
			return line == name || strings.HasPrefix(line, name+":") || strings.HasPrefix(line, name+".")
		})
	}
	return lines
}

// experimentalNames returns the names of the declarations that are marked Experimental.
func experimentalNames(files []file) map[string]bool {
	names := map[string]bool{}
	for _, f := range files {
		marked := &ast.File{}
		for _, decl := range f.ast.Decls {
			var doc *ast.CommentGroup
			switch decl := decl.(type) {
			case *ast.FuncDecl:
				doc = decl.Doc
			case *ast.GenDecl:
				doc = decl.Doc
			}
			if strings.Contains(doc.Text(), "\nExperimental: ") {
				marked.Decls = append(marked.Decls, decl)
			}
		}

		f.ast = marked
		for name := range exportedNames([]file{f}) {
			names[name] = true
		}
	}
	return names
}

// TestWithoutExperimental: a release does not freeze the parts of the client that exist only for the gateways.
func TestWithoutExperimental(t *testing.T) {
	got := withoutExperimental(sources(t), []string{
		"client.Latch: struct", "client.Latch.Release: func", "client.Client.PollWatch: func", "client.BufferQuota: func", "client.Buffer: func",
	})
	if want := []string{"client.Buffer: func"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

// typeAliases maps the former name of a renamed type, such as client.Wish, to its current name in the same package.
type typeAliases map[string]string

func findTypeAliases(files []file) typeAliases {
	aliases := typeAliases{}
	for _, f := range files {
		if f.isTest || !slices.Contains(releasedPackages, f.dir) {
			continue
		}
		for n := range ast.Preorder(f.ast) {
			spec, ok := n.(*ast.TypeSpec)
			if !ok || !spec.Assign.IsValid() {
				continue
			}
			if target, ok := spec.Type.(*ast.Ident); ok && target.IsExported() {
				aliases[f.dir+"."+spec.Name.Name] = target.Name
			}
		}
	}
	return aliases
}

// typeReference matches an identifier and its package, if it has one.
var typeReference = regexp.MustCompile(`\.?[\w/]+(\.\w+)?`)

// resolve replaces the aliases in text, which is the name or the type of a declaration.
func (a typeAliases) resolve(declaration, text string) string {
	dir, _, _ := strings.Cut(declaration, ".")
	return typeReference.ReplaceAllStringFunc(text, func(name string) string {
		if target, ok := a[name]; ok {
			pkg, _, _ := strings.Cut(name, ".")
			return pkg + "." + target
		}
		return cmp.Or(a[dir+"."+name], name)
	})
}

// TestTypeAliases: an alias stands for its type, but not for a member or another package's type with the same name.
func TestTypeAliases(t *testing.T) {
	aliases := typeAliases{"client.Old": "New"}
	for text, want := range map[string]string{
		"client.Old.Old":        "client.New.Old",
		"client.T.Old":          "client.T.Old",
		"func([]Old) other.Old": "func([]New) other.Old",
	} {
		if got := aliases.resolve("client.T", text); got != want {
			t.Errorf("%s: got %s, want %s", text, got, want)
		}
	}
}

// TestExportedNames: exportedNames finds all exported names with their types.
func TestExportedNames(t *testing.T) {
	const src = `package client
type T struct { A, b int; E }
type I interface { M(x, y int) }
func (t *T) Do(a, b string, more ...I) (n int, err error) { return 0, nil }
func (t *u) Hidden() {}
const C Kind = 1`
	f, err := parser.ParseFile(fset, "client.go", src, parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}

	want := map[string]string{
		"client.T": "struct", "client.T.A": "int", "client.T.E": "E", "client.I": "interface", "client.I.M": "func(int, int)",
		"client.T.Do": "*func(string, string, ...I) (int, error)", "client.C": "Kind",
	}
	current := exportedNames([]file{{path: "client/client.go", dir: "client", ast: f}})
	for name, typ := range want {
		if current[name] != typ {
			t.Errorf("%s is %q, want %q", name, current[name], typ)
		}
	}
	if len(current) != len(want) {
		t.Errorf("found %v", current)
	}
}

// exportedNames returns the exported names of the released packages with their types. The type of a struct is "struct", and
// that of an interface is "interface". The type of a method with a pointer receiver starts with a star.
func exportedNames(files []file) map[string]string {
	exported := map[string]string{}
	for _, f := range files {
		if f.isTest || !slices.Contains(releasedPackages, f.dir) {
			continue
		}

		for _, decl := range f.ast.Decls {
			switch decl := decl.(type) {
			case *ast.FuncDecl:
				name, star := f.dir+"."+decl.Name.Name, ""
				if decl.Recv != nil {
					recv := decl.Recv.List[0].Type
					if p, ok := recv.(*ast.StarExpr); ok {
						recv, star = p.X, "*"
					}
					if !ast.IsExported(types.ExprString(recv)) {
						continue
					}
					name = f.dir + "." + types.ExprString(recv) + "." + decl.Name.Name
				}
				if decl.Name.IsExported() {
					exported[name] = star + typeString(decl.Type)
				}

			case *ast.GenDecl:
				for _, spec := range decl.Specs {
					switch spec := spec.(type) {
					case *ast.ValueSpec:
						for _, n := range spec.Names {
							if n.IsExported() {
								exported[f.dir+"."+n.Name] = typeString(spec.Type)
							}
						}
					case *ast.TypeSpec:
						if spec.Name.IsExported() {
							addExportedType(exported, f.dir+"."+spec.Name.Name, spec)
						}
					}
				}
			}
		}
	}
	return exported
}

// addExportedType adds a type with its exported fields and methods.
func addExportedType(exported map[string]string, name string, spec *ast.TypeSpec) {
	var members *ast.FieldList
	switch typ := spec.Type.(type) {
	case *ast.StructType:
		exported[name], members = "struct", typ.Fields
	case *ast.InterfaceType:
		exported[name], members = "interface", typ.Methods
	default:
		exported[name] = typeString(typ)
		return
	}

	for _, m := range members.List {
		names := m.Names
		if len(names) == 0 { // embedded
			text := strings.TrimPrefix(typeString(m.Type), "*")
			names = []*ast.Ident{ast.NewIdent(text[strings.LastIndex(text, ".")+1:])}
		}
		for _, n := range names {
			if n.IsExported() {
				exported[name+"."+n.Name] = typeString(m.Type)
			}
		}
	}
}

// typeString returns a type as text. Functions are written without the names of their parameters.
func typeString(typ ast.Expr) string {
	f, ok := typ.(*ast.FuncType)
	if !ok {
		if typ == nil {
			return ""
		}
		return types.ExprString(typ)
	}

	list := func(fields *ast.FieldList) (texts []string) {
		if fields == nil {
			return nil
		}
		for _, field := range fields.List {
			for range max(1, len(field.Names)) {
				texts = append(texts, typeString(field.Type))
			}
		}
		return texts
	}

	text := "func(" + strings.Join(list(f.Params), ", ") + ")"
	switch results := list(f.Results); len(results) {
	case 0:
		return text
	case 1:
		return text + " " + results[0]
	default:
		return text + " (" + strings.Join(results, ", ") + ")"
	}
}
