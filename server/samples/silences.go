package samples

import (
	"slices"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// maxSilences bounds the number of past outages that are kept. The oldest are dropped first.
const maxSilences = 100

// silences records when other nodes were unreachable.
type silences struct {
	ongoingSince map[string]time.Time // start time of each ongoing outage
	ended        []silence            // outages of the last hour, ordered by end time
}

// silence is a period during which a node was unreachable.
type silence struct {
	node       string
	began, end time.Time
}

// update records which nodes are currently unreachable.
func (s *silences) update(unreachable []string, now time.Time) {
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
			s.ended = append(s.ended, silence{node: node, began: began, end: now})
		}
	}

	s.ended = slices.DeleteFunc(s.ended, func(old silence) bool { return now.Sub(old.end) > MaxSamples*Interval })
	s.ended = s.ended[max(0, len(s.ended)-maxSilences):]
}

// read returns all outages, with times in milliseconds before now. EndedMs is 0 only for an ongoing outage.
func (s *silences) read(now time.Time) (out []*kvdpb.Silence) {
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
