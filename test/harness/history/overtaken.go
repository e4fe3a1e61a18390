package history

import (
	"context"
	"errors"
	"fmt"
	"iter"

	"github.com/kvd-io/kvd/client"
)

// errOvertaken marks a range whose revision was compacted after it had returned keys. It cannot start again at a later one.
var errOvertaken = errors.New("overtaken by a compaction")

// RangeOf is cl.Range, with an error that [Recorder.HasManualCompactions] excuses if a compaction overtakes the range.
func RangeOf(ctx context.Context, cl *client.Client, opts ...client.RangeOption) iter.Seq2[client.KeyValue, error] {
	return markOvertaken(cl.Range(ctx, opts...))
}

func markOvertaken(kvs iter.Seq2[client.KeyValue, error]) iter.Seq2[client.KeyValue, error] {
	return func(yield func(client.KeyValue, error) bool) {
		hasBegun := false
		for kv, err := range kvs {
			if hasBegun && errors.Is(err, client.ErrCompacted) {
				err = fmt.Errorf("%w: %w", errOvertaken, err)
			}
			if !yield(kv, err) {
				return
			}
			hasBegun = true
		}
	}
}
