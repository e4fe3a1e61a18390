package archive

import (
	"context"

	"github.com/kvd-io/kvd/internal/follow"
	"github.com/kvd-io/kvd/proto/revision"
)

// baseJob creates a base in the background while Follow continues to store changes.
type baseJob struct {
	cancel context.CancelFunc
	done   chan struct{} // closed once base and err are set
	base   *Manifest
	err    error
}

// updateBase collects the result of a finished base job, and starts the next job if a new base is due.
func (f *archiveSink) updateBase(ctx context.Context) {
	if job := f.baseJob; job != nil {
		select {
		case <-job.done:
		default:
			return
		}

		f.stopBaseJob()
		if job.err != nil && !follow.SameFailure(job.err, f.baseErr, ErrStoreUnavailable) {
			f.opts.reportf("create a new base backup: %v; retrying", job.err)
		}
		f.baseErr = job.err
		if job.base != nil {
			f.base = job.base
		}
	}

	if !f.baseIsDue() || f.isFlushing() {
		return
	}

	ctx, cancel := context.WithCancel(ctx)
	job := &baseJob{cancel: cancel, done: make(chan struct{})}
	f.baseJob = job
	cluster := f.clusterID
	gapStart := f.gapStart
	go func() {
		defer close(job.done)
		f.freeSpace(ctx, cluster)
		job.base, job.err = f.createBase(ctx, gapStart)
		if job.err == nil && f.opts.Retention > 0 {
			job.err = f.archive.Prune(ctx, cluster, f.opts.Retention)
		}
	}()
}

// freeSpace prunes the archive to make space for a write. Errors are ignored so that they cannot stop the backup. A
// persistent error is reported by the pruning that follows the next base.
func (f *archiveSink) freeSpace(ctx context.Context, cluster string) {
	if f.opts.Retention > 0 {
		_ = f.archive.Prune(ctx, cluster, f.opts.Retention)
	}
}

// baseIsDue reports whether the newest base is older than BaseEvery, by the cluster's time: the clock of this host
// may be wrong.
func (f *archiveSink) baseIsDue() bool {
	return revision.Time(f.storedUpTo).Sub(f.base.Time) >= f.opts.BaseEvery
}

// stopBaseJob stops the base job, if there is one. The next job resumes the unfinished base.
func (f *archiveSink) stopBaseJob() {
	if f.baseJob != nil {
		f.baseJob.cancel()
		<-f.baseJob.done
		f.baseJob = nil
	}
}

// createBase creates a base, or resumes an incomplete one that is newer than resumeAfter. It may run concurrently with
// other methods.
func (f *archiveSink) createBase(ctx context.Context, resumeAfter uint64) (*Manifest, error) {
	m, err := f.archive.Create(ctx, NewClusterSource(f.client), CreateOptions{
		Program:        f.opts.Program,
		Report:         f.opts.Report,
		calledByFollow: true,
		resumeAfter:    resumeAfter,
	})
	if err != nil {
		return nil, err
	}
	f.opts.reportf("created a new base backup with %d keys as of %s", m.KeyCount, formatTime(m.Revision))
	return m, nil
}
