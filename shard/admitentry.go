package shard

import (
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/store/vfs"
)

// entryCopies is the approximate worst-case space amplification of an entry: it is in the log and, during a checkpoint, in
// the data file.
const entryCopies = 4

// stallTimeout is how long a shard must go without a commit to be considered stalled.
const stallTimeout = time.Second

// maxCleanupEntryBytes applies to shards that accept no new data. Entries up to this size are assumed to be cleanup
// writes, and are admitted without waiting for the shard to stall. The leader bounds these writes: see AdmitCleanup.
const maxCleanupEntryBytes = 8 << 10

// CountWrite records that a local replica is about to write an entry of the given size. before is the size of the
// unwritten entries that precede it. The disk may fill up between two periodic checks, so CountWrite
// triggers a check when it could be nearly full.
func (d *disk) CountWrite(bytes, before int) {
	remaining := d.bytesUntilCheck.Add(-int64(bytes * entryCopies))
	if remaining <= 0 && d.fullReason() == "" {
		d.checkFreeSpace(before + bytes)
		notify.Wake(d.notifySoon)
	}
}

// AdmitEntry returns nil if the disk has space for an entry from the leader of a shard, and ErrNoSpace otherwise. before
// is the size of the unwritten entries before it, and pending is the entry's index, or 0 if a majority has it
// already.
//
// While the disk is nearly full, the replica rejects new data and the others continue without it. So the reserve is left
// for what frees space: entries that delete, checkpoints, and a snapshot once the shard has become small enough.
//
// The exception is a stalled shard, whose data may use the reserve. Either the other replicas cannot commit without
// this one, and then the leader accepts no more new data. Or no more entries come, and deletes may be waiting behind
// the data.
//
// On a nearly full disk, the first matching row says how much space an entry must leave free (see spacelevels.go). A
// log on a disk of its own must leave the same share of that disk's reserve:
//
//	it adds no data                                         half of Raft's reserve
//	it is uncommitted, and a cleanup or stalling its shard  Raft's reserve
//	its shard is the meta shard, or rejects new data        blockedThresholdWorst, after the data files have grown
//	its shard is committing without this replica            always rejected
//	otherwise                                               stalledThresholdWorst, after the data files have grown
func (d *disk) AdmitEntry(shard uint32, entry []byte, before int, pending uint64) error {
	d.CountWrite(len(entry), before)
	limits, reason := d.limits.Load(), d.fullReason()
	if limits == nil || reason == "" {
		return nil
	}

	var e logpb.Entry
	if err := fsm.Decode(entry, &e); err != nil {
		return nil //nolint:nilerr // the state machine reports what is wrong with the entry
	}

	minFree := func(reserve int64) int64 { return raftReserveOf(reserve) / 2 }
	var growth int64 // of the data files
	r, hosted := d.replicas.get(shard)
	stalled := hosted && r.SinceCommit() >= stallTimeout
	uncommitted := pending > 0
	rejectsNewData := limits.newDataErrs[shard] != nil
	isCleanup := rejectsNewData && len(entry) <= maxCleanupEntryBytes
	needsThisReplica := shard == MetaShard || rejectsNewData
	stalledOnThisReplica := stalled && needsThisReplica

	switch {
	case !slices.ContainsFunc(e.Groups, replica.AddsData):
	// Entries that add no data get the lowest threshold.
	case uncommitted && isCleanup:
		minFree = raftReserveOf
	case uncommitted && (stalledOnThisReplica || d.stalledByRejection(shard, pending)):
		minFree = raftReserveOf // the shard waits for this entry, and perhaps for deletes behind it
	default:
		minFree = blockedThresholdWorst.bytes
		if !needsThisReplica {
			if hosted && !stalled {
				d.recordRejection(shard, pending)
				return fmt.Errorf("%w: %s; shard %d continues without its replica on that node", ErrNoSpace, reason, shard)
			}
			minFree = stalledThresholdWorst.bytes
		}
		growth = d.maxFileGrowth(shard, before+len(entry))
	}

	lacksSpace := func(dir string, needed int64) bool {
		free, total, known := vfs.Space(d.files, dir)
		return known && free-needed < minFree(reserveOf(total))
	}
	logBytes := int64(before + len(entry))
	if lacksSpace(d.dir, logBytes+growth) || lacksSpace(d.logDir, logBytes) {
		d.recordRejection(shard, pending)
		return fmt.Errorf("%w: %s, which is reserved for checkpoints", ErrNoSpace, reason)
	}
	return nil
}

// maxFileGrowth returns how much all data files may grow if a shard gets entryBytes of further entries.
func (d *disk) maxFileGrowth(shard uint32, entryBytes int) (total int64) {
	for _, r := range d.replicas.all() {
		growth, _ := r.Store().EstimateGrowth()
		if r.ID() == shard {
			growth += int64(entryBytes * entryCopies)
		}
		total += max(growth, 0)
	}
	return total
}

// rejectedEntry is an uncommitted entry that this node has rejected.
type rejectedEntry struct {
	index uint64
	since time.Time
}

// recordRejection records that this node has rejected an entry of a shard. index is 0 if a majority has the entry.
func (d *disk) recordRejection(shard uint32, index uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.rejected[shard].index != index {
		d.rejected[shard] = rejectedEntry{index: index, since: time.Now()}
	}
}

// stalledByRejection reports whether the shard is stalled because this node rejects the entry.
func (d *disk) stalledByRejection(shard uint32, index uint64) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	rejected := d.rejected[shard]
	return rejected.index == index && time.Since(rejected.since) >= stallTimeout
}
