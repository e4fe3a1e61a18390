package fsm

import "sync"

// minSampleDistance is the minimum number of replaced bytes between two samples. If there are more than maxSamples, every
// other one is removed.
const (
	minSampleDistance = 1 << 20
	maxSamples        = 512
)

// historySizes samples the cumulative number of replaced bytes by revision, to estimate the size of the history since any
// revision. It only covers the lifetime of this process.
type historySizes struct {
	mu             sync.Mutex    // guards the fields below
	sampleDistance uint64        // current distance between samples, in bytes
	samples        []historySize // ordered by revision
}

type historySize struct {
	revision uint64
	bytes    uint64 // total replaced up to revision
}

// add records the total number of bytes that were replaced up to a revision.
func (t *historySizes) add(revision, bytes uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.sampleDistance = max(t.sampleDistance, minSampleDistance)
	if n := len(t.samples); n > 0 && bytes-t.samples[n-1].bytes < t.sampleDistance {
		return
	}
	t.samples = append(t.samples, historySize{revision, bytes})
	if len(t.samples) <= maxSamples {
		return
	}

	// Halve the resolution to bound memory.
	t.sampleDistance *= 2
	kept := t.samples[:0]
	for i := 0; i < len(t.samples); i += 2 {
		kept = append(kept, t.samples[i])
	}
	t.samples = kept
}

// bytesSince returns how many of the total bytes were replaced after revision, accurate to one sample interval.
func (t *historySizes) bytesSince(revision, total uint64) uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()

	before := uint64(0)
	for _, sample := range t.samples {
		if sample.revision > revision {
			break
		}
		before = sample.bytes
	}
	return total - min(before, total)
}

// HistoryBytes returns the size of the versions that were replaced or deleted after a revision, and after the start of this
// process.
func (f *FSM) HistoryBytes(since uint64) uint64 {
	return f.historySizes.bytesSince(since, f.store.ReplacedBytes())
}
