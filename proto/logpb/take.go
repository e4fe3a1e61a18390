package logpb

import "iter"

// HasParts reports whether the take is from any number of queues, and not from the one in Prefix.
func (x *Take) HasParts() bool { return x.Slot != nil }

// ForPart returns the take from one queue that a part stands for.
func (x *Take) ForPart(part *TakePart) *Take {
	return &Take{
		Prefix:       part.Prefix,
		Count:        part.Count,
		EndedBuckets: part.EndedBuckets,
		MaxAttempts:  x.MaxAttempts,
		Timer:        x.Timer,
		UpdateNames:  x.UpdateNames,
		JobRecords:   x.JobRecords,
		Worker:       x.Worker,
		MaxInFlight:  x.MaxInFlight,
		MaxBytes:     x.MaxBytes,
	}
}

// Prefixes yields the prefixes of the take's queues.
func (x *Take) Prefixes() iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		if !x.HasParts() {
			yield(x.Prefix)
			return
		}
		for _, part := range x.Parts {
			if !yield(part.Prefix) {
				return
			}
		}
	}
}
