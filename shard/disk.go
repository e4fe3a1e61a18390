package shard

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/shard/hlc"
	"github.com/kvd-io/kvd/shard/planner"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/shard/transport"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/store/vfs"
)

const (
	// methodDiskFull notifies another node that the caller's disk is nearly full. The request is the reason, or empty
	// once the disk has space again.
	methodDiskFull uint8 = 7
	// methodDiskLow notifies another node that the caller's disk will soon be nearly full.
	methodDiskLow uint8 = 11

	// The node checks its disk again before writes at maxDiskSpeed could fill it. The interval is clamped to
	// [diskCheckIntervalMin, diskCheckIntervalMax].
	diskCheckIntervalMax  = time.Second
	diskCheckIntervalMin  = 20 * time.Millisecond
	fullDiskCheckInterval = 250 * time.Millisecond // while the disk is nearly full
	freeSpaceLogDelay     = 10 * time.Second       // how long the disk must have had space before that is logged
	maxDiskSpeed          = 1 << 30                // bytes per second
	// noticeTimeout bounds sending a notice, and noticeInterval is the time between two identical notices. noticeTTL is how
	// long a notice is valid. It is long because a busy host may delay many notices.
	noticeTimeout  = 300 * time.Millisecond
	noticeInterval = 250 * time.Millisecond
	noticeTTL      = 10 * time.Second
	maxNoticeBytes = 1 << 10

	// While the disk is full, a checkpoint that may grow its data file by more than maxDelayedCheckpoint is not delayed. The
	// actual growth may be far smaller.
	maxDelayedCheckpoint reserveMultiple = 1.0 / 8
	// maxBytesUntilCheck is how much this node may write before it checks the disk again. Other processes may use up
	// the rest at any time.
	maxBytesUntilCheck reserveMultiple = 1.0 / 2
	// unusablePages is the amount of free pages in the data files that is written off as fragmentation.
	unusablePages reserveMultiple = 1.0 / 2
)

// disk tracks the free space of this node's disk. Other nodes send notices about theirs. From both, updateLimits
// derives what the shards accept.
//
// Deleting keys needs disk space too, so new data has to be rejected while some is left: the reserve (see spacelevels.go).
// The current free space is not enough to decide that, because applied writes reach the data files only with the next
// checkpoint. Each check therefore has these steps:
//
//  1. projectSpace estimates the free space during and after the next checkpoints.
//  2. freeSpace.level turns the estimates into a spaceLevel, which becomes this node's notice.
//  3. updateLimits combines the notices of all nodes into limits for each shard.
//
// The next check is due after a delay that shrinks with the free space, or once bytesUntilCheck have been written.
type disk struct {
	node           string
	dir            string
	logDir         string // may be on a disk of its own
	files          vfs.FS
	declineLead    *declineReasons
	replicas       *replicas
	clusterMap     *mapView
	budget         *store.MemoryBudget
	catchUpBytes   int64  // Retention.CatchUpBytes
	farBehindBytes uint64 // lag beyond which a replica is far behind; see spaceLimits
	clock          *hlc.Clock
	transport      *transport.Transport
	alive          func(node string) bool
	handOver       func(ctx context.Context, r *Replica) error
	logger         *slog.Logger
	freeGauge      prometheus.Gauge
	fullGauge      prometheus.Gauge

	mu            sync.Mutex               // guards the fields below
	ownNotice     diskNotice               // state of this node's disk
	freeDataBytes uint64                   // free for slots and replicas that move here; see planner.Node
	notices       map[string]diskNotice    // last notice of each other node
	rejected      map[uint32]rejectedEntry // last rejected entry of each shard
	lagging       map[laggingReplica]lagProgress

	checkMu    sync.Mutex // held by checkFreeSpace; guards the following fields
	loggedFull bool       // the log says that the disk is nearly full
	lastFull   time.Time

	reserveUse reserveUse

	bytesUntilCheck atomic.Int64  // bytes that may be written before the next check; see CountWrite
	notifySoon      chan struct{} // signalled by CountWrite, so that watch notifies the other nodes

	limits      atomic.Pointer[spaceLimits] // nil while all disks have space
	reclaimSoon chan struct{}               // signalled while limits is set, and once after that

	// Used by watch only:
	lastNotice diskNotice // last notice sent; lastNotice.reportedAt is the time of the last notice with a reason
	lastSent   time.Time  // when lastNotice was sent
}

