package store

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
)

// IsCorruption reports whether an error of Open or of a failed store means that the data file has to be replaced.
func IsCorruption(err error) bool {
	return errors.Is(err, ErrCorrupt) || errors.Is(err, ErrNotDataFile)
}

// Create writes the data file cfg.Path from a snapshot of another replica. No store may be open at that path. Once the
// snapshot is verified, Create calls accept, which can still reject it. After an error or a crash, the file is either
// absent or complete.
func Create(ctx context.Context, cfg Config, snapshot io.Reader, accept func(SnapshotMeta) error) error {
	if err := cfg.Validate(); err != nil {
		return err
	}
	s := newStore(cfg)
	if err := s.removeLeftovers(); err != nil {
		return err
	}

	install, err := s.NewInstall()
	if err != nil {
		return err
	}
	defer install.Abort()
	if _, err := io.Copy(install, snapshot); err != nil {
		return fmt.Errorf("receive data file: %w", err)
	}
	if err := install.Finish(ctx); err != nil {
		return err
	}
	if err := accept(install.Meta()); err != nil {
		return err
	}
	if err := s.removeHints(); err != nil {
		return err
	}

	install.verified = false // the file is no longer Abort's to remove
	return s.replaceDataFile(install.path)
}

// removeHints removes the results of lookups in the previous data file, which may have been corrupt.
func (s *Store) removeHints() error {
	hints, err := s.siblingFiles(func(suffix string) bool { return strings.HasPrefix(suffix, hintSuffix) })
	for _, name := range hints {
		err = errors.Join(err, s.config.FS.Remove(name))
	}
	if err != nil {
		return fmt.Errorf("remove hints: %w", err)
	}
	return nil
}

// RemoveUnfinished frees the space of a Create that a crash has interrupted. No store may be open at cfg.Path.
func RemoveUnfinished(cfg Config) error { return newStore(cfg).removeLeftovers() }

// ReadMeta describes the data file cfg.Path without verifying it. No store may be open at that path.
func ReadMeta(cfg Config) (SnapshotMeta, error) {
	return newStore(cfg).inspectClosedFile(cfg.Path, func(*file) error { return nil })
}

// Reinstate renames a file that was found corrupt to cfg.Path, if its pages and records now show no disk damage, and it
// includes the log entry minIndex. No store may be open at either path.
func Reinstate(ctx context.Context, cfg Config, path string, minIndex uint64) error {
	s := newStore(cfg)
	return s.reinstate(path, func(f *file) error { return s.findDiskDamage(ctx, f, path, minIndex) })
}

// Accept is like Reinstate, but drops the sums of the pages instead of checking them. In return, the records must have no fault
// of any kind. A page with older versions of the same keys still passes, so only an operator may decide this.
func Accept(ctx context.Context, cfg Config, path string, minIndex uint64) error {
	return newStore(cfg).reinstate(path, func(f *file) error {
		if err := f.checkContent(ctx, minIndex); err != nil {
			return err
		}
		if finding := f.inconsistency.Load(); finding != nil {
			return fmt.Errorf("%w: %s", ErrCorrupt, *finding)
		}
		return f.dropSums()
	})
}

func (s *Store) reinstate(path string, check func(*file) error) error {
	if _, err := s.inspectClosedFile(path, check); err != nil {
		return err
	}
	if err := s.removeHints(); err != nil {
		return err
	}
	return s.replaceDataFile(path)
}

// checkContent is checkRecords for the last commit, which must also include the log entry minIndex.
func (f *file) checkContent(ctx context.Context, minIndex uint64) error {
	tx, c, err := f.pinCommit()
	if err != nil {
		return err
	}
	defer tx.Rollback() //nolint:errcheck // read-only transaction

	state, err := readState(tx.Bucket(metaBucket))
	if err != nil {
		return err
	}
	if state.AppliedIndex < minIndex {
		return fmt.Errorf("%w: it ends at entry %d, but %d is needed", ErrCorrupt, state.AppliedIndex, minIndex)
	}
	return f.checkRecords(ctx, tx, c.meta, noPause)
}

// dropSums removes the sums from both meta pages. The next verification computes new ones.
func (f *file) dropSums() error {
	for id := range int64(metaPageCount) {
		if _, err := f.handle.WriteAt(make([]byte, sumsEnd-boltMetaSize), id*f.pageSize+boltMetaSize); err != nil {
			return err
		}
	}
	return f.handle.Sync()
}
