package shard

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/kvd-io/kvd/shard/replica"
)

const (
	// keepCorruptFor is how long a corrupt file is kept for diagnosis.
	keepCorruptFor = 7 * 24 * time.Hour
	// incidentWindow is how long an incident is reported, and counts toward maxIncidents.
	incidentWindow = 24 * time.Hour
	// maxIncidents is how many incidents a node repairs within incidentWindow. After more, its disk is considered failed.
	maxIncidents = 2
	// sameIncidentWithin is the time within which corruption in the files of different shards counts as one incident.
	sameIncidentWithin = time.Minute

	incidentTimeLayout = "20060102T150405Z"
)

var corruptFilePattern = regexp.MustCompile(`^corrupt-shard-(\d+)-replica-(\d+)-(\d{8}T\d{6}Z)\.db$`)

// corruptFile is a data file that was moved out of its replica's directory.
type corruptFile struct {
	shard    uint32
	number   uint64    // number of the replica
	incident time.Time // in whole seconds; the same for all files of one incident
}

func (f corruptFile) name() string {
	return fmt.Sprintf("corrupt-shard-%d-replica-%d-%s.db", f.shard, f.number, f.incident.UTC().Format(incidentTimeLayout))
}

// parseCorruptFile is the inverse of corruptFile.name.
func parseCorruptFile(name string) (f corruptFile, ok bool) {
	match := corruptFilePattern.FindStringSubmatch(name)
	if match == nil {
		return f, false
	}
	shard, shardErr := strconv.ParseUint(match[1], 10, 32)
	number, numberErr := strconv.ParseUint(match[2], 10, 64)
	incident, timeErr := time.Parse(incidentTimeLayout, match[3])
	return corruptFile{uint32(shard), number, incident}, errors.Join(shardErr, numberErr, timeErr) == nil
}

// quarantine holds the node's corrupt data files. It is safe for concurrent use.
//
// Their names are the only durable record of corruption, so recording it takes one rename, which also works on a full
// disk. A replica awaits repair if it has a file here and no data file. Once it is repaired, the file is kept for
// diagnosis. If its space is needed earlier, an empty file takes its place, so that the incident still counts.
type quarantine struct {
	dir       *directory
	wallClock func() time.Time
	logger    *slog.Logger

	changing sync.Mutex // held while files are moved or removed

	mu            sync.Mutex        // guards the fields below; never held during disk access
	files         []corruptFile     // oldest first
	pending       map[uint32]error  // why each replica awaits repair, by shard
	needed        map[uint32]uint64 // for pending shards; see peerpb.IntegrityReply.needed_index
	startIncident time.Time         // the incident that this process has found in unverified files, or zero
}

func openQuarantine(n *Node) (*quarantine, error) {
	q := &quarantine{
		dir:       n.dir,
		wallClock: n.cfg.WallClock,
		logger:    n.logger,
		pending:   make(map[uint32]error),
		needed:    make(map[uint32]uint64),
	}
	entries, err := q.dir.fs.ReadDir(q.dir.path)
	if err != nil {
		return nil, fmt.Errorf("list corrupt files: %w", err)
	}

	for _, e := range entries {
		if f, ok := parseCorruptFile(e.Name()); ok {
			q.files = append(q.files, f)
		}
	}
	slices.SortStableFunc(q.files, func(a, b corruptFile) int { return a.incident.Compare(b.incident) })
	return q, nil
}

func (q *quarantine) path(f corruptFile) string { return filepath.Join(q.dir.path, f.name()) }

// list returns the files, oldest first.
func (q *quarantine) list() []corruptFile {
	q.mu.Lock()
	defer q.mu.Unlock()
	return slices.Clone(q.files)
}

// add moves the data file of a closed replica here. wasVerified is false if the corruption may predate the start of the node.
func (q *quarantine) add(shard uint32, wasVerified bool, cause error) error {
	q.changing.Lock()
	defer q.changing.Unlock()

	f := corruptFile{
		shard:    shard,
		number:   q.dir.identity.Load().ReplicaNumbers[shard],
		incident: q.incidentOf(shard, wasVerified),
	}
	dataFile := replica.StorePath(q.dir.path, shard)
	err := q.dir.fs.Rename(dataFile, q.path(f))
	if err == nil {
		err = errors.Join(q.dir.fs.SyncDir(q.dir.path), q.dir.fs.SyncDir(filepath.Dir(dataFile)))
	}
	if err != nil {
		return fmt.Errorf("%w; %s could not be moved aside: %w", cause, dataFile, err)
	}
	q.logger.Error("replica is corrupt and has stopped serving", "shard", shard, "moved_to", q.path(f), "error", cause)

	q.mu.Lock()
	defer q.mu.Unlock()
	q.files = append(q.files, f)
	q.pending[shard] = fmt.Errorf("%w; moved %s to %s", cause, dataFile, q.path(f))
	if !wasVerified {
		q.startIncident = f.incident
	}
	return nil
}

