package raftlog

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/kvd-io/kvd/store/vfs"
)

// Kind identifies the storage backend of a data directory's logs.
type Kind string

const (
	// Bolt is one raft-boltdb file per shard.
	Bolt Kind = "boltdb"
	// Node is one log for all shards of the node.
	Node Kind = "node"
)

// Kinds lists all kinds.
var Kinds = []Kind{Bolt, Node}

// kindFile, in the data directory, records the kind of its logs. A node configured with a different kind fails to start,
// rather than starting with empty logs.
const kindFile = "LOG"

// kindFormat is the file's content: format version and kind.
const kindFormat = "kvd log 1 %s\n"

// maxKindFile limits how many bytes of kindFile are read.
const maxKindFile = 256

// KindOf returns the kind of the logs in a data directory; "" if it has none yet.
func KindOf(files vfs.FS, dir string) (Kind, error) {
	path := filepath.Join(dir, kindFile)
	f, err := files.OpenFile(path, os.O_RDONLY, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	if err != nil {
		return "", err
	}
	defer f.Close()

	data, err := io.ReadAll(io.LimitReader(f, maxKindFile))
	if err != nil {
		return "", fmt.Errorf("read %s: %w", path, err)
	}

	var kind Kind
	_, err = fmt.Sscanf(string(data), kindFormat, &kind)
	if err != nil || !strings.HasSuffix(string(data), "\n") {
		return "", fmt.Errorf("%s is corrupt, or from a newer release: expected a line like %q", path, fmt.Sprintf(kindFormat, Bolt))
	}
	return kind, nil
}

// claimKind records the kind in a directory without logs, or verifies it in one with logs. It
// returns the kind. want may be "" for any kind; a new directory gets Node then.
func claimKind(files vfs.FS, dir string, want Kind) (Kind, error) {
	have, err := KindOf(files, dir)
	switch {
	case err != nil:
		return "", err
	case have == "":
		want = cmp.Or(want, Node)
		return want, writeKind(files, dir, want)
	case want != "" && have != want:
		return "", &KindError{Dir: dir, Have: have, Want: want}
	}
	return have, nil
}

// writeKind atomically replaces kindFile by writing a temporary file and renaming it.
func writeKind(files vfs.FS, dir string, kind Kind) error {
	path := filepath.Join(dir, kindFile)
	f, err := files.OpenFile(path+".new", os.O_WRONLY|os.O_CREATE|os.O_TRUNC, filePerm)
	if err != nil {
		return err
	}

	if err := writeKindAndClose(f, kind); err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	if err := files.Rename(path+".new", path); err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	if err := files.SyncDir(dir); err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	return nil
}

// writeKindAndClose writes and syncs the content of kindFile. It always closes f, and returns the first error.
func writeKindAndClose(f *os.File, kind Kind) (err error) {
	defer func() { err = cmp.Or(err, f.Close()) }()
	if _, err := fmt.Fprintf(f, kindFormat, kind); err != nil {
		return err
	}
	return f.Sync()
}

// IsSharedFile reports whether a file in the data directory, outside NodeLogDir, is a part of the logs of all shards.
// kindFile is not, so that new logs are of the same kind.
func IsSharedFile(name string) bool { return name == committedFile }
