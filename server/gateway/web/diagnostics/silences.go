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

// outageDetection is how long after a peer's last message a node begins to record its outage.
const outageDetection = 2 * time.Second

// Downtime is how long a node has been unreachable from its peers.
type Downtime struct {
	MS int64 `json:"ms"`
	// IsLowerBound is set if no reachable node has heard from the node since its own start.
	IsLowerBound bool `json:"at_least"`
}

// Duration returns the downtime.
func (d Downtime) Duration() time.Duration { return time.Duration(d.MS) * time.Millisecond }

func (d Downtime) String() string {
	if d.IsLowerBound {
		return "at least " + formatDuration(d.Duration())
	}
	return formatDuration(d.Duration())
}

// FindDowntime returns the time since any reachable node last heard from a node, or nil if one still hears it or none responds. Unlike
// client.Member.Heard, it needs no quorum, and survives a change or a restart of the meta shard's leader.
func FindDowntime(nodes []client.NodeMetrics, id string) *Downtime {
	var outages, uptimes []time.Duration
	for _, observer := range nodes {
		ongoing := slices.IndexFunc(observer.Silences, func(o client.Outage) bool { return o.Node == id && o.Ended == 0 })
		switch {
		case observer.Node == id || observer.Err != nil:
		case ongoing >= 0:
			outages = append(outages, observer.Silences[ongoing].Began+outageDetection)
		case slices.Contains(observer.NeverHeard, id):
			uptimes = append(uptimes, observer.Uptime)
		default:
			return nil
		}
	}

	switch {
	case len(outages) > 0:
		return &Downtime{MS: slices.Min(outages).Milliseconds()}
	case len(uptimes) > 0:
		return &Downtime{MS: slices.Max(uptimes).Milliseconds(), IsLowerBound: true}
	}
	return nil
}
