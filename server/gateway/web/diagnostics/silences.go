package diagnostics

import (
	"cmp"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
)

// findSilences returns the periods in which a node was unreachable from most of the other nodes that are reachable now. A
// majority is needed because a partitioned node reports all others as unreachable.
func findSilences(nodes []client.NodeMetrics) []Silence {
	found := []Silence{}
	for _, target := range nodes {
		var reports []client.Outage // outages that the other nodes observed
		for _, observer := range nodes {
			for _, s := range observer.Silences {
				if s.Node == target.Node {
					reports = append(reports, s)
				}
			}
		}

		// Merge overlapping reports, oldest first. Began and Ended are ages, so larger means earlier.
		slices.SortFunc(reports, func(a, b client.Outage) int { return cmp.Compare(b.Began, a.Began) })
		for len(reports) > 0 {
			first := reports[0]
			ended := reports[0].Ended
			overlapping := 0
			for _, report := range reports {
				if report.Began < ended {
					break // a later outage
				}
				ended = min(ended, report.Ended)
				overlapping++
			}

			reports = reports[overlapping:]
			if 2*overlapping > countObservers(nodes, target.Node, first.Began) {
				found = append(found, newSilence(first.Node, first.Began, ended))
			}
		}
	}
	return found
}

// countObservers returns how many of the currently reachable nodes were already monitoring target the given time ago.
func countObservers(nodes []client.NodeMetrics, target string, ago time.Duration) (n int) {
	for i := range nodes {
		observer := (*nodeSamples)(&nodes[i])
		isReachablePeer := observer.Node != target && observer.Err == nil
		if isReachablePeer && observer.oldestAge() >= ago {
			n++
		}
	}
	return n
}

func newSilence(node string, began, ended time.Duration) Silence {
	out := Silence{Node: node, BeganAgoMS: began.Milliseconds()}
	if ended > 0 {
		out.EndedAgoMS = new(ended.Milliseconds())
	}
	return out
}