// incidentOf returns the incident to which newly found corruption belongs. One power loss can corrupt the files of many
// shards, which are then found one after the other.
func (q *quarantine) incidentOf(shard uint32, wasVerified bool) time.Time {
	q.mu.Lock()
	defer q.mu.Unlock()
	now := q.wallClock().Truncate(time.Second)
	if len(q.files) == 0 {
		return now
	}

	last := q.files[len(q.files)-1].incident
	sameCause := now.Sub(last).Abs() < sameIncidentWithin || (!wasVerified && last.Equal(q.startIncident))
	recurred := slices.ContainsFunc(q.files, func(f corruptFile) bool { return f.shard == shard && f.incident.Equal(last) })
	switch {
	case sameCause && !recurred:
		return last
	case !now.After(last): // the clock may have been set back
		return last.Add(time.Second)
	}
	return now
}

// awaitsRepair reports whether a shard's closed replica lacks its data file because it was corrupt. It checks the disk,
// where an operator may have restored the file.
func (q *quarantine) awaitsRepair(shard uint32) bool {
	number := q.dir.identity.Load().ReplicaNumbers[shard]
	var newest *corruptFile
	for _, f := range q.list() {
		if f.shard == shard && f.number == number {
			newest = &f
		}
	}

	missing := false
	if newest != nil {
		_, err := q.dir.fs.Stat(replica.StorePath(q.dir.path, shard))
		missing = errors.Is(err, fs.ErrNotExist)
	}

	q.mu.Lock()
	defer q.mu.Unlock()
	switch {
	case !missing:
		delete(q.pending, shard)
		delete(q.needed, shard)
	case q.pending[shard] == nil:
		q.pending[shard] = fmt.Errorf("shard %d: its data file is corrupt, and was moved to %s", shard, q.path(*newest))
	}
	return missing
}

// pendingShards returns the shards whose replicas await repair, in ascending order.
func (q *quarantine) pendingShards() []uint32 {
	q.mu.Lock()
	defer q.mu.Unlock()
	return slices.Sorted(maps.Keys(q.pending))
}

// cause returns why a shard's replica awaits repair, or nil if it does not.
func (q *quarantine) cause(shard uint32) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.pending[shard]
}

// dropPending records that a shard's replica no longer awaits repair.
func (q *quarantine) dropPending(shard uint32) {
	q.mu.Lock()
	defer q.mu.Unlock()
	delete(q.pending, shard)
	delete(q.needed, shard)
}

// setNeededIndex records the log entry that a file must include to repair a shard's replica.
func (q *quarantine) setNeededIndex(shard uint32, index uint64) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.needed[shard] = index
}

// neededIndex returns the argument of setNeededIndex, or 0.
func (q *quarantine) neededIndex(shard uint32) uint64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.needed[shard]
}

// recent returns the files of the incidents within incidentWindow, oldest first.
func (q *quarantine) recent() []corruptFile {
	return slices.DeleteFunc(q.list(), func(f corruptFile) bool { return q.wallClock().Sub(f.incident) > incidentWindow })
}

// recentRepairs is recent without the files of replicas that still await repair.
func (q *quarantine) recentRepairs() []corruptFile {
	return slices.DeleteFunc(q.recent(), func(f corruptFile) bool { return q.cause(f.shard) != nil })
}

// recentIncidents returns the number of incidents within incidentWindow.
func (q *quarantine) recentIncidents() int {
	return len(slices.CompactFunc(q.recent(), func(a, b corruptFile) bool { return a.incident.Equal(b.incident) }))
}

// prune bounds the space of the files: it keeps only the newest of each shard, for keepCorruptFor, and none if the disk
// is low on space. It never touches a shard for which mayBeLastCopy returns true.
func (q *quarantine) prune(lowSpace bool, mayBeLastCopy func(shard uint32) bool) {
	q.changing.Lock()
	defer q.changing.Unlock()

	files := q.list()
	for i, f := range files {
		expired := q.wallClock().Sub(f.incident) > keepCorruptFor
		superseded := slices.ContainsFunc(files[i+1:], func(later corruptFile) bool { return later.shard == f.shard })
		isDue := expired || superseded || lowSpace
		if !isDue || mayBeLastCopy(f.shard) {
			continue
		}
		if err := q.discard(f, expired); err != nil {
			q.logger.Warn("failed to delete a corrupt data file", "file", q.path(f), "error", err)
		}
	}
}

// discard deletes a file. Unless it has expired, an empty one takes its place. Truncating it would also truncate its hard links.
func (q *quarantine) discard(f corruptFile, expired bool) error {
	info, err := q.dir.fs.Stat(q.path(f))
	exists := err == nil
	if !expired && (!exists || info.Size() == 0) {
		return nil
	}
	if exists {
		if err := q.dir.fs.Remove(q.path(f)); err != nil {
			return err
		}
		q.logger.Info("deleted a corrupt data file that was kept for diagnosis", "file", q.path(f))
	}

	if !expired {
		empty, err := q.dir.fs.OpenFile(q.path(f), os.O_CREATE|os.O_WRONLY, 0o600)
		if err != nil {
			return err
		}
		return empty.Close()
	}

	q.mu.Lock()
	defer q.mu.Unlock()
	q.files = slices.DeleteFunc(q.files, func(other corruptFile) bool { return other == f })
	return nil
}
