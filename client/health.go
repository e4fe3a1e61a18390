package client

import (
	"context"
	"errors"
	"fmt"
)

// Health describes the availability of a cluster and its problems.
type Health struct {
	// Healthy is true if all nodes are alive and ready, no shard is unavailable, and the feature level is high enough.
	Healthy bool
	// Serving is true if every shard with slots has a leader that this client can reach.
	Serving bool
	// Problems has one line for each problem.
	Problems []string
	Status   Status
}

// Health derives the health of the cluster from its Status. It returns the same errors as Status.
func (a *Admin) Health(ctx context.Context) (Health, error) {
	st, err := a.Status(ctx)
	if err != nil {
		return Health{}, &Error{Op: "health", Err: errors.Unwrap(err)}
	}

	h := Health{Serving: true, Status: st}
	for _, n := range st.Nodes {
		switch {
		case !n.Alive:
			h.Problems = append(h.Problems, fmt.Sprintf("node %s is unreachable: %v", n.ID, n.Err))
		case n.NotReady != "":
			h.Problems = append(h.Problems, fmt.Sprintf("node %s is not ready: %s", n.ID, n.NotReady))
		}
	}
	for _, s := range st.Shards {
		if s.Unavailable() {
			h.Serving = false
			h.Problems = append(h.Problems, s.leaderProblem())
		}
	}

	if st.MigrationStep != "" {
		h.Problems = append(h.Problems, st.MigrationStep)
	}

	h.Healthy = len(h.Problems) == 0
	return h, nil
}

// Unavailable reports whether the shard has slots or is receiving some, but has no reachable leader. Slots move to a new shard only
// once it has a leader. If it then loses quorum during a handover, no shard serves them, although the map still names their source.
func (s *ShardStatus) Unavailable() bool { return s.Leader == "" && (s.Slots > 0 || s.Receiving) }

// leaderProblem describes why the shard has no reachable leader.
func (s *ShardStatus) leaderProblem() string {
	unreachable := 0
	for _, r := range s.Replicas {
		if r.Role == "" {
			unreachable++
		}
	}

	switch {
	case s.Named != "":
		return fmt.Sprintf("shard %d: its leader %s is unreachable from this client", s.ID, s.Named)
	case unreachable == len(s.Replicas):
		return fmt.Sprintf("shard %d: all its nodes are unreachable; if they are permanently lost, see 'kvctl recover'", s.ID)
	}
	return fmt.Sprintf("shard %d has no leader", s.ID)
}
