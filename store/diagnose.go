package store

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
)

// isDiskDamage reports whether err proves that the disk returns something other than what was written: a wrong checksum,
// a wrong page sum, an invalid page structure, or an unreadable page.
func isDiskDamage(err error) bool {
	return errors.Is(err, ErrCorrupt) && !errors.Is(err, errInconsistent)
}

// MayBeSoftwareFault reports whether an error for which IsCorruption is true can also occur with an intact disk. VerifyClosed tells.
func MayBeSoftwareFault(err error) bool { return errors.Is(err, errInconsistent) }

// VerifyClosed looks for disk damage in the data file cfg.Path. If there is none, it removes the hints, which the fault may
// have affected. No store may be open at that path.
func VerifyClosed(ctx context.Context, cfg Config) error {
	s := newStore(cfg)
	_, err := s.inspectClosedFile(cfg.Path, func(f *file) error { return s.findDiskDamage(ctx, f, cfg.Path, 0 /* minIndex */) })
	if err != nil {
		return err
	}
	return s.removeHints()
}

// findDiskDamage checks the pages and the records of the file at path, which must include the log entry minIndex.
func (s *Store) findDiskDamage(ctx context.Context, f *file, path string, minIndex uint64) error {
	disk := s.openDiskReader(f, path)
	defer disk.close()
	if err := f.verify(ctx, disk, allParts, noPause); err != nil {
		return err
	}
	return f.checkContent(ctx, minIndex)
}

// diagnosis keeps a read that always fails from verifying the whole file each time.
type diagnosis struct {
	mu          sync.Mutex  // held during the verification
	foundIntact atomic.Bool // since the current pass of the scrub began
}

// diagnose handles a read that has failed with errInconsistent. The store fails only if its file does not pass a
// verification. Otherwise only that read does.
func (s *Store) diagnose(ctx context.Context, cause error) error {
	s.diagnosis.mu.Lock()
	defer s.diagnosis.mu.Unlock()

	finding := cause.Error()
	if !s.diagnosis.foundIntact.Load() {
		// A large file takes longer than the deadline of a read.
		err := s.inspectFile(context.WithoutCancel(ctx), func(ctx context.Context, f *file) error {
			if err := f.verify(ctx, f.handle, allParts, noPause); err != nil {
				return err
			}
			f.inconsistency.Store(&finding)
			s.logInconsistency(f)
			return nil
		})
		if err != nil {
			return err
		}
		s.diagnosis.foundIntact.Store(true)
	}
	return fmt.Errorf("%s; its checksums are valid, so please report this as a bug", finding)
}

// Inconsistency returns the last fault that a read or a verification has found although the file's checksums are valid, or "".
func (s *Store) Inconsistency() string {
	if finding := s.view.Load().file.inconsistency.Load(); finding != nil {
		return *finding
	}
	return ""
}

func (s *Store) logInconsistency(f *file) {
	if finding := f.inconsistency.Load(); finding != nil {
		s.log.Error("the data file is inconsistent, but its checksums are valid, so it stays in use", "error", *finding)
	}
}
