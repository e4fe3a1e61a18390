package main

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

// TestPoissonLoad: slow requests do not lower the rate, and a failed one fails the measurement.
func TestPoissonLoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		latencies, err := poissonLoad(t.Context(), 1, 100, 1000, func(ctx context.Context, _ int) error { return pause(ctx, time.Second) })
		if err != nil {
			t.Fatal(err)
		}
		if took := time.Since(began); took < 10*time.Second || took > 12*time.Second {
			t.Errorf("the load took %v, want about 11s", took)
		}
		if got := slices.Compact(latencies); !slices.Equal(got, []time.Duration{time.Second}) {
			t.Errorf("got the latencies %v, want only 1s", got)
		}

		want := errors.New("rejected")
		if _, err := poissonLoad(t.Context(), 1, 100, 1000, func(context.Context, int) error { return want }); !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
	})
}
