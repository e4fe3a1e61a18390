package diagnostics

import (
	"cmp"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
)

// findSilences returns when nodes were unreachable for most of the others that answer now. A majority is needed because
// a node that was cut off reports all others as unreachable.
func findSilences(all []client.NodeMetrics) []Silence {
	found := []Silence{}
	for _, of := range all {
		var reports []client.Outage // by all others
		for _, by := range all {
			for _, s := range by.Silences {
				if s.Node == of.Node {
					reports = append(reports, s)
				}
			}
		}
		slices.SortFunc(reports, func(a, b client.Outage) int { return cmp.Compare(b.Began, a.Began) })
		for len(reports) > 0 {
			one, ended, same := reports[0], reports[0].Ended, 0
			for _, s := range reports {
				if s.Began < ended { // times are ages, so this one began after the silence had ended
					break
				}
				ended, same = min(ended, s.Ended), same+1
			}
			reports = reports[same:]
			if 2*same > countObservers(all, of.Node, one.Began) {
				found = append(found, newSilence(one.Node, one.Began, ended))
			}
		}
	}
	return found
}

// countObservers returns how many nodes, of those that answer now, were already watching another node at a given time
// ago.
func countObservers(all []client.NodeMetrics, of string, ago time.Duration) (n int) {
	for i := range all {
		by := (*nodeSamples)(&all[i])
		if by.Node != of && by.Err == nil && by.oldestAge() >= ago {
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
