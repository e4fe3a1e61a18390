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

// mergeWaitingMoves merges slot moves that are waiting for the same reason into one line. There can be many, because a new
// shard receives slots from every other shard.
func mergeWaitingMoves(open []client.Move) (merged []client.Move) {
	index := make(map[[2]string]int) // by reason and cause: the index in merged
	for _, m := range open {
		isWaitingSlotMove := m.ToShard != 0 && m.Why != ""
		if !isWaitingSlotMove {
			merged = append(merged, m)
			continue
		}

		key := [2]string{m.Why, m.Cause}
		i, ok := index[key]
		if !ok {
			index[key] = len(merged)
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

// slotsText summarizes slot moves, as in "5461 slots (1.4 GiB)".
func slotsText(moves []client.Move) string {
	var slots int
	var bytes uint64
	for _, m := range moves {
		slots += m.Slots
		bytes += m.Of
	}
	if bytes == 0 {
		return cli.CountText(slots, "slot")
	}
	return fmt.Sprintf("%s (%s)", cli.CountText(slots, "slot"), cli.BytesText(bytes))
}

// remainingSlotsText summarizes the slot moves and estimates the remaining time, as in "total: 5461 slots (1.4 GiB), 4m
// left". It returns "" if no slots are moving.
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
		timeLeft := time.Duration(bytesLeft / bytesPerSecond * float64(time.Second))
		text += fmt.Sprintf(", %s left", cli.ShortDurationText(timeLeft))
	}
	return text
}
