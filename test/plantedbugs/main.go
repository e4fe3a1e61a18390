// Plantedbugs checks that the tests find bugs. It builds kvd with each of the bugs in *bugs.go and runs the tests that
// should find it. At the end, it prints "N of N caught", and fails if a bug was not caught. Arguments are names of
// bugs, and limit the run to these. With -swarm, the swarm test must find them instead of their own tests.
//
// With -unmutated, it plants no bug, and runs the bugs' tests in the packages that the arguments name. With -list, it
// prints each bug's name, package and test pattern.
package main

import (
	"cmp"
	"flag"
	"fmt"
	"maps"
	"os"
	"slices"
	"time"
)

func main() {
	swarm := flag.Bool("swarm", false, "search with the swarm test; the default bugs are those in swarmbugs.go")
	unmutated := flag.Bool("unmutated", false, "run the bugs' tests in the given packages on the unchanged source")
	list := flag.Bool("list", false, "print the name, package and test pattern of each bug")
	flag.Parse()

	var err error
	switch {
	case *list:
		for _, b := range bugs {
			fmt.Printf("%s\t%s\t%s\n", b.name, b.foundBy.pkg, b.foundBy.pattern)
		}
	case *unmutated:
		err = runUnmutated(flag.Args())
	default:
		err = run(flag.Args(), *swarm)
	}
	if err != nil {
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
	if err := h.checkWithoutBugs(chosen); err != nil {
		return err
	}

	caught := 0
	for _, b := range chosen {
		start := time.Now()
		v, err := h.runUntilFailure(b.foundBy, b.name)
		if err != nil {
			return fmt.Errorf("%s: %w", b.name, err)
		}
		took := time.Since(start).Round(100 * time.Millisecond)
		if !v.caught {
			fmt.Printf("%-25s NOT CAUGHT in %v; failed: %s\n", b.name, took, cmp.Or(v.firstFailure, "nothing"))
			continue
		}
		caught++
		fmt.Printf("%-25s caught in %v by %s\n", b.name, took, v.firstFailure)
	}

	fmt.Printf("%d of %d caught\n", caught, len(chosen))
	if caught != len(chosen) {
		return fmt.Errorf("%d bugs were not caught", len(chosen)-caught)
	}
	return nil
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
