package shard

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/shard/raftlog"
)

// If the log's disk is not mounted at one start, the node finds no log, and rebuilds itself in the empty mount point. The log of
// its predecessor then returns with the disk. It can pass every check, although it lacks the entries that the new incarnation has
// acknowledged. So a rebuild marks the log directory with an empty subdirectory that names the incarnation, and a start treats a
// log with any other marks as lost.

const logMarkPrefix = "incarnation-"

// logMarks returns the names of the marks that the log directory must have.
func (id *identity) logMarks() []string {
	if !id.MarksLog {
		return nil
	}
	return []string{fmt.Sprintf("%s%x", logMarkPrefix, id.Incarnation)}
}

func (d *directory) logPath() string { return filepath.Join(d.path, raftlog.NodeLogDir) }

func (d *directory) readLogMarks() (marks []string, err error) {
	entries, err := d.fs.ReadDir(d.logPath())
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), logMarkPrefix) {
			marks = append(marks, e.Name())
		}
	}
	return marks, err
}

// checkLogMarks returns raftlog.ErrLost if the log directory belongs to another incarnation than id.
func (d *directory) checkLogMarks(id *identity) error {
	marks, err := d.readLogMarks()
	if err != nil || slices.Equal(marks, id.logMarks()) {
		return err
	}
	return fmt.Errorf("%w: %s belongs to another incarnation, so check that its disk is mounted: it has the subdirectories %q instead of %q",
		raftlog.ErrLost, d.logPath(), marks, id.logMarks())
}

// markLog durably replaces the marks in the log directory with those of id.
func (d *directory) markLog(id *identity) error {
	old, err := d.readLogMarks()
	if err != nil || len(old)+len(id.logMarks()) == 0 {
		return err
	}
	for _, mark := range old {
		if err := d.fs.Remove(filepath.Join(d.logPath(), mark)); err != nil {
			return err
		}
	}
	for _, mark := range id.logMarks() {
		if err := d.fs.MkdirAll(filepath.Join(d.logPath(), mark), 0o700); err != nil {
			return err
		}
	}
	return errors.Join(d.fs.SyncDir(d.logPath()), d.fs.SyncDir(d.path))
}
