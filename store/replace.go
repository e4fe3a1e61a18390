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

	// Hints are results of lookups in the previous file, which may have been corrupt.
	hints, err := s.siblingFiles(func(suffix string) bool { return strings.HasPrefix(suffix, hintSuffix) })
	for _, name := range hints {
		err = errors.Join(err, s.config.FS.Remove(name))
	}
	if err != nil {
		return fmt.Errorf("remove hints: %w", err)
	}

	install.verified = false // the file is no longer Abort's to remove
	return s.replaceDataFile(install.path)
}
