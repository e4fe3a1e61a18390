package shard

// The reserve is disk space that stays free of new data, so that a full disk can be emptied again. It is for the log, for
// checkpoints of deletes, and for copies of data files that make them smaller.
//
// The reserve is only computed, and a checkpoint estimates its size before it writes. A ballast file, as in CockroachDB,
// would be simpler. But deletes must also help if another process has filled the disk, and a prototype with such a file
// failed the test of that promise, TestDeletedInMemoryNeedsNoSpace in package store.
const (
	// The reserve is 1/reserveDivisor of the disk, but between minReserve and maxReserve, and at most 1/maxReserveDivisor.
	reserveDivisor    = 16
	minReserve        = 32 << 20
	maxReserve        = 1 << 30
	maxReserveDivisor = 4
)

// reserveOf returns the reserve of a disk with this size.
func reserveOf(total int64) int64 {
	return min(max(total/reserveDivisor, minReserve), maxReserve, total/maxReserveDivisor)
}

// raftReserveOf returns the part of a reserve that is never for data; see raftThreshold.
func raftReserveOf(reserve int64) int64 { return min(raftThreshold.bytes(reserve), maxRaftReserve) }

// spaceLevel is how much space a node's disk has for data.
type spaceLevel int

// Levels, from the most to the least space. Each has the effects of those before it.
const (
	spaceEnough spaceLevel = iota
	// spaceLow: shards with a replica here accept no slots of other shards. Their new data waits for replicas that are far
	// behind, because later their disks could not hold both a snapshot and the data file.
	spaceLow
	// diskFull: the replicas here accept no new data. A shard continues without them if a majority of its replicas has space,
	// and rejects new data otherwise.
	diskFull
	// reserveExhausted: leaders on this node reject new data even if a majority has space, until another node leads.
	reserveExhausted
)

// reserveMultiple is an amount of disk space, as a multiple of the reserve.
type reserveMultiple float64

// bytes returns the amount in bytes.
func (r reserveMultiple) bytes(reserve int64) int64 { return int64(float64(r) * float64(reserve)) }

// Thresholds of free space, in the order in which a filling disk crosses them. The suffix of a name says what is compared:
//
//   - No suffix: what is currently free.
//   - Later: what will be free after the next checkpoints, including free pages in the data files.
//   - Worst: the least that may be free while they are written. They temporarily need additional space.
const (
	// Below lowThresholdLater or lowThresholdWorst, the level is spaceLow.
	lowThresholdLater reserveMultiple = 2
	lowThresholdWorst reserveMultiple = 3.0 / 2

	// A full disk accepts new data again above refillThresholdLater and refillThresholdWorst. They are higher than
	// fullThresholdLater and fullThresholdWorst for hysteresis, so that the level does not flap with each checkpoint.
	refillThresholdLater reserveMultiple = 5.0 / 4
	// Below fullThresholdLater, the level is diskFull: more data would use up the reserve.
	fullThresholdLater reserveMultiple = 1
	// Below touchedThreshold, the reserve is in use. Then, and at diskFull, the node frees space: its shards keep only a
	// short history, and its logs no entries that only this node needs.
	touchedThreshold     reserveMultiple = 1
	refillThresholdWorst reserveMultiple = 5.0 / 8
	// Below fullThresholdWorst, the level is diskFull even if the checkpoints will free space, because they might not fit.
	fullThresholdWorst reserveMultiple = 1.0 / 2
	// Below trimLogsThreshold, the logs drop entries that followers need, too. These followers then get a snapshot.
	trimLogsThreshold reserveMultiple = 1.0 / 2
	// Below stalledThresholdWorst, a full disk rejects data for a shard that has space on a majority of its disks, even if the
	// shard is stalled. The remainder is kept for a snapshot, from which the replica can catch up.
	stalledThresholdWorst reserveMultiple = 1.0 / 2

	// Below freePagesThreshold, free pages in the data files do not count as space any more, because the log cannot use
	// them.
	freePagesThreshold reserveMultiple = 3.0 / 8
	// Below fullThresholdLog on the log's disk, the level is at least diskFull. That matters only if the log has a disk of its own,
	// because a shared disk has reached this level by then.
	fullThresholdLog = freePagesThreshold

	// Below exhaustedThresholdWorst, the level is reserveExhausted.
	exhaustedThresholdWorst reserveMultiple = 1.0 / 4
	// Checkpoints and snapshots leave checkpointThreshold to the log, because deletes have to be in the log first.
	checkpointThreshold reserveMultiple = 1.0 / 4
	// Below blockedThresholdWorst, a full disk rejects data for all shards. It is lower than exhaustedThresholdWorst, because
	// data that a leader has just accepted would otherwise block its shard. An entry that a stalled shard needs to make
	// progress is accepted even below stalledThresholdWorst and blockedThresholdWorst; see AdmitEntry.
	blockedThresholdWorst reserveMultiple = 3.0 / 16

	// The last space is never for data: half of it is for deletes, the other half for Raft's terms, votes and
	// configurations. It is raftThreshold, but at most maxRaftReserve.
	raftThreshold  reserveMultiple = 1.0 / 8
	maxRaftReserve int64           = 4 << 20 // bytes
)

// freeSpace holds the values that are compared with the thresholds, in bytes.
type freeSpace struct {
	now   int64
	later int64 // after the next checkpoints
	worst int64 // minimum while they are being written
}

// level returns the level of a disk with this reserve. prev is its previous level.
func (f freeSpace) level(reserve int64, prev spaceLevel) spaceLevel {
	belowRefill := f.worst < refillThresholdWorst.bytes(reserve) || f.later < refillThresholdLater.bytes(reserve)
	switch {
	case f.worst < exhaustedThresholdWorst.bytes(reserve):
		return reserveExhausted
	case f.worst < fullThresholdWorst.bytes(reserve), f.later < fullThresholdLater.bytes(reserve):
		return diskFull
	case prev >= diskFull && belowRefill:
		return diskFull
	case f.now < touchedThreshold.bytes(reserve),
		f.worst < lowThresholdWorst.bytes(reserve),
		f.later < lowThresholdLater.bytes(reserve):
		return spaceLow
	}
	return spaceEnough
}

// bytesUntilFull returns how many bytes can be written before the level may become diskFull.
func (f freeSpace) bytesUntilFull(reserve int64) int64 {
	return min(
		f.worst-fullThresholdWorst.bytes(reserve),
		f.later-fullThresholdLater.bytes(reserve),
		f.now-freePagesThreshold.bytes(reserve),
	)
}
