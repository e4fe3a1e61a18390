package replica

import (
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/logpb"
)

// pacer batches the steps of two-phase commit. The transactions of one entry return for their next step about one entry later,
// from several shards and at slightly different times. Without a pause, the first to arrive would get an entry of its own.
//
// So after an entry with n prepares and decisions, further steps wait for (1 - 1/n) of its duration. A lone transaction causes no
// pause, and any other reason for an entry ends it. Under load, this saves about a third of the entries.
type pacer struct {
	pauses   atomic.Int32 // number of running pauses
	lastTook atomic.Int64 // duration of the last entry
}

// noteEntry starts the pause after an entry that has taken the given time. wake is signalled at its end.
func (p *pacer) noteEntry(batch []*proposal, took time.Duration, wake chan struct{}) {
	previous := time.Duration(p.lastTook.Swap(int64(took)))
	usual := min(took, previous) // a single stall causes no long pause

	steps := 0
	for _, prop := range batch {
		if prop.urgency == paced {
			steps += awaitedSteps(prop.group)
		}
	}
	if steps <= 1 {
		return
	}

	p.pauses.Add(1)
	time.AfterFunc(usual-usual/time.Duration(steps), func() {
		p.pauses.Add(-1)
		notify.Wake(wake)
	})
}

// minUrgency returns how urgent a group has to be to get an entry now.
func (p *pacer) minUrgency() urgency {
	if p.pauses.Load() > 0 {
		return immediate
	}
	return paced
}

// awaitedSteps counts the prepares and decisions in a group, which are the steps that clients wait for.
func awaitedSteps(g *logpb.Group) (n int) {
	for _, c := range g.Commands {
		if c.GetPrepare() != nil || c.GetTxn().GetDecide() != nil {
			n++
		}
	}
	return n
}
