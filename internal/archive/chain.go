package archive

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// chainCheckInterval is how often Follow lists all segments, of which there are thousands per day.
const chainCheckInterval = 5 * time.Minute

// checkFiles returns a CorruptError if any of the base's key objects, or any object in names, is missing.
func (a *Archive) checkFiles(ctx context.Context, m *Manifest, names ...string) error {
	objects, err := a.store.List(ctx, basePath(m.Cluster, m.Revision, ""))
	if err != nil {
		return err
	}
	exists := make(map[string]bool, len(objects))
	for _, o := range objects {
		exists[o.Name] = true
	}

	for _, file := range m.Files {
		names = append(names, file.Name)
	}
	for _, name := range names {
		if !exists[name] {
			return &CorruptError{basePath(m.Cluster, m.Revision, name), errors.New("missing")}
		}
	}
	return nil
}

// checkChain returns an error if a restore would not reach the next segment. Resume then repairs the chain.
func (f *archiveSink) checkChain(ctx context.Context) error {
	id, _, err := NewClusterSource(f.client).HistoryIDAndOwners(ctx)
	if err != nil {
		return err
	}
	if id != f.clusterID {
		return fmt.Errorf("the cluster was recovered, so its backup continues under the ID %s", id)
	}

	checkedRecently := time.Since(f.chainCheckedAt) < chainCheckInterval
	if checkedRecently && f.archive.checkFiles(ctx, f.base, manifestObject, accessObject) == nil {
		return nil
	}

	// The order matters: another process may prune the segments before a base that it has just created.
	segments, err := f.archive.Segments(ctx, id)
	if err != nil {
		return err
	}
	bases, err := f.archive.baseBackupsForWrite(ctx, id)
	if err != nil {
		return err
	}
	if len(bases) == 0 {
		return errors.New("the base backup has disappeared: check that the backup volume is mounted")
	}
	f.base = bases[len(bases)-1]
	f.chainCheckedAt = time.Now()

	if _, end := ContiguousSegments(segments, f.base.Revision); end < f.storedUpTo {
		return fmt.Errorf("the changes after %s have disappeared from the backup", formatTime(end))
	}
	return f.archive.checkFiles(ctx, f.base, accessObject)
}
