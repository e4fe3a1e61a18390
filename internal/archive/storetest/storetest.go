// Package storetest provides a conformance test for implementations of archive.Store.
package storetest

import (
	"errors"
	"io/fs"
	"testing"

	"github.com/kvd-io/kvd/internal/archive"
)

// Run tests a store, which must be empty.
func Run(t *testing.T, s archive.Store) {
	t.Helper()
	names := func(dir string) (names []string) {
		t.Helper()
		objects, err := s.List(t.Context(), dir)
		if err != nil {
			t.Fatal(err)
		}
		for _, o := range objects {
			if o.IsFolder {
				o.Name += "/"
			}
			names = append(names, o.Name)
		}
		return names
	}

	want := func(dir string, want ...string) {
		t.Helper()
		got := names(dir)
		if len(got) != len(want) {
			t.Fatalf("%q has %q, want %q", dir, got, want)
		}
		for i := range got {
			if got[i] != want[i] {
				t.Fatalf("%q has %q, want %q", dir, got, want)
			}
		}
	}

	want("")
	if _, err := s.Get(t.Context(), "a/b/missing"); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("a missing object: %v", err)
	}

	contents := map[string]string{"a/b/2": "two", "a/b/10": "", "a/c/1": "x", "a/b/3": "three"}
	for name, content := range contents {
		for range 2 { // Put must be idempotent
			if err := s.Put(t.Context(), name, []byte(content)); err != nil {
				t.Fatal(err)
			}
		}
		if data, err := s.Get(t.Context(), name); err != nil || string(data) != content {
			t.Errorf("%s is %q, %v", name, data, err)
		}
	}

	want("", "a/")
	want("a", "b/", "c/")
	want("a/b", "10", "2", "3")
	want("a/nosuch")

	// Delete must be idempotent, and an empty directory must disappear.
	for range 2 {
		if err := s.Delete(t.Context(), "a/c/1"); err != nil {
			t.Error(err)
		}
	}
	want("a", "b/")
}
