package replica

import (
	"cmp"
	"slices"
	"time"

	"github.com/kvd-io/kvd/proto/logpb"
)

// revisionWindowSteps is the number of samples in a window.
const revisionWindowSteps = 64

// maxRevisionAgeMs limits an age from the log to 100 years, so that it fits into a time.Duration.
const maxRevisionAgeMs = 100 * 365 * 24 * 3600 * 1000

// revisionWindow remembers which revision was the newest one a certain time ago. It uses the monotonic clock, because
// revisions follow the wall clock, whose jumps would shorten the window.
type revisionWindow struct {
	length  time.Duration
	samples []revisionSample // oldest first, at most revisionWindowSteps+1
}

type revisionSample struct {
	takenAt  time.Time
	revision uint64
}

// add records that revision is the newest one now.
func (w *revisionWindow) add(now time.Time, revision uint64) {
	n := len(w.samples)
	if n > 0 && now.Sub(w.samples[n-1].takenAt) < w.length/revisionWindowSteps {
		return
	}
	w.samples = append(w.samples, revisionSample{now, revision})
	// Keep only the newest sample that is older than the window.
	for len(w.samples) > 1 && now.Sub(w.samples[1].takenAt) >= w.length {
		w.samples = w.samples[1:]
	}
}

// newestExpired returns the newest revision that was added at least length ago; 0 if there is none.
func (w *revisionWindow) newestExpired(now time.Time) uint64 { return w.newestOlderThan(w.length, now) }

// newestOlderThan is newestExpired for an age up to the window's length.
func (w *revisionWindow) newestOlderThan(age time.Duration, now time.Time) uint64 {
	var revision uint64
	for _, s := range w.samples {
		if now.Sub(s.takenAt) < age {
			break
		}
		revision = s.revision
	}
	return revision
}

// ages returns the samples in the form in which they are logged.
func (w *revisionWindow) ages(now time.Time) []*logpb.RevisionAge {
	result := make([]*logpb.RevisionAge, len(w.samples))
	for i, s := range w.samples {
		result[i] = &logpb.RevisionAge{Revision: s.revision, AgeMs: uint64(now.Sub(s.takenAt).Milliseconds())}
	}
	return result
}

// merge adds samples from the log, whose ages were reached at or before asOf.
func (w *revisionWindow) merge(asOf time.Time, logged *logpb.RevisionAges) {
	merged := w.samples
	for _, s := range logged.GetSamples() {
		age := time.Duration(min(s.AgeMs, maxRevisionAgeMs)) * time.Millisecond
		merged = append(merged, revisionSample{asOf.Add(-age), s.Revision})
	}
	slices.SortFunc(merged, func(a, b revisionSample) int {
		return cmp.Or(a.takenAt.Compare(b.takenAt), cmp.Compare(b.revision, a.revision))
	})

	w.samples = nil
	for _, s := range merged {
		// A later sample without a higher revision adds nothing, and would hide the older one from newestExpired.
		if n := len(w.samples); n == 0 || s.revision > w.samples[n-1].revision {
			w.add(s.takenAt, s.revision)
		}
	}
}
