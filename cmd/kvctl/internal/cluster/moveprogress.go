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

// moveLines returns the lines for moves.
func moveLines(open []client.Move) []cli.ProgressLine {
	var lines []cli.ProgressLine
	for _, m := range mergeWaitingMoves(open) {
		l := cli.ProgressLine{Text: moveText(m), State: moveRoute(m) + m.Doing + m.Why, DoneText: moveDoneText(m)}
		l.Subject = shardText(m.Shard)
		// During an election, the plan has only a placeholder for the shard.
		l.Unknown = m.From == "" && m.To == "" && m.ToShard == 0 && m.Slots == 0 && m.Of == 0
		if m.ToShard == severalShards || l.Unknown {
			l.DoneText = ""
		}
		if m.Copied < m.Of && m.Why == "" {
			l.Amount = l.Text
		}
		lines = append(lines, l)
	}
	for _, m := range slotMoves(open) { // moves that were merged into another line are still running
		lines = append(lines, cli.ProgressLine{DoneText: moveDoneText(m)})
	}
	return lines
}

func moveDoneText(m client.Move) string {
	if m.ToShard != 0 {
		return moveRoute(m) + "  done"
	}
	return shardText(m.Shard) + "  " + cmp.Or(m.From, m.To) + "  done" // without the new node, which may change during the move
}

// unreachableLines returns the lines for unreachable nodes.
func unreachableLines(nodes []client.Member) []cli.ProgressLine {
	lines := make([]cli.ProgressLine, len(nodes))
	for i, n := range nodes {
		lines[i] = cli.ProgressLine{Text: unreachableText(n), Amount: n.Note, DoneText: n.ID + " is reachable again"}
	}
	return lines
}

// waitForNextPoll waits for pollInterval, or returns the error of ctx if that ends first.
func waitForNextPoll(ctx context.Context) error { return notify.Pause(ctx, pollInterval) }
