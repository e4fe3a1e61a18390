package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	// stallTimeout is how long after the end of a measurement an operation may still take. Then it counts as an error.
	stallTimeout = 15 * time.Second
	// errorBackoff is the pause of a caller after an error.
	errorBackoff = 10 * time.Millisecond
)

// sample is one measurement. Its rate and latency count only successful operations.
type sample struct {
	rate      float64 // per second
	p99Millis float64
	cpuMicros float64 // per operation, summed over all servers
	errors    int
}

// measure runs a workload in new sessions.
func measure(ctx context.Context, e *ensemble, w workload, duration time.Duration) (sample, error) {
	sessions := make([]*session, w.sessions)
	// Rotate the servers, so that a single client is at the leader in one of three measurements of a workload.
	first := e.measured[w.name]
	e.measured[w.name]++
	addrOf := func(session int) string { return e.addrs[(first+session)%len(e.addrs)] }

	defer e.awaitIdle()
	defer func() {
		err := concurrently(len(sessions), func(i int) error {
			if sessions[i] == nil {
				return nil
			}
			return sessions[i].close()
		})
		if err != nil && ctx.Err() == nil {
			fmt.Fprintf(os.Stderr, "%s, %s: close a session: %v\n", w.name, e.name, err)
		}
	}()

	err := concurrently(len(sessions), func(i int) (err error) {
		sessions[i], err = openSession(ctx, addrOf(i))
		return err
	})
	if err != nil {
		return sample{}, fmt.Errorf("%s: open a session at %s: %w", w.name, e.name, err)
	}

	start, cpuBefore := time.Now(), e.cpuTime()
	for _, s := range sessions {
		_ = s.conn.SetDeadline(start.Add(duration + stallTimeout)) // if this fails, so do the operations
	}

	latencies, failures := make([][]time.Duration, w.callers), make([]int, w.callers)
	err = concurrently(w.callers, func(i int) (lastErr error) {
		c := &caller{session: sessions[i%len(sessions)], index: i, addr: addrOf(i % len(sessions)), sessions: sessions}
		for began := time.Now(); began.Sub(start) < duration && ctx.Err() == nil; began = time.Now() {
			if err := w.do(ctx, c); err != nil {
				failures[i]++
				lastErr = err
				time.Sleep(errorBackoff)
				continue
			}
			latencies[i] = append(latencies[i], time.Since(began))
		}
		return lastErr
	})

	elapsed, cpu := time.Since(start), e.cpuTime()-cpuBefore
	if err != nil {
		fmt.Fprintf(os.Stderr, "%s, %s: %v\n", w.name, e.name, err)
	}
	return newSample(slices.Concat(latencies...), failures, elapsed, cpu), ctx.Err()
}

func newSample(latencies []time.Duration, failures []int, elapsed, cpu time.Duration) sample {
	var s sample
	for _, n := range failures {
		s.errors += n
	}
	if n := len(latencies); n > 0 {
		slices.Sort(latencies)
		s.rate = float64(n) / elapsed.Seconds()
		s.p99Millis = latencies[n*99/100].Seconds() * 1000
		s.cpuMicros = float64(cpu.Microseconds()) / float64(n)
	}
	return s
}

// row holds a workload's samples by round, first for ZooKeeper and then for kvd.
type row struct {
	name    string
	samples [2][]sample
}

// printTable prints medians with their ranges. The ratio is taken within each round. It returns an error if an operation has failed.
func printTable(out io.Writer, rows []row) error {
	fmt.Fprintln(out, "| workload | ZooKeeper, ops/s | kvd, ops/s | ratio | p99 ms ZooKeeper, kvd | CPU µs/op ZooKeeper, kvd | errors |")
	fmt.Fprintln(out, "|---|---:|---:|---:|---:|---:|---:|")

	var result error
	for _, r := range rows {
		var rates, p99s, cpus [2][]float64
		var failed [2]int
		for system, samples := range r.samples {
			for _, s := range samples {
				rates[system] = append(rates[system], s.rate)
				p99s[system] = append(p99s[system], s.p99Millis)
				cpus[system] = append(cpus[system], s.cpuMicros)
				failed[system] += s.errors
			}
		}

		var ratios []float64
		for round := range rates[0] {
			ratios = append(ratios, rates[1][round]/rates[0][round])
		}

		fmt.Fprintf(out, "| %s | %s | %s | %s | %.1f, %.1f | %.0f, %.0f | %d, %d |\n", r.name,
			formatRange(rates[0], formatRate), formatRange(rates[1], formatRate), formatRange(ratios, formatRatio),
			median(p99s[0]), median(p99s[1]), median(cpus[0]), median(cpus[1]), failed[0], failed[1])
		if failed != [2]int{} {
			result = errors.New("operations have failed: see the last column")
		}
	}
	return result
}

func median(values []float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}

func formatRange(values []float64, format func(float64) string) string {
	return fmt.Sprintf("%s (%s–%s)", format(median(values)), format(slices.Min(values)), format(slices.Max(values)))
}

func formatRatio(v float64) string { return strconv.FormatFloat(v, 'f', 2, 64) }

// formatRate separates thousands by commas.
func formatRate(v float64) string {
	digits := strconv.FormatFloat(v, 'f', 0, 64)
	var out strings.Builder
	for i, digit := range digits {
		if i > 0 && (len(digits)-i)%3 == 0 {
			out.WriteByte(',')
		}
		out.WriteRune(digit)
	}
	return out.String()
}
