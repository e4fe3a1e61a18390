// Plantedbugs checks that the tests find bugs. It builds kvd with each of the bugs in *bugs.go and runs the tests that
// should find it. At the end, it prints "N of N caught", and fails if a bug was not caught. Arguments are names of
// bugs, and limit the run to these. With -swarm, the swarm test must find them instead of their own tests.
//
// A bug is caught if its test passes without it, and fails with it.
package main

import (
	"cmp"
	"flag"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"time"
)

func main() {
	swarm := flag.Bool("swarm", false, "search with the swarm test; the default bugs are those in swarmbugs.go")
	flag.Parse()

	if err := run(flag.Args(), *swarm); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run(names []string, swarm bool) error {
	if swarm && len(names) == 0 {
		names = slices.Concat(swarmBugs, slices.Sorted(maps.Keys(narrowSwarmBugs)))
	}
	chosen, err := selectBugs(names)
	if err != nil {
		return err
	}
	if swarm {
		for i := range chosen {
			chosen[i].foundBy = swarmTestFor(chosen[i].name)
		}
	}

	dir, err := os.MkdirTemp("", "planted-bugs-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir) //nolint:errcheck // a temporary directory
	h, err := newRunner(dir)
	if err != nil {
		return err
	}

	caught := 0
	for _, group := range groupByTests(chosen) {
		caught += h.countCaught(os.Stdout, group)
	}

	fmt.Printf("%d of %d caught\n", caught, len(chosen))
	if caught != len(chosen) {
		return fmt.Errorf("%d bugs were not caught", len(chosen)-caught)
	}
	return nil
}

// groupByTests groups the bugs that can share a control.
func groupByTests(chosen []bug) (groups [][]bug) {
	indexes := map[string]int{}
	for _, b := range chosen {
		key := fmt.Sprintln(b.foundBy.pkg, b.foundBy.pattern, b.foundBy.env)
		if i, ok := indexes[key]; ok {
			groups[i] = append(groups[i], b)
			continue
		}
		indexes[key] = len(groups)
		groups = append(groups, []bug{b})
	}
	return groups
}

// countCaught searches for each bug of a group, and prints its verdict.
func (h *runner) countCaught(w io.Writer, group []bug) (caught int) {
	if err := h.checkWithoutBugs(group); err != nil {
		for _, b := range group {
			fmt.Fprintf(w, "%-25s NOT CAUGHT: %v\n", b.name, err)
		}
		return 0
	}

	for _, b := range group {
		start := time.Now()
		v, err := h.runUntilFailure(b.foundBy, b.name)
		took := time.Since(start).Round(100 * time.Millisecond)
		switch {
		case err != nil:
			fmt.Fprintf(w, "%-25s NOT CAUGHT: %v\n", b.name, err)
		case !v.caught:
			fmt.Fprintf(w, "%-25s NOT CAUGHT in %v; failed: %s\n", b.name, took, cmp.Or(v.failure, "nothing"))
		default:
			caught++
			fmt.Fprintf(w, "%-25s caught in %v by %s\n", b.name, took, v.failure)
		}
	}
	return caught
}

// selectBugs returns the bugs with these names, or all bugs if there are no names.
func selectBugs(names []string) ([]bug, error) {
	if len(names) == 0 {
		return bugs, nil
	}
	var chosen []bug
	for _, name := range names {
		i := slices.IndexFunc(bugs, func(b bug) bool { return b.name == name })
		if i < 0 {
			var validNames []string
			for _, b := range bugs {
				validNames = append(validNames, b.name)
			}
			return nil, fmt.Errorf("there is no bug %q; there are %v", name, validNames)
		}
		chosen = append(chosen, bugs[i])
	}
	return chosen, nil
}