// diskNotice is the state of a node's disk.
type diskNotice struct {
	level      spaceLevel // peers report reserveExhausted as diskFull
	reason     string     // empty at spaceEnough
	reportedAt time.Time
}

func newDisk(n *Node, budget *store.MemoryBudget) *disk {
	d := &disk{
		node:           n.cfg.Node,
		dir:            n.cfg.Dir,
		logDir:         filepath.Join(n.cfg.Dir, raftlog.NodeLogDir),
		files:          n.cfg.FS,
		declineLead:    &n.declineLead,
		replicas:       &n.replicas,
		clusterMap:     n.clusterMap,
		budget:         budget,
		clock:          n.clock,
		transport:      n.transport,
		alive:          n.alive,
		handOver:       n.handOver,
		logger:         n.logger,
		catchUpBytes:   n.diskLimits.retention.CatchUpBytes,
		farBehindBytes: uint64(n.diskLimits.retention.LogBytes / 2),
		notices:        make(map[string]diskNotice),
		rejected:       make(map[uint32]rejectedEntry),
		lagging:        make(map[laggingReplica]lagProgress),
		reclaimSoon:    make(chan struct{}, 1),
		notifySoon:     make(chan struct{}, 1),
		freeGauge: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "kvd_disk_free_bytes",
			Help: "Free bytes on the data directory's disk, or on the log's own disk while only that is nearly full.",
		}),
		fullGauge: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "kvd_disk_nearly_full",
			Help: "1 while the disk of the data directory or of its log is too full to accept new data.",
		}),
	}

	// The metrics may be read before the first check, and 0 would look like a full disk.
	free, _, _ := vfs.Space(d.files, d.dir)
	d.freeGauge.Set(float64(free))
	n.cfg.Registry.MustRegister(d.freeGauge, d.fullGauge)
	return d
}

// CheckpointSpace implements replica.DiskSpace.
func (d *disk) CheckpointSpace() (bytes int64, known bool) {
	free, total, known := vfs.Space(d.files, d.dir)
	return free - checkpointThreshold.bytes(reserveOf(total)), known
}

// catchUpLimit returns how many bytes the logs may keep for followers that catch up: none once the disk's reserve is in
// use.
func (d *disk) catchUpLimit() int64 {
	if d.reserveTouched() {
		return 0
	}
	return d.catchUpBytes
}

// reserveTouched reports whether the disk's reserve is in use, or will be after the next checkpoints.
func (d *disk) reserveTouched() bool {
	return d.fullReason() != "" || d.hasLessThan(d.dir, touchedThreshold)
}

// MustTrimLog implements replica.DiskSpace.
func (d *disk) MustTrimLog(alone bool) bool {
	if d.hasLessThan(d.dir, trimLogsThreshold) || d.hasLessThan(d.logDir, trimLogsThreshold) {
		return true
	}
	return alone && d.reserveTouched()
}

// hasLessThan reports whether the disk of dir has less free space than the threshold.
func (d *disk) hasLessThan(dir string, threshold reserveMultiple) bool {
	free, total, known := vfs.Space(d.files, dir)
	return known && free < threshold.bytes(reserveOf(total))
}

// spaceProblem returns why this node accepts no new data or no snapshot, or "".
func (d *disk) spaceProblem() string {
	for _, r := range d.replicas.all() {
		if reason := r.RejectedSnapshot(); reason != "" {
			return reason
		}
	}
	return d.fullReason()
}

// run monitors the disk until ctx is done, and frees space when it is nearly full.
func (d *disk) run(ctx context.Context) {
	var reclaiming sync.WaitGroup
	reclaiming.Go(func() { d.runReclaimer(ctx) })
	d.watch(ctx)
	reclaiming.Wait()
}

