package arch

import (
	"go/ast"
	"go/importer"
	"go/parser"
	"go/types"
	"io"
	"maps"
	"os"
	"os/exec"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var (
	// vtMethod matches the methods that vtprotobuf generates. They are not API.
	vtMethod = regexp.MustCompile(`VT(Strict|Unsafe|Pool)?$`)
	// qualifiedName matches a name with its package, such as shard/meta.Map.
	qualifiedName = regexp.MustCompile(`\w[\w/]*\.\w+`)
)

// modulePackages has type-checked packages of this module, by directory.
type modulePackages map[string]*types.Package

// loadReleasedPackages returns the released packages and their dependencies in this module. It reads the compiler's
// export data, which the build cache usually has already.
func loadReleasedPackages(t *testing.T) modulePackages {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "go", "list", "-deps", "-export", "-f", "{{.ImportPath}} {{.Export}}")
	for _, dir := range releasedPackages {
		cmd.Args = append(cmd.Args, modulePrefix+dir)
	}
	cmd.Stderr = t.Output()
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("go list: %v", err)
	}

	exportFiles := map[string]string{}
	for line := range strings.Lines(string(out)) {
		path, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		exportFiles[path] = file
	}

	imports := importer.ForCompiler(fset, "gc", func(path string) (io.ReadCloser, error) { return os.Open(exportFiles[path]) })
	packages := modulePackages{}
	for path := range exportFiles {
		dir, ok := strings.CutPrefix(path, modulePrefix)
		if !ok {
			continue
		}
		packages[dir], err = imports.Import(path)
		if err != nil {
			t.Fatal(err)
		}
	}
	return packages
}

// exposedNames follows the types in the exported declarations of the released packages. It returns each type of this
// module that an application can reach that way, and its fields, methods and constants, with their types. It does not
// follow experimental members.
func (m modulePackages) exposedNames(experimental map[string]bool) map[string]string {
	reached := map[*types.TypeName]bool{}
	var visit func(name *types.TypeName) string
	visit = func(name *types.TypeName) string {
		if reached[name] || m[dirOf(name.Pkg())] == nil {
			return ""
		}
		reached[name] = true

		mentioned := map[string]*types.TypeName{}
		members := describeType(name, func(other *types.TypeName) string {
			mentioned[nameOf(other)] = other
			return nameOf(other)
		})
		for member, typ := range members {
			for _, reference := range qualifiedName.FindAllString(typ, -1) {
				if other := mentioned[reference]; other != nil && !experimental[member] {
					visit(other)
				}
			}
		}
		return ""
	}
	for _, dir := range releasedPackages {
		for _, object := range exportedObjects(m[dir]) {
			formatType(object.Type(), visit)
		}
	}

	exposed := map[string]string{}
	for name := range reached {
		if m.publicName(name) != nameOf(name) {
			continue
		}
		maps.Copy(exposed, describeType(name, m.publicName))
		for _, object := range exportedObjects(name.Pkg()) {
			if _, ok := object.(*types.Const); ok && isImportable(name) && types.Identical(object.Type(), name.Type()) {
				exposed[nameOf(object)] = nameOf(name)
			}
		}
	}
	return exposed
}

// incompatibility returns how a name that exposedNames has returned for a release differs today, or "". A type may move
// to another package if an alias stays behind.
func (m modulePackages) incompatibility(name, released string) string {
	object := m.lookup(qualifiedName.FindString(name))
	if object == nil {
		return "was removed"
	}
	current, found := formatType(object.Type(), m.publicName), true
	if typeName, ok := object.(*types.TypeName); ok {
		current, found = describeType(typeName, m.publicName)[name]
	}
	if !found {
		return "was removed"
	}
	// A method may change from a pointer receiver to a value receiver.
	want, got := m.resolveAliases(released), m.resolveAliases(current)
	if want != got && (want != "*"+got || !strings.HasPrefix(got, "func(")) {
		return "was released as " + released + ", but is " + current
	}
	return ""
}

// lookup returns the object with a qualified name, or nil.
func (m modulePackages) lookup(name string) types.Object {
	dir, identifier, _ := strings.Cut(name, ".")
	if m[dir] == nil {
		return nil
	}
	return m[dir].Scope().Lookup(identifier)
}

