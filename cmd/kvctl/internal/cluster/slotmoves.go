package cluster

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// slotMoves returns the slot moves in open, omitting replica moves.
func slotMoves(open []client.Move) []client.Move {
	return slices.DeleteFunc(slices.Clone(open), func(m client.Move) bool { return m.ToShard == 0 })
}

// severalShards is the ToShard of a merged move to different shards.
const severalShards = math.MaxUint32

// mergeWaitingMoves merges moves of slots that wait for the same reason into one line. A new shard gets slots from all
// others, so there may be many such moves.
func mergeWaitingMoves(open []client.Move) (merged []client.Move) {
	index := make(map[string]int) // reason to index in merged
	for _, m := range open {
		i, ok := index[m.Why]
		if m.ToShard == 0 || m.Why == "" || !ok {
			if m.ToShard != 0 && m.Why != "" {
				index[m.Why] = len(merged)
			}
			merged = append(merged, m)
			continue
		}

		sum := &merged[i]
		sum.ToShard = severalShards
		sum.Slots += m.Slots
		sum.Copied += m.Copied
		sum.Of += m.Of
		sum.Since = max(sum.Since, m.Since)
	}
	return merged
}

// slotsText sums up moves of slots, as in "5461 slots with 1.4 GiB".
func slotsText(moves []client.Move) string {
	slots, bytes := 0, uint64(0)
	for _, m := range moves {
		slots, bytes = slots+m.Slots, bytes+m.Of
	}
	if bytes == 0 {
		return cli.CountText(slots, "slot")
	}
	return fmt.Sprintf("%s (%s)", cli.CountText(slots, "slot"), cli.BytesText(bytes))
}

// remainingSlotsText sums up the moves of slots with the estimated remaining time, as in "in all 5461 slots with 1.4
// GiB, 4m left". It is empty if no slots move.
func remainingSlotsText(open []client.Move) string {
	moves := slotMoves(open)
	if len(moves) == 0 {
		return ""
	}
	text := "total: " + slotsText(moves)
	var bytesPerSecond, bytesLeft float64
	for _, m := range moves {
		if m.Copied > 0 && m.Since >= time.Second {
			bytesPerSecond += float64(m.Copied) / m.Since.Seconds()
		}
		bytesLeft += float64(m.Of - min(m.Copied, m.Of))
	}
	if bytesPerSecond > 0 && bytesLeft > 0 {
		text += fmt.Sprintf(", %s left", cli.ShortDurationText(time.Duration(bytesLeft/bytesPerSecond*float64(time.Second))))
	}
	return text
}