// watch checks the free space, and notifies the other nodes.
func (d *disk) watch(ctx context.Context) {
	// A node may have exited because its disk was full. The other nodes then still act on its last notice, so retract it.
	d.lastNotice.reportedAt = time.Now()

	next := time.NewTimer(0)
	defer next.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-next.C:
		case <-d.notifySoon:
		}

		delay := d.checkFreeSpace(0 /* entryBytes */)
		next.Reset(delay)
		d.notifyPeers(ctx)
	}
}

// checkFreeSpace updates the limits from the free space, and returns the delay until the next check. entryBytes is the
// size of the entries that are about to be written.
func (d *disk) checkFreeSpace(entryBytes int) time.Duration {
	d.checkMu.Lock()
	defer d.checkMu.Unlock()

	free, total, known := vfs.Space(d.files, d.dir)
	if !known {
		d.bytesUntilCheck.Store(math.MaxInt64)
		d.updateLimits()
		return diskCheckIntervalMax
	}

	reserve := reserveOf(total)
	space, growth := d.projectSpace(free, reserve, entryBytes)
	d.budget.LimitToSpace(free - checkpointThreshold.bytes(reserve))
	logDisk, logHeadroom := d.logSpace()

	d.mu.Lock()
	notice := diskNotice{level: space.level(reserve, d.ownNotice.level)}
	limiting := diskUsage{dir: d.dir, free: free, total: total}
	if logHeadroom < 0 && notice.level < diskFull {
		notice.level = diskFull
		limiting = logDisk
	}
	if notice.level > spaceEnough {
		notice.reason = fmt.Sprintf("node %s has %d of %d MiB left for %s", d.node, limiting.free>>20, limiting.total>>20, limiting.dir)
	}
	d.ownNotice = notice
	freeForData := free - growth - lowThresholdLater.bytes(reserve)
	d.freeDataBytes = uint64(max(freeForData, planner.NoFreeBytes))
	d.mu.Unlock()

	full := notice.level >= diskFull
	reserveTouched := free < touchedThreshold.bytes(reserve)
	d.budget.SetLowSpace(reserveTouched)
	d.bytesUntilCheck.Store(min(space.bytesUntilFull(reserve), logHeadroom, maxBytesUntilCheck.bytes(reserve)))
	d.updateLimits()
	d.reportSpace(full, limiting)
	if full {
		for _, r := range d.replicas.all() {
			if maxGrowth, _ := r.Store().EstimateGrowth(); maxGrowth > maxDelayedCheckpoint.bytes(reserve) {
				r.Store().CheckpointSoon()
			}
		}
	}

	if full || reserveTouched {
		return fullDiskCheckInterval
	}
	headroom := min(space.worst, free) - reserve
	timeToFill := time.Duration(float64(headroom) / maxDiskSpeed * float64(time.Second))
	return min(max(timeToFill, diskCheckIntervalMin), diskCheckIntervalMax)
}

// diskUsage is the space on the disk of a directory, in bytes.
type diskUsage struct {
	dir         string
	free, total int64
}

// logSpace returns the space on the log's disk, and how many bytes it has above fullThresholdLog.
func (d *disk) logSpace() (usage diskUsage, headroom int64) {
	free, total, known := vfs.Space(d.files, d.logDir)
	if !known {
		return diskUsage{}, math.MaxInt64
	}
	return diskUsage{dir: d.logDir, free: free, total: total}, free - fullThresholdLog.bytes(reserveOf(total))
}

