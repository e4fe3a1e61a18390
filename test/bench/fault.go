package main

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// fault is a fault of the node that leads the most groups.
type fault struct {
	name, label string
	// maxOutage is the limit for kvd's longest time without writes.
	maxOutage time.Duration
	// needsProxies faults need a cluster whose nodes reach each other through proxies.
	needsProxies bool
	// inject returns when the fault is in effect, and heal when the node can serve again. heal fails if it finds that
	// the fault had no effect.
	inject, heal func(sys system, victim int) error
}

// faults returns the faults in the order in which they are measured and printed. Those that need proxies are last,
// because they share another cluster.
func faults() []fault {
	start := func(s system, victim int) error { return s.nodes()[victim].start() }
	restore := func(s system, _ int) error { return s.net().restore() }

	return []fault{
		{
			name:      "kill",
			label:     "kill -9",
			maxOutage: 1500 * time.Millisecond,
			inject:    func(s system, victim int) error { return s.nodes()[victim].kill() },
			heal:      start,
		},
		{
			name:      "pause",
			label:     "SIGSTOP",
			maxOutage: 1500 * time.Millisecond,
			inject:    func(s system, victim int) error { return s.nodes()[victim].suspend() },
			heal:      func(s system, victim int) error { return s.nodes()[victim].resume() },
		},
		{
			name:      "stop",
			label:     "graceful stop (SIGTERM)",
			maxOutage: 50 * time.Millisecond,
			inject:    func(s system, victim int) error { return s.nodes()[victim].stop() },
			heal:      start,
		},
		{
			name:         "one-way-in",
			label:        "it receives no messages, but can send",
			maxOutage:    3 * time.Second,
			needsProxies: true,
			inject:       func(s system, victim int) error { return s.net().cut(victim, inbound) },
			heal:         restore,
		},
		{
			name:         "one-way-out",
			label:        "it receives messages, but cannot send",
			maxOutage:    3 * time.Second,
			needsProxies: true,
			inject:       func(s system, victim int) error { return s.net().cut(victim, outbound) },
			heal:         restore,
		},
	}
}

func selectFaults(only []string) ([]fault, error) {
	if len(only) == 0 {
		return faults(), nil
	}
	selected := slices.DeleteFunc(faults(), func(f fault) bool { return !slices.Contains(only, f.name) })
	if len(selected) != len(only) {
		return nil, fmt.Errorf("--only %s: unknown fault", strings.Join(only, ","))
	}
	return selected, nil
}
