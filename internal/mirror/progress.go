package mirror

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/follow"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

const (
	// progressInterval is how often the mirror reports its progress to the source.
	progressInterval = 10 * time.Second
	// progressTimeout bounds a report, because no changes are written meanwhile.
	progressTimeout = 3 * time.Second
)

type progressReports struct {
	lastReport       time.Time
	lastReportFailed bool
}

// reportProgress reports the target's progress to the source, at most once per progressInterval, and releases older
// history. The source's nodes export the lag as a metric, so that alerts fire even if this process dies.
func (m *mirror) reportProgress(ctx context.Context, f *follow.Follower) error {
	if time.Since(m.progress.lastReport) < progressInterval {
		return nil
	}
	m.progress.lastReport = time.Now()

	reportCtx, cancel := context.WithTimeout(ctx, progressTimeout)
	defer cancel()
	err := m.source.Admin().ReportArchive(reportCtx, client.ArchiveReport{
		Archive:   kvdpb.MirrorNotePrefix + m.opts.TargetName,
		Revision:  m.receivedUpTo,
		Follows:   true,
		Warning:   m.target.Admin().CertificateWarning(),
		StandbyID: m.targetID,
	})
	newFailure := err != nil && !m.progress.lastReportFailed
	if newFailure && reportCtx.Err() == nil {
		m.opts.reportf("report mirror progress to the source: %v", err)
	}
	m.progress.lastReportFailed = err != nil

	return f.ReleaseHistory(ctx)
}

func holdOwner(targetID string) string { return "mirror " + targetID }

// ForgetTarget makes a source stop monitoring a former target and retaining history for it. Finding the hold requires the view
// permission; otherwise it is left to expire.
func ForgetTarget(ctx context.Context, source *client.Client, targetName string) error {
	reports, err := source.Admin().Archives(ctx)
	if err != nil && !errors.Is(err, client.ErrDenied) {
		return err
	}

	for _, report := range reports {
		if name, _ := report.Mirror(); name != targetName || report.StandbyID == "" {
			continue
		}
		if err := follow.ReleaseHold(ctx, source, holdOwner(report.StandbyID)); err != nil {
			return err
		}
	}
	return source.Admin().UnregisterArchive(ctx, kvdpb.MirrorNotePrefix+targetName)
}
