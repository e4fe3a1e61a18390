package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
)

// maxStandbyCores is the CPU usage of the other clusters above which a measurement counts as disturbed. They keep
// running, because pausing them would cause elections.
const maxStandbyCores = 0.3

// samples are the measurements of a row, by contender: one per round.
type samples map[string][]sample

// runCompare compares the systems through their own clients.
func runCompare(ctx context.Context, o options) error {
	selected := rows()
	if o.quick && len(o.onlyRows) == 0 {
		// These rows take minutes to set up.
		selected = slices.DeleteFunc(selected, func(r row) bool { return r.shards > 0 || r.load.Keys >= millionKeys })
	}
	return compareAndReport(ctx, o, selected)
}

func compareAndReport(ctx context.Context, o options, rows []row) error {
	rows, err := selectRows(rows, o.onlyRows)
	if err != nil {
		return err
	}
	// The rows that are complete are worth reporting even if another one fails or is interrupted.
	samplesByRow, err := compare(ctx, o, rows)
	var list []comparison
	for _, r := range rows {
		if got, ok := samplesByRow[r.name]; ok {
			list = append(list, newComparison(r, got))
		}
	}
	missed := err == nil && slices.ContainsFunc(list, func(c comparison) bool { return !c.Reached })
	return errors.Join(err, printReport(o, list, missed, printComparisons), o.scaling.writeResults(list))
}

// compare measures one row after the other on all systems. It returns the complete rows by name, even with an error.
func compare(ctx context.Context, o options, rows []row) (samplesByRow map[string]samples, err error) {
	began := time.Now()
	var clusters lineup
	defer func() { err = errors.Join(err, clusters.close(o)) }()
	for _, name := range o.contenderNames() {
		c, err := startContender(ctx, o, name, o.shards, rows[0].tool != nil)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		clusters = append(clusters, c)
	}

	samplesByRow = make(map[string]samples)
	var failed []error
	for i, r := range rows {
		o.printProgress("%s (row %d of %d, after %s)\n", r.name, i+1, len(rows), time.Since(began).Round(time.Second))
		got, err := clusters.compareRow(ctx, o, r, i)
		if err == nil {
			samplesByRow[r.name] = got
			continue
		}

		o.printProgress("  failed: %v\n", err)
		failed = append(failed, fmt.Errorf("%s: %w", r.name, err))
		if fatal := errors.Join(ctx.Err(), clusters.nodesExcept(nil).checkRunning()); fatal != nil {
			return samplesByRow, errors.Join(append(failed, fatal)...)
		}
	}

	o.printProgress("%d rows in %s\n", len(rows), time.Since(began).Round(time.Second))
	return samplesByRow, errors.Join(failed...)
}

// interleave returns the order in which the systems are measured in a row. Each round, and each row, starts with the
// next system.
func interleave[T any](systems []T, rowIndex, rounds int) (order []T) {
	for round := range rounds {
		first := (rowIndex + round) % len(systems)
		order = slices.Concat(order, systems[first:], systems[:first])
	}
	return order
}

// compareRow measures all rounds of a row.
func (cs lineup) compareRow(ctx context.Context, o options, r row, index int) (got samples, err error) {
	if r.shards > 0 {
		resharded, startErr := startContender(ctx, o, reshardedName, r.shards, false)
		if startErr != nil {
			return nil, startErr
		}
		defer func() { err = errors.Join(err, resharded.close(o)) }()
		cs = append(slices.Clone(cs), resharded)
	}

	var loading errgroup.Group
	for _, c := range cs {
		loading.Go(func() error { return c.prepare(ctx, o, r) })
	}
	if err := loading.Wait(); err != nil {
		return nil, fmt.Errorf("load keys: %w", err)
	}

	got = make(samples)
	for _, c := range interleave(cs, index, o.interleavedPlan().rounds) {
		s, err := c.measure(ctx, o, r, cs.nodesExcept(c))
		// Repeating a measurement with failed requests would hide them.
		if err == nil && s.Errors == 0 && s.StandbyCores > maxStandbyCores {
			o.printProgress("  another cluster was busy: measuring %s again\n", c.name)
			s, err = c.measure(ctx, o, r, cs.nodesExcept(c))
		}
		if err != nil {
			return nil, fmt.Errorf("%s: %w", c.name, err)
		}
		got[c.name] = append(got[c.name], s)
	}
	return got, nil
}