// resolveAliases replaces each alias in the text of a type with the type that it stands for.
func (m modulePackages) resolveAliases(text string) string {
	return qualifiedName.ReplaceAllStringFunc(text, func(name string) string {
		if object, ok := m.lookup(name).(*types.TypeName); ok {
			return formatType(types.Unalias(object.Type()), nameOf)
		}
		return name
	})
}

// publicName returns the name by which applications know a type. For a type of an internal package, that is its alias
// in a released package.
func (m modulePackages) publicName(name *types.TypeName) string {
	if isImportable(name) {
		return nameOf(name)
	}
	for _, dir := range releasedPackages {
		for _, object := range exportedObjects(m[dir]) {
			if _, ok := object.(*types.TypeName); ok && types.Identical(object.Type(), name.Type()) {
				return nameOf(object)
			}
		}
	}
	return nameOf(name)
}

func isImportable(name *types.TypeName) bool {
	return name.Exported() && !slices.Contains(strings.Split(dirOf(name.Pkg()), "/"), "internal")
}

func exportedObjects(pkg *types.Package) (objects []types.Object) {
	for _, name := range pkg.Scope().Names() {
		if object := pkg.Scope().Lookup(name); object.Exported() {
			objects = append(objects, object)
		}
	}
	return objects
}

func dirOf(pkg *types.Package) string {
	if pkg == nil {
		return ""
	}
	return strings.TrimPrefix(pkg.Path(), modulePrefix)
}

func nameOf[T types.Object](object T) string {
	return strings.TrimPrefix(dirOf(object.Pkg())+"."+object.Name(), ".")
}

// describeType returns a type and its exported members, including promoted ones, in the form of exportedNames.
func describeType(name *types.TypeName, qualify func(*types.TypeName) string) map[string]string {
	typ, prefix := name.Type(), nameOf(name)
	members := map[string]string{}
	var addFields func(owner types.Type)
	addFields = func(owner types.Type) {
		if pointer, ok := owner.(*types.Pointer); ok {
			owner = pointer.Elem()
		}
		fields, ok := owner.Underlying().(*types.Struct)
		if !ok {
			return
		}
		for field := range fields.Fields() {
			if visible, _, _ := types.LookupFieldOrMethod(typ, true, field.Pkg(), field.Name()); visible != field {
				continue
			}
			if field.Exported() {
				members[prefix+"."+field.Name()] = formatType(field.Type(), qualify)
			}
			if field.Embedded() {
				addFields(field.Type())
			}
		}
	}

	switch underlying := typ.Underlying().(type) {
	case *types.Struct:
		members[prefix] = "struct"
		addFields(typ)
	case *types.Interface:
		members[prefix] = "interface"
	default:
		members[prefix] = formatType(underlying, qualify)
	}

	addMethods := func(receiver types.Type, star string) {
		for method := range types.NewMethodSet(receiver).Methods() {
			if m := method.Obj(); m.Exported() && !vtMethod.MatchString(m.Name()) {
				members[prefix+"."+m.Name()] = star + formatType(m.Type(), qualify)
			}
		}
	}
	addMethods(types.NewPointer(typ), "*")
	addMethods(typ, "")
	return members
}

// formatType returns a type as text, without the names of parameters. It calls qualify for each named type in it.
func formatType(typ types.Type, qualify func(*types.TypeName) string) string {
	list := func(n int, typeAt func(int) types.Type) string {
		var texts []string
		for i := range n {
			texts = append(texts, formatType(typeAt(i), qualify))
		}
		return strings.Join(texts, ", ")
	}
	tuple := func(t *types.Tuple) string { return list(t.Len(), func(i int) types.Type { return t.At(i).Type() }) }

	switch typ := typ.(type) {
	case *types.Alias:
		return qualify(typ.Obj())
	case *types.Named:
		if args := typ.TypeArgs(); args.Len() > 0 {
			return qualify(typ.Obj()) + "[" + list(args.Len(), args.At) + "]"
		}
		return qualify(typ.Obj())
	case *types.Signature:
		params := tuple(typ.Params())
		if typ.Variadic() {
			params += " ..."
		}
		return strings.TrimSuffix("func("+params+") ("+tuple(typ.Results())+")", " ()")
	case *types.Map:
		return "map[" + formatType(typ.Key(), qualify) + "]" + formatType(typ.Elem(), qualify)
	case interface{ Elem() types.Type }: // a pointer, slice, array or channel
		prefix := strings.TrimSuffix(types.TypeString(typ.(types.Type), nil), types.TypeString(typ.Elem(), nil))
		return prefix + formatType(typ.Elem(), qualify)
	}
	return types.TypeString(typ, dirOf)
}

