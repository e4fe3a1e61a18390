// Package golden compares the formats that kvd writes and reads with files that earlier versions wrote. The first
// version that writes a format stores its golden file, which never changes. A newer format gets a new file, and the
// old ones must stay readable.
//
// This package is not a stable API; see docs/internals/formats.md.
package golden

import (
	"bytes"
	"compress/gzip"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// writeEnv is the environment variable that lets tests create missing golden files, if it is "write".
const writeEnv = "GOLDEN"

// gzipSuffix marks compressed golden files. Data files are compressed because they are mostly zeros.
const gzipSuffix = ".gz"

// File returns the contents of testdata/name, uncompressed if the name ends in ".gz". If there is no such file, the
// test fails, unless GOLDEN=write is set: then File creates it with the result of create. It never changes an
// existing file.
func File(t testing.TB, name string, create func() []byte) []byte {
	t.Helper()
	path := filepath.Join("testdata", name)
	data, err := os.ReadFile(path)
	switch {
	case err == nil:
		return decompress(t, name, data)
	case !errors.Is(err, fs.ErrNotExist):
		t.Fatal(err)
	case os.Getenv(writeEnv) != "write":
		t.Fatalf("there is no %s: if this version is the first to write this format, make it with %s=write and commit it", path, writeEnv)
	}
	data = create()
	write(t, path, compress(t, name, data))
	t.Logf("made %s", path)
	return data
}

func write(t testing.TB, path string, data []byte) {
	t.Helper()
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		t.Fatal(err)
	}
	f, err := os.OpenFile(path, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o644)
	if err != nil {
		t.Fatal(err)
	}
	_, err = f.Write(data)
	if err := errors.Join(err, f.Close()); err != nil {
		t.Fatal(err)
	}
}

func compress(t testing.TB, name string, data []byte) []byte {
	t.Helper()
	if !strings.HasSuffix(name, gzipSuffix) {
		return data
	}
	var out bytes.Buffer
	w, err := gzip.NewWriterLevel(&out, gzip.BestCompression)
	if err != nil {
		t.Fatal(err)
	}
	_, err = w.Write(data)
	if err := errors.Join(err, w.Close()); err != nil {
		t.Fatal(err)
	}
	return out.Bytes()
}

func decompress(t testing.TB, name string, data []byte) []byte {
	t.Helper()
	if !strings.HasSuffix(name, gzipSuffix) {
		return data
	}
	r, err := gzip.NewReader(bytes.NewReader(data))
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	out, err := io.ReadAll(r)
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	return out
}

// CompareText fails the test if got differs from the text file testdata/name. GOLDEN=write creates the file if it is
// missing.
func CompareText(t testing.TB, name, got string) {
	t.Helper()
	want := string(File(t, name, func() []byte { return []byte(got) }))
	if got == want {
		return
	}
	gotLines, wantLines := strings.Split(got, "\n"), strings.Split(want, "\n")
	for i, line := range wantLines {
		if i >= len(gotLines) || gotLines[i] != line {
			t.Fatalf("line %d of %s is not what is read:\n got %q\nwant %q", i+1, name, append(gotLines, "(nothing)")[min(i, len(gotLines))], line)
		}
	}
	t.Fatalf("more is read than %s has: %q", name, gotLines[len(wantLines)])
}
