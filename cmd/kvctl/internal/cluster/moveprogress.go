package cluster

import (
	"cmp"
	"context"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/notify"
)

// pollInterval is how often a waiting command polls the cluster for progress.
const pollInterval = 500 * time.Millisecond

// moveLines returns the progress lines for the pending moves.
func moveLines(open []client.Move) []cli.ProgressLine {
	var lines []cli.ProgressLine
	for _, m := range mergeWaitingMoves(open) {
		l := cli.ProgressLine{
			Text:     moveText(m),
			State:    moveRoute(m) + m.Doing + m.Why,
			DoneText: moveDoneText(m),
			Subject:  shardText(m.Shard),
		}

		// During an election, the plan has only a placeholder for the shard.
		noRoute := m.From == "" && m.To == "" && m.ToShard == 0
		l.Unknown = noRoute && m.Slots == 0 && m.Of == 0
		if m.ToShard == severalShards || l.Unknown {
			l.DoneText = ""
		}
		if m.Copied < m.Of && m.Why == "" {
			l.Amount = l.Text
		}
		lines = append(lines, l)
	}

	// Moves that were merged into another line are still running.
	for _, m := range slotMoves(open) {
		lines = append(lines, cli.ProgressLine{DoneText: moveDoneText(m)})
	}
	return lines
}

func moveDoneText(m client.Move) string {
	if m.ToShard != 0 {
		return moveRoute(m) + "  done"
	}
	// Prefer the source node, because the destination may change during the move.
	return shardText(m.Shard) + "  " + cmp.Or(m.From, m.To) + "  done"
}

// unreachableLines returns a progress line for each unreachable node.
func unreachableLines(nodes []client.Member) []cli.ProgressLine {
	lines := make([]cli.ProgressLine, len(nodes))
	for i, n := range nodes {
		lines[i] = cli.ProgressLine{Text: unreachableText(n), Amount: n.Note, DoneText: n.ID + " is reachable again"}
	}
	return lines
}

// waitForNextPoll sleeps for pollInterval. It returns an error if ctx is done first.
func waitForNextPoll(ctx context.Context) error { return notify.Pause(ctx, pollInterval) }