// TestExposedNames: a change is detected however deep in other packages it is, and moving a type behind an alias is
// not a change.
func TestExposedNames(t *testing.T) {
	const released = `type Config struct { Timing *Timing; Hook func(Step) }
type Timing struct { Election int; base }
type base struct { Promoted []Step }
func (Timing) MarshalVT() {}
type Step string
func (Step) Last() bool
const StepFirst Step = "first"
type Unreachable struct { Field int }`

	load := func(shard string) modulePackages {
		return typeCheck(t, [][2]string{
			{"shard/moved", "type Step string; func (Step) Last() bool"},
			{"shard", `import "` + modulePrefix + `shard/moved"; var _ moved.Step;` + shard},
			{"client", ""}, {"client/concurrency", ""}, {"server/embed", ""}, {"server/kvdtest", ""},
			{"server", `import "` + modulePrefix + `shard"; func Open() map[string]shard.Config`},
		})
	}

	names := load(released).exposedNames(nil)
	for _, c := range []struct{ old, changed, want string }{
		{"Election int", "Election int; Added int", ""},
		{"Field int", "", ""},
		{"func (Timing) MarshalVT() {}", "", ""},
		{"type Step string\nfunc (Step) Last() bool", "type Step = moved.Step", ""},
		{"Election int", "Timeout int", "shard.Timing.Election"},
		{"Election int", "Election int64", "shard.Timing.Election"},
		{"Promoted", "Renamed", "shard.Timing.Promoted"},
		{"Last() bool", "Final() bool", "shard.Step.Last"},
		{"(Step) Last", "(*Step) Last", "shard.Step.Last"},
		{"StepFirst", "StepOne", "shard.StepFirst"},
	} {
		current := load(strings.Replace(released, c.old, c.changed, 1))
		var broken []string
		for name, typ := range names {
			if current.incompatibility(name, typ) != "" {
				broken = append(broken, name)
			}
		}
		if got := strings.Join(broken, " "); got != c.want {
			t.Errorf("changing %q to %q breaks %q, want %q", c.old, c.changed, got, c.want)
		}
	}
}

// TestGatewaysAreNotExposed: a release does not freeze the gateways, which only experimental methods of server/embed return.
func TestGatewaysAreNotExposed(t *testing.T) {
	exposed := loadReleasedPackages(t).exposedNames(experimentalNames(sources(t)))
	if _, ok := exposed["server/embed.Node.ClientAddr"]; !ok {
		t.Error("server/embed.Node.ClientAddr is not exposed, want it among the promoted methods")
	}
	for name := range exposed {
		if strings.HasPrefix(name, "server/gateway") {
			t.Errorf("%s is exposed: mark the declaration that leads to it as Experimental", name)
		}
	}
}

// typeCheck returns the packages for pairs of a directory and its declarations. Each may import earlier ones.
func typeCheck(t *testing.T, sources [][2]string) modulePackages {
	t.Helper()
	packages := modulePackages{}
	for _, source := range sources {
		dir := source[0]
		f, err := parser.ParseFile(fset, dir, "package "+path.Base(dir)+";"+source[1], parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		config := types.Config{Importer: packages, IgnoreFuncBodies: true}
		packages[dir], err = config.Check(modulePrefix+dir, fset, []*ast.File{f}, nil)
		if err != nil {
			t.Fatal(err)
		}
	}
	return packages
}

// Import implements types.Importer.
func (m modulePackages) Import(path string) (*types.Package, error) {
	return m[strings.TrimPrefix(path, modulePrefix)], nil
}
