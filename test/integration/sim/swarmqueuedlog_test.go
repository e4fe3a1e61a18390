package sim

import (
	"context"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/shard"
)

const (
	pathPipelined       = "several entries in flight"
	pathCommittedQueued = "committed entry still queued on a follower"
)

// With volatile-disks, every crash is a power cut for the log. A cut rarely hits the one replica whose copy counts, so the
// feature also checks throughout that none could lose a committed entry.
var _ = registerFeatures(feature{
	name:       "volatile-disks",
	percent:    60,
	uses:       nodeLog,
	constant:   true,
	background: true,
	paths:      []string{pathPipelined, pathCommittedQueued},
	configure:  func(s *swarm) { s.config.LoseUnsyncedWrites = true },
	start:      func(s *swarm) { s.duringFaults(s.monitorDurability) },
})

func (s *swarm) monitorDurability(ctx context.Context) {
	for sleepFor(ctx, monitorInterval) {
		for _, leader := range s.nodes.leaders() {
			if err := s.checkCommitIsDurable(leader); err != nil {
				s.report(fmt.Errorf("shard %d at %v: %w", leader.ID(), s.recorder.Elapsed(), err))
				return
			}
		}
	}
}

// checkCommitIsDurable checks that the leader has synced what it has committed, and that no majority without it could
// elect a leader. A sole voter commits its first promotion alone, but the replicas that lack that entry cannot stand.
func (s *swarm) checkCommitIsDurable(leader *shard.Replica) error {
	status, voters := leader.Group().Status(), leader.Group().Voters()
	if status.LastIndex < status.CommitIndex && leader.IsLeader() {
		return fmt.Errorf("entry %d is committed before the leader has synced it", status.CommitIndex)
	}
	if last, _ := leader.Log().LastIndex(); last > status.CommitIndex+1 {
		s.reached(pathPipelined)
	}

	var lacking []string
	hasCandidate := false
	for _, n := range s.nodes.list() {
		r, ok := shardNodeOf(n).Replica(leader.ID())
		if !ok || !slices.Contains(voters, r.Member()) {
			continue
		}
		own := r.Group().Status()
		if own.LastIndex < status.CommitIndex {
			lacking = append(lacking, n.Name())
			hasCandidate = hasCandidate || slices.Contains(r.Group().Voters(), r.Member())
		}
		if own.LastIndex < own.CommitIndex {
			s.reached(pathCommittedQueued)
		}
	}
	if hasCandidate && len(lacking) > len(voters)/2 {
		return fmt.Errorf("entry %d is committed before any of %v has synced it", status.CommitIndex, lacking)
	}
	return nil
}
