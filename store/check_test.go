package store

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// stepContext calls step whenever its user checks whether the context has ended.
type stepContext struct {
	context.Context
	step func()
}

func (c stepContext) Err() error {
	c.step()
	return c.Context.Err()
}

// TestWritesDuringCheck: checkpoints continue while a check reads the file, and change neither its result nor the pages that
// it reads.
func TestWritesDuringCheck(t *testing.T) {
	cfg, w := createFilled(t, seeded.Seed(t))
	s := mustOpen(t, cfg)
	defer s.Close()
	w.checkUsage(t, s, seeded.Rand(t)) // so that the check counts the usage again

	var steps atomic.Int32
	ctx := stepContext{t.Context(), func() {
		if steps.Add(1)%20 != 0 {
			return
		}
		w.applyEntry(t, s)
		short, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		if err := s.Checkpoint(short); err != nil {
			t.Fatalf("checkpoint during a check: %v", err)
		}
	}}

	if r, err := s.Check(ctx); err != nil || len(r.Faults) > 0 {
		t.Errorf("Check found %v, %v", r.Faults, err)
	}
	if steps.Load() < 20 {
		t.Error("no checkpoint was written during the check")
	}
	mustBeIntact(t, s)
}
