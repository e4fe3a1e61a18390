package samples

import (
	"slices"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// maxOutages bounds the number of past outages that are kept. The oldest are dropped first.
const maxOutages = 100

// outages records when other nodes were unreachable.
type outages struct {
	ongoingSince map[string]time.Time // start time of each ongoing outage
	ended        []outage             // outages of the last hour, ordered by end time
}

// outage is a period during which a node was unreachable.
type outage struct {
	node       string
	began, end time.Time
}

// update records which nodes are currently unreachable.
func (s *outages) update(unreachable []string, now time.Time) {
	if s.ongoingSince == nil {
		s.ongoingSince = map[string]time.Time{}
	}

	for _, node := range unreachable {
		if _, known := s.ongoingSince[node]; !known {
			s.ongoingSince[node] = now
		}
	}
	for node, began := range s.ongoingSince {
		if !slices.Contains(unreachable, node) {
			delete(s.ongoingSince, node)
			s.ended = append(s.ended, outage{node: node, began: began, end: now})
		}
	}

	s.ended = slices.DeleteFunc(s.ended, func(old outage) bool { return now.Sub(old.end) > MaxSamples*Interval })
	s.ended = s.ended[max(0, len(s.ended)-maxOutages):]
}

// read returns all outages, with times in milliseconds before now. EndedMs is 0 only for an ongoing outage.
func (s *outages) read(now time.Time) (out []*kvdpb.Silence) {
	for _, old := range s.ended {
		out = append(out, &kvdpb.Silence{
			Node:    old.node,
			BeganMs: uint64(now.Sub(old.began).Milliseconds()),
			EndedMs: max(1, uint64(now.Sub(old.end).Milliseconds())),
		})
	}
	for node, began := range s.ongoingSince {
		out = append(out, &kvdpb.Silence{Node: node, BeganMs: uint64(now.Sub(began).Milliseconds())})
	}
	return out
}