// projectSpace estimates the free space during and after the next checkpoints, if entryBytes more are written. growth is
// the number of bytes by which the data files are likely to grow.
func (d *disk) projectSpace(free, reserve int64, entryBytes int) (space freeSpace, growth int64) {
	space = freeSpace{now: free, later: free, worst: free}
	// minFreePages is the minimum, over all data shards, of the bytes in free pages.
	minFreePages := int64(math.MaxInt64)
	dataShards := int64(0)
	for _, r := range d.replicas.all() {
		maxGrowth, likelyGrowth := r.Store().EstimateGrowth()
		if r.ID() != MetaShard {
			freePages := max(-maxGrowth, 0)
			minFreePages = min(minFreePages, freePages)
			dataShards++
		}
		space.worst -= max(maxGrowth, 0)
		space.later -= likelyGrowth
		growth += max(likelyGrowth, 0) // other shards cannot use free pages
	}

	// Count free pages as space, assuming that new data is spread evenly across the shards.
	if dataShards > 0 && free > freePagesThreshold.bytes(reserve) {
		space.worst += max(minFreePages*dataShards-unusablePages.bytes(reserve), 0)
	}
	space.worst -= int64(entryBytes * entryCopies)
	space.later -= int64(entryBytes * entryCopies)
	return space, growth
}

// reportSpace reports to operators whether the disk is nearly full. During writes that may change with each checkpoint.
// So the log reports free space only after it has lasted for freeSpaceLogDelay.
func (d *disk) reportSpace(full bool, usage diskUsage) {
	d.freeGauge.Set(float64(usage.free))
	if full {
		d.fullGauge.Set(1)
		d.lastFull = time.Now()
	} else {
		d.fullGauge.Set(0)
	}

	switch {
	case full && !d.loggedFull:
		d.loggedFull = true
		d.logger.Warn("disk is nearly full; rejecting new data until keys are deleted or space is added",
			"dir", usage.dir, "free", usage.free, "size", usage.total)
	case d.loggedFull && time.Since(d.lastFull) > freeSpaceLogDelay:
		d.loggedFull = false
		d.logger.Info("disk has enough free space again; accepting new data", "dir", usage.dir, "free", usage.free, "size", usage.total)
	}
}

// freeForData returns how many bytes of new data fit on the disk, or 0 if that is unknown.
func (d *disk) freeForData() uint64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.freeDataBytes
}

// fullReason returns why this node's disk accepts no new data, or "".
func (d *disk) fullReason() string {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.ownNotice.level < diskFull {
		return ""
	}
	return d.ownNotice.reason
}

// notifyPeers notifies the other nodes while this node's disk is low on space, and for some time after it has space
// again.
func (d *disk) notifyPeers(ctx context.Context) {
	d.mu.Lock()
	notice := d.ownNotice
	d.mu.Unlock()

	now := time.Now()
	if notice.reason == "" && now.Sub(d.lastNotice.reportedAt) > noticeTTL {
		return // the last notice with a reason has expired on the other nodes
	}
	notice.level = min(notice.level, diskFull) // peers treat reserveExhausted like diskFull
	changed := notice.level != d.lastNotice.level
	if !changed && now.Sub(d.lastSent) < noticeInterval {
		return
	}

	notice.reportedAt = d.lastNotice.reportedAt
	if notice.reason != "" {
		notice.reportedAt = now
	}
	d.lastNotice = notice
	d.lastSent = now
	method := methodDiskFull
	if notice.level == spaceLow {
		method = methodDiskLow
	}

	ctx, cancel := context.WithTimeout(ctx, noticeTimeout)
	defer cancel()
	var wg sync.WaitGroup
	m, _ := d.clusterMap.Get()
	for _, n := range m.Nodes {
		if n.Id != d.node && d.alive(n.Id) {
			wg.Go(func() { _, _ = d.transport.Call(ctx, n.Id, method, []byte(notice.reason)) })
		}
	}
	wg.Wait()
}

// noticeHandler returns the handler of notices: methodDiskFull for diskFull, and methodDiskLow for spaceLow.
func (d *disk) noticeHandler(level spaceLevel) transport.Handler {
	return func(_ context.Context, from string, reason []byte) ([]byte, error) {
		if len(reason) > maxNoticeBytes {
			return nil, fmt.Errorf("malformed disk notice from node %s (%d bytes)", from, len(reason))
		}

		d.mu.Lock()
		if len(reason) == 0 {
			delete(d.notices, from)
		} else {
			d.notices[from] = diskNotice{level: level, reason: string(reason), reportedAt: time.Now()}
		}
		d.mu.Unlock()
		d.updateLimits()
		return nil, nil
	}
}
