package arch

import (
	"go/ast"
	"maps"
	"slices"
	"strings"
	"testing"
)

// layout lists the directories with Go code that each of these directories may have.
var layout = map[string][]string{
	".":               {"client", "cmd", "docs", "examples", "fsm", "internal", "lock", "proto", "server", "shard", "store", "test"},
	"client":          {"concurrency", "contexts", "internal"},
	"cmd":             {"kvctl", "kvd"},
	"proto":           {"etcdpb", "keykind", "kvdpb", "level", "limits", "logpb", "peerpb", "queue", "relaypb", "reserved", "revision", "slot", "wire"},
	"server":          {"audit", "embed", "gateway", "internal", "keys", "kvdtest", "samples", "watch"},
	"server/internal": {"apierr", "authz", "connlimit", "grpcapi", "usersfile"},
	"test":            {"arch", "bench", "compat", "e2e", "harness", "integration", "plantedbugs"},
}

// TestLayout: client holds only clients, proto only the protocol, cmd only the binaries, and test only its documented groups.
func TestLayout(t *testing.T) {
	misplaced := map[string]bool{}
	for _, f := range sources(t) {
		for parent, allowed := range layout {
			below, ok := strings.CutPrefix(f.dir, parent+"/")
			child, _, _ := strings.Cut(below, "/")
			if (ok || parent == ".") && !slices.Contains(allowed, child) {
				misplaced[f.dir] = true
			}
		}
	}
	for _, dir := range slices.Sorted(maps.Keys(misplaced)) {
		t.Errorf("%s is outside the layout: utilities belong in internal, and docs/internals/testing.md describes test", dir)
	}
}

// TestCommandGroupsAreIndependent: the command groups of kvctl share only package cli, and only package main imports them,
// so that each can be read and changed alone. The rule includes tests.
func TestCommandGroupsAreIndependent(t *testing.T) {
	const parent = "cmd/kvctl/internal/"
	groups := []string{"backup", "cluster", "coordination", "keys", "security"}
	for _, f := range sources(t) {
		for _, spec := range f.ast.Imports {
			imported, ok := strings.CutPrefix(strings.Trim(spec.Path.Value, `"`), modulePrefix+parent)
			if !ok {
				continue
			}
			if imported == "clitest" && !f.isTest {
				t.Errorf("%s imports clitest, which is only for tests", f.path)
			}
			group, _, _ := strings.Cut(imported, "/")
			if slices.Contains(groups, group) && f.dir != "cmd/kvctl" && !isUnder(f.dir, parent+group) {
				t.Errorf("%s imports the command group %s: move what both need to package cli", f.path, group)
			}
		}
	}
}

// releasedPackages has the packages that users' programs import.
var releasedPackages = []string{"client", "client/concurrency", "server", "server/embed", "server/kvdtest"}

// unstableNotice is in the package comment of each importable package that a release may change.
const unstableNotice = "This package is not a stable API"

// TestUnstablePackagesSaySo: an application that imports a package can tell from its documentation whether it may change.
func TestUnstablePackagesSaySo(t *testing.T) {
	hasNotice := map[string]bool{}
	for _, f := range sources(t) {
		isInternal := slices.Contains(strings.Split(f.dir, "/"), "internal")
		isSuite := isUnder(f.dir, "test") && !isUnder(f.dir, "test/harness")
		if f.isTest || isInternal || isSuite || f.ast.Name.Name == "main" {
			continue
		}
		hasNotice[f.dir] = hasNotice[f.dir] || strings.Contains(f.ast.Doc.Text(), unstableNotice)
	}
	for dir, got := range hasNotice {
		if want := !slices.Contains(releasedPackages, dir); got != want {
			t.Errorf("package comment of %s contains %q: got %v, want %v", dir, unstableNotice, got, want)
		}
	}
}

// TestPermissionsCannotBeForged: only package authz can set the fields that decide whether a request is authorized.
func TestPermissionsCannotBeForged(t *testing.T) {
	sealed := []string{"Authenticator", "Login", "Caller", "Permission"}
	found := 0
	for _, f := range sources(t) {
		if f.dir != "server/internal/authz" {
			continue
		}
		for node := range ast.Preorder(f.ast) {
			spec, ok := node.(*ast.TypeSpec)
			if !ok || !slices.Contains(sealed, spec.Name.Name) {
				continue
			}
			found++
			for _, field := range spec.Type.(*ast.StructType).Fields.List {
				if len(field.Names) == 0 || slices.ContainsFunc(field.Names, (*ast.Ident).IsExported) {
					t.Errorf("%s: authz.%s has an exported or embedded field: add a method instead", fset.Position(field.Pos()), spec.Name)
				}
			}
		}
	}

	if found != len(sealed) {
		t.Errorf("found %d of the types %v, want all", found, sealed)
	}
}
