package archive

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/follow"
)

const (
	// ageBackoff is how long Follow sends no report after one has failed.
	ageBackoff = 30 * time.Second
	// ageTimeout bounds a report, because no changes are stored meanwhile.
	ageTimeout = 3 * time.Second
)

// GlobalName returns the name under which a cluster knows an archive. That is its URL, or HOST:DIRECTORY, because several
// hosts may keep archives under the same path. GlobalName is idempotent.
func GlobalName(location string) string {
	alreadyGlobal := strings.Contains(location, ":/") && filepath.VolumeName(location) == ""
	if alreadyGlobal {
		return strings.TrimRight(location, "/")
	}

	if abs, err := filepath.Abs(location); err == nil {
		location = abs
	}
	host, err := os.Hostname()
	if err != nil {
		host = "unknown"
	}
	return host + ":" + filepath.ToSlash(location)
}

// Forget makes a cluster stop monitoring an archive and retaining history for it. name is its GlobalName.
func Forget(ctx context.Context, c *client.Client, name string) error {
	if err := follow.ReleaseHold(ctx, c, name); err != nil {
		return err
	}
	return c.Admin().UnregisterArchive(ctx, name)
}

type ageReports struct {
	failedAt time.Time // zero if the last report succeeded
}

// reportAge reports the archive's latest restorable revision to the cluster. The nodes export the archive's age as a
// metric, so alerts fire even if this process is dead.
func (f *archiveSink) reportAge(ctx context.Context) {
	isBackingOff := time.Since(f.ageReports.failedAt) < ageBackoff && !f.isFlushing()
	if f.opts.Location == "" || isBackingOff {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, ageTimeout)
	defer cancel()
	report := client.ArchiveReport{
		Archive:  GlobalName(f.opts.Location),
		Revision: f.storedUpTo,
		Follows:  true,
		Interval: max(f.opts.StoreEvery, idleStoreInterval),
	}
	err := f.client.Admin().ReportArchive(ctx, report)
	if err == nil {
		f.ageReports.failedAt = time.Time{}
		return
	}

	if f.ageReports.failedAt.IsZero() && ctx.Err() == nil {
		f.opts.reportf("report the age of this backup to the cluster: %v", err)
	}
	f.ageReports.failedAt = time.Now()
}
