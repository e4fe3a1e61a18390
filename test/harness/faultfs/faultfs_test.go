package faultfs

import (
	"os"
	"path/filepath"
	"testing"
)

// TestDiskSize: Space counts all files below the directory at their present size, and deleted ones until they are closed.
func TestDiskSize(t *testing.T) {
	const total, size = 1 << 30, 1 << 20
	f, dir := New(), filepath.Join(t.TempDir(), "data")
	f.SetDiskSize(dir, total)

	expectFiles := func(after string, files int64) {
		t.Helper()
		free, _, err := f.Space("")
		// Directories and the metadata of files take less than half of a file.
		if used := total - free; err != nil || (used+size/2)/size != files {
			t.Errorf("after %s, %d bytes are in use by %d files of %d bytes: %v", after, used, files, size, err)
		}
	}
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	write := func(file *os.File) {
		t.Helper()
		_, err := file.Write(make([]byte, size))
		check(err)
		check(file.Sync()) // some file systems allocate the space only now
	}
	create := func(name string) *os.File {
		t.Helper()
		file, err := f.OpenFile(filepath.Join(dir, name), os.O_CREATE|os.O_RDWR, 0o600)
		check(err)
		return file
	}

	expectFiles("nothing", 0)
	check(f.MkdirAll(filepath.Join(dir, "below"), 0o700))
	a, b := create("a"), create("below/b")
	defer a.Close()
	defer b.Close()
	expectFiles("two creations", 0)

	write(a)
	write(b)
	expectFiles("two writes", 2)
	write(a)
	expectFiles("a third write", 3)

	check(f.Rename(b.Name(), a.Name())) // deletes the old a, which is still open
	expectFiles("a rename", 3)
	check(a.Close())
	expectFiles("closing a deleted file", 1)

	reopened, err := f.OpenFile(a.Name(), os.O_RDWR, 0)
	check(err)
	defer reopened.Close()
	check(f.Remove(a.Name()))
	expectFiles("removing a file that is open twice", 1)
	check(b.Close())
	expectFiles("closing it once", 1)
	check(reopened.Close())
	expectFiles("closing it twice", 0)
}
