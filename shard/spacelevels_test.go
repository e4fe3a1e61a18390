package shard

import "testing"

// TestSpaceLevels: a disk that fills up goes through all levels, and takes new data again only when it has clearly more
// space than when it was full.
func TestSpaceLevels(t *testing.T) {
	const reserve = 64 << 20
	eighths := func(now, later, worst int64) freeSpace {
		return freeSpace{now: now * reserve / 8, later: later * reserve / 8, worst: worst * reserve / 8}
	}

	current := spaceEnough
	for i, step := range []struct {
		free freeSpace
		want spaceLevel
	}{
		{eighths(24, 16, 12), spaceEnough},
		{eighths(24, 15, 12), spaceLow},
		{eighths(24, 16, 11), spaceLow},
		{eighths(7, 16, 12), spaceLow}, // others have filled the disk, and the data files have free pages
		{eighths(9, 8, 4), spaceLow},
		{eighths(9, 7, 6), diskFull},
		{eighths(9, 9, 6), diskFull}, // not clearly more than when it became full
		{eighths(9, 10, 4), diskFull},
		{eighths(9, 10, 5), spaceLow},
		{eighths(9, 10, 3), diskFull},
		{eighths(9, 10, 2), diskFull},
		{eighths(9, 10, 1), reserveExhausted},
		{eighths(9, 10, 4), diskFull},
		{eighths(24, 16, 12), spaceEnough},
	} {
		current = step.free.level(reserve, current)
		if current != step.want {
			t.Fatalf("step %d: the level is %d, want %d", i, current, step.want)
		}
	}
}

// TestThresholdsFall: the thresholds of each metric are in the order in which a disk that fills up falls below them.
func TestThresholdsFall(t *testing.T) {
	for figure, thresholds := range map[string][]reserveMultiple{
		"now":   {touchedThreshold, trimLogsThreshold, freePagesThreshold, checkpointThreshold, raftThreshold},
		"later": {lowThresholdLater, refillThresholdLater, fullThresholdLater},
		"worst": {lowThresholdWorst, refillThresholdWorst, fullThresholdWorst, exhaustedThresholdWorst, blockedThresholdWorst},
	} {
		for i := range thresholds[1:] {
			if thresholds[i] <= thresholds[i+1] {
				t.Errorf("%s: threshold %d is %v, and the next one %v", figure, i, thresholds[i], thresholds[i+1])
			}
		}
	}
}
