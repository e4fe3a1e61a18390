package shard

import (
	"crypto/rand"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/store/vfs"
)

const (
	identityFile     = "node.json"
	identityTemp     = "node.json.tmp"
	lockFile         = "LOCK"
	lostAndFound     = "lost+found"
	maxIdentityBytes = 1 << 20

	// identityFormat is the newest format that this binary reads. A directory stays at format 1 for as long as the first
	// release can safely open it; see identity.format.
	identityFormat = 2
)

// identity is the content of node.json. First-release binaries ignore the fields after Plan, and drop them when they write
// the file.
//
// Its fields encode the node's membership:
//
//	new           OutsideCluster, without a ClusterID
//	founder       not OutsideCluster, and FirstReplica is 0
//	late founder  the same, with Late set
//	joined later  not OutsideCluster, and FirstReplica is above 0
//	removed       OutsideCluster, with a ClusterID
//	rebuilding    the same, with a Predecessor; never stored
type identity struct {
	Format int    `json:"format"`
	Node   string `json:"node"`
	// Incarnation is a random ID of this directory. It lets peers detect that a node has lost its disk and restarted with a
	// new one.
	Incarnation uint64 `json:"incarnation,string"`
	// ClusterID is empty until the cluster map is known.
	ClusterID string `json:"cluster_id,omitempty"`
	// Plan is the layout of the cluster at its creation.
	Plan meta.BootstrapPlan `json:"plan"`

	// OutsideCluster is set while the node is in no cluster: it is new, or was removed from ClusterID.
	OutsideCluster bool `json:"outside,omitempty"`
	// FirstReplica is the number of the first replica that the node was assigned when it joined, or 0 if it bootstrapped the
	// cluster. Replicas with lower numbers belong to an earlier directory.
	FirstReplica uint64 `json:"joined,omitempty"`
	// Late is set if the others bootstrapped the cluster with this node before it could take part. Its replicas have number
	// 0, and get their data from their leaders.
	Late bool `json:"late,omitempty"`
	// Founders are the nodes that bootstrapped the cluster together, including this one. It is empty if the node joined later,
	// or was created by the first release.
	Founders []meta.Founder `json:"founders,omitempty"`
	// ReplicaNumbers maps each shard to the number of the node's newest replica. A replica that is listed here but has no
	// directory is lost.
	ReplicaNumbers map[uint32]uint64 `json:"replicas,omitempty"`
	// DeletedUpTo maps each shard to the highest replica number that was deleted or is being deleted.
	DeletedUpTo map[uint32]uint64 `json:"deleted,omitempty"`
	// Generation is taken from the last cluster map that included this node. The node ignores maps of earlier generations.
	Generation uint64 `json:"generation,omitempty"`
	// PermissionsRevision is the revision of permissions that the node has used, in case its replica of the meta shard does
	// not have them. The node authorizes no request before it has them again.
	PermissionsRevision uint64 `json:"rights,omitempty"`
	// Recovery is set while the meta shard is being recovered from the local replica, until the cluster map records the
	// recovery.
	Recovery *recovery `json:"recovery,omitempty"`
	// WrongClusterReason is set if the node bootstrapped a cluster alone although it belongs to another one. It holds the
	// explanation for operators, and makes the data directory unusable.
	WrongClusterReason string `json:"beside,omitempty"`
	// Predecessor is set while the logs and replicas in the directory belong to an earlier incarnation; see rebuild.go.
	Predecessor *identity `json:"predecessor,omitempty"`
	// Successors are the incarnations with which this directory has begun a rebuild, up to the last maxSuccessors.
	Successors []uint64 `json:"successors,omitempty"`
	// MarksLog is set if the log directory has a mark of this incarnation; see logmark.go.
	MarksLog bool `json:"marks_log,omitempty"`
	// RebuiltAt is when this incarnation replaced one with a corrupt log, if it did.
	RebuiltAt time.Time `json:"rebuilt_at,omitzero"`
	// LogRepairs has the times at which the running node has repaired its log, up to the last repeatedRepairs.
	LogRepairs []time.Time `json:"log_repairs,omitempty"`
}

// directory is an open, locked data directory.
type directory struct {
	fs              vfs.FS
	path            string
	lock            *os.File
	remover         store.Remover // for data files
	identityAtStart identity      // as of the start; except for ClusterID, the fields up to Plan never change

	mu       sync.Mutex               // guards changes of identity
	identity atomic.Pointer[identity] // must not be modified

	foundedAloneAt time.Time // when this process bootstrapped a single-node cluster, if it did
}

// openDirectory locks the data directory and reads its identity, or creates it. It rejects a directory that is in use, is
// corrupt, or belongs to another node.
func openDirectory(cfg Config) (*directory, error) {
	if err := makeDirectory(cfg.FS, cfg.Dir); err != nil {
		return nil, fmt.Errorf("create data directory: %w", err)
	}

	d := &directory{fs: cfg.FS, path: cfg.Dir}
	if err := d.checkForeign(); err != nil {
		return nil, err
	}
	if err := d.lockDir(); err != nil {
		return nil, err
	}
	if err := d.loadIdentity(cfg); err != nil {
		return nil, errors.Join(err, d.close())
	}
	return d, nil
}

// makeDirectory creates a data directory that only its user can read. An existing one keeps its mode, because backups
// or other users may rely on it.
func makeDirectory(files vfs.FS, dir string) error {
	if err := files.MkdirAll(filepath.Dir(filepath.Clean(dir)), 0o755); err != nil {
		return err
	}
	return files.MkdirAll(dir, 0o700)
}

// HasNode reports whether a directory is a node's data directory.
func HasNode(files vfs.FS, dir string) bool {
	_, err := files.Stat(filepath.Join(dir, identityFile))
	return err == nil
}

// HasCluster reports whether a directory belongs to a node that has bootstrapped or joined a cluster. It changes nothing.
func HasCluster(files vfs.FS, dir string) bool {
	d := &directory{fs: files, path: dir}
	data, err := d.readIdentity()
	return err == nil && d.parseIdentity(data) == nil && d.identityAtStart.ClusterID != ""
}

// lockDir locks the directory.
func (d *directory) lockDir() error {
	lock, err := d.fs.OpenFile(filepath.Join(d.path, lockFile), os.O_CREATE|os.O_RDWR, 0o644)
	if err != nil {
		return fmt.Errorf("open lock file: %w", err)
	}
	if err := lockExclusive(lock); err != nil {
		lock.Close()
		return explainLockError(d.path, err)
	}
	d.lock = lock
	return nil
}

// lockExclusive acquires the file's advisory lock without waiting. The lock is released when the file is closed or the
// process ends.
func lockExclusive(f *os.File) error {
	return syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
}

// explainLockError explains why a directory could not be locked. It distinguishes a lock held by another process from a
// file system without lock support, such as some network file systems.
func explainLockError(path string, err error) error {
	if errors.Is(err, syscall.EWOULDBLOCK) {
		return fmt.Errorf("%w: another process holds %s: stop that process, or choose another directory with --data-dir (%w)",
			ErrDirInUse, path, err)
	}
	return fmt.Errorf("lock %s: %w: the file system must support locking: put the data directory on a local disk", path, err)
}

func (d *directory) close() error {
	d.remover.Close()
	return d.lock.Close() // this unlocks the directory
}

// checkForeign rejects a directory with files but no identity. They may belong to another application, and kvd could
// corrupt them.
func (d *directory) checkForeign() error {
	entries, err := d.fs.ReadDir(d.path)
	if err != nil {
		return fmt.Errorf("read data directory: %w", err)
	}

	foreignFile := ""
	for _, e := range entries {
		switch e.Name() {
		case identityFile:
			return nil
		case identityTemp, lockFile, lostAndFound:
			// These may exist in a new directory.
		case raftlog.NodeLogDir:
			if !d.isLogDirEmpty() {
				foreignFile = e.Name()
			}
		default:
			foreignFile = e.Name()
		}
	}
	if foreignFile != "" {
		return fmt.Errorf("%w: %s contains %q but no %s; choose an empty directory",
			ErrForeignDir, d.path, foreignFile, identityFile)
	}
	return nil
}

// isLogDirEmpty reports whether the log directory is as empty as a new disk.
func (d *directory) isLogDirEmpty() bool {
	entries, err := d.fs.ReadDir(filepath.Join(d.path, raftlog.NodeLogDir))
	return err == nil && !slices.ContainsFunc(entries, func(e fs.DirEntry) bool { return e.Name() != lostAndFound })
}

func (d *directory) loadIdentity(cfg Config) error {
	// A temporary file is left over from an interrupted write.
	if err := d.fs.Remove(filepath.Join(d.path, identityTemp)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("remove half-written identity: %w", err)
	}

	data, err := d.readIdentity()
	if errors.Is(err, fs.ErrNotExist) {
		return d.createIdentity(cfg)
	}
	if err != nil {
		return fmt.Errorf("read identity: %w", err)
	}
	if err := d.parseIdentity(data); err != nil {
		return err
	}

	switch {
	case d.identityAtStart.Node != cfg.Node:
		return fmt.Errorf("%w: %s belongs to node %q, not %q", ErrForeignDir, d.path, d.identityAtStart.Node, cfg.Node)
	case d.identityAtStart.Incarnation == 0 || !d.identityAtStart.Plan.Valid():
		return fmt.Errorf("%w: %s is incomplete", ErrCorruptDir, filepath.Join(d.path, identityFile))
	case d.identityAtStart.WrongClusterReason != "":
		return otherClusterError(d.path, d.identityAtStart.WrongClusterReason)
	}

	if d.identityAtStart.OutsideCluster && d.identityAtStart.ClusterID == "" {
		d.identityAtStart.Plan = planOf(cfg)
		if _, err := d.fs.Stat(replica.Dir(d.path, MetaShard)); err == nil {
			// A binary from the first release has bootstrapped a cluster in this directory.
			d.identityAtStart.OutsideCluster = false
		}
	}
	d.identity.Store(&d.identityAtStart)
	return nil
}

// parseIdentity sets identityAtStart.
func (d *directory) parseIdentity(data []byte) error {
	if err := json.Unmarshal(data, &d.identityAtStart); err != nil {
		return fmt.Errorf("%w: %s is not readable (%w); restore it, or start with an empty directory under a new name",
			ErrCorruptDir, filepath.Join(d.path, identityFile), err)
	}
	if d.identityAtStart.Format < 1 || d.identityAtStart.Format > identityFormat {
		return fmt.Errorf("%w: %s has format %d, but this binary supports only formats up to %d",
			ErrForeignDir, d.path, d.identityAtStart.Format, identityFormat)
	}
	return nil
}

func (d *directory) readIdentity() ([]byte, error) {
	f, err := d.fs.OpenFile(filepath.Join(d.path, identityFile), os.O_RDONLY, 0)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, maxIdentityBytes))
}

func newIncarnation() uint64 {
	var random [8]byte
	rand.Read(random[:])                             // never fails
	return binary.LittleEndian.Uint64(random[:]) | 1 // never 0
}

func (d *directory) createIdentity(cfg Config) error {
	d.identityAtStart = identity{
		Node:           cfg.Node,
		Incarnation:    newIncarnation(),
		Plan:           planOf(cfg),
		OutsideCluster: true,
	}
	if members := d.identityAtStart.Plan.Members; len(members) == 1 && members[0] == cfg.Node {
		if cfg.BootstrapVeto != nil {
			return fmt.Errorf("%w: %w", ErrBootstrapVetoed, cfg.BootstrapVeto)
		}
		d.identityAtStart.OutsideCluster = false
		d.identityAtStart.Founders = []meta.Founder{
			{Node: cfg.Node, Incarnation: d.identityAtStart.Incarnation, FeatureLevel: cfg.featureLevel()},
		}
		d.foundedAloneAt = time.Now()
	}

	d.identity.Store(&d.identityAtStart)
	// The empty edit persists the identity.
	return d.changeIdentity(func(*identity) {})
}

// foundedAloneWindow is how long after its start a node may find out that it should not have bootstrapped a cluster alone.
// Nodes of its earlier cluster dial it every second.
const foundedAloneWindow = time.Minute

// justFoundedAlone reports whether the node has just bootstrapped a single-node cluster. If another cluster then lists it
// as a member, the node must have lost its disk.
func (d *directory) justFoundedAlone() bool {
	return !d.foundedAloneAt.IsZero() && time.Since(d.foundedAloneAt) < foundedAloneWindow
}

// otherClusterError is the error of a node that has bootstrapped a cluster alone although it belongs to another one.
func otherClusterError(path, reason string) error {
	return fmt.Errorf("%w: %s holds a newly bootstrapped cluster, but %s: delete this directory, and start the node with the other "+
		"nodes listed in --initial-cluster. It will then receive its data from them", ErrForeignDir, path, reason)
}

// planOf returns the layout of a new cluster.
func planOf(cfg Config) meta.BootstrapPlan {
	members := slices.Sorted(maps.Keys(cfg.InitialCluster))
	return meta.BootstrapPlan{
		Members:  members,
		Shards:   cfg.Shards,
		Replicas: min(cfg.Replicas, len(members)),
		Access:   cfg.InitialUsers.ID,
	}
}

// clusterID returns the ID of the directory's cluster, or "" if it is not known yet.
func (d *directory) clusterID() string { return d.identity.Load().ClusterID }

// recordClusterID records the cluster that the directory belongs to.
func (d *directory) recordClusterID(cluster string) error {
	return d.changeIdentity(func(id *identity) { id.ClusterID = cluster })
}

// changeIdentity edits the identity durably. edit must replace slices and maps instead of modifying them.
func (d *directory) changeIdentity(edit func(*identity)) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	next := *d.identity.Load()
	edit(&next)
	next.Format = next.format()

	// Until the cluster admits a node that rebuilds itself, the directory remains its predecessor's.
	if !next.awaitsRebuild() {
		if err := d.saveIdentity(next); err != nil {
			return err
		}
	}
	d.identity.Store(&next)
	return nil
}

// recordPermissionsRevision stores that the node uses the permissions of a revision.
func (d *directory) recordPermissionsRevision(revision uint64) error {
	if revision <= d.identity.Load().PermissionsRevision {
		return nil
	}
	return d.changeIdentity(func(id *identity) { id.PermissionsRevision = max(id.PermissionsRevision, revision) })
}

func (id *identity) isRemoved() bool { return id.OutsideCluster && id.ClusterID != "" }

// awaitsRebuild reports whether the node has a corrupt log, and its cluster has not admitted the new incarnation yet.
func (id *identity) awaitsRebuild() bool { return id.Predecessor != nil && id.FirstReplica == 0 }

// needsMap reports whether the node needs the cluster map to determine its replicas. Otherwise its plan is enough.
func (id *identity) needsMap() bool {
	isLateFounder := id.Late && id.ClusterID != ""
	return id.FirstReplica > 0 || isLateFounder
}

// format returns the lowest format that can represent the identity. Binaries from the first release reject the second
// format. Otherwise they would bootstrap a cluster where the node has joined one, or start without a replica that is lost.
func (id *identity) format() int {
	if id.FirstReplica > 0 || len(id.ReplicaNumbers) > 0 {
		return identityFormat
	}
	return 1
}

// saveIdentity replaces the identity atomically and durably.
func (d *directory) saveIdentity(id identity) error {
	data, err := json.MarshalIndent(id, "", "  ")
	if err != nil {
		return fmt.Errorf("encode identity: %w", err)
	}

	temp := filepath.Join(d.path, identityTemp)
	if err := d.write(temp, append(data, '\n')); err != nil {
		return fmt.Errorf("write identity: %w", err)
	}
	if err := d.fs.Rename(temp, filepath.Join(d.path, identityFile)); err != nil {
		return fmt.Errorf("write identity: %w", err)
	}
	if err := d.fs.SyncDir(d.path); err != nil {
		return fmt.Errorf("write identity: %w", err)
	}
	return nil
}

func (d *directory) write(name string, data []byte) error {
	f, err := d.fs.OpenFile(name, os.O_CREATE|os.O_TRUNC|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	if _, err := f.Write(data); err != nil {
		f.Close()
		return err
	}
	if err := f.Sync(); err != nil {
		f.Close()
		return err
	}
	return f.Close()
}

// storeConfig returns the configuration for work on the data file of a closed replica.
func (d *directory) storeConfig(shard uint32, logger *slog.Logger) store.Config {
	return store.Config{Path: replica.StorePath(d.path, shard), FS: d.fs, Logger: logger, Shard: shard}
}

// lockStoppedNode locks a data directory for an offline command.
func lockStoppedNode(dir string) (*directory, error) {
	d := &directory{fs: vfs.OS, path: dir}
	if _, err := d.readIdentity(); err != nil {
		return nil, fmt.Errorf("%s is not a kvd data directory: %w", dir, err)
	}
	return d, d.lockDir()
}

func stoppedNodeLogs(dir string) raftlog.Config {
	return raftlog.Config{Dir: dir, SegmentBytes: DefaultRetention.LogBytes / segmentsPerLog}
}

// MigrateLog converts the Raft logs of a stopped node to another kind, and returns their number. The node can be
// started again even if the migration was interrupted.
func MigrateLog(dir string, to raftlog.Kind) (copied int, err error) {
	d, err := lockStoppedNode(dir)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, d.close()) }()

	shards, err := raftlog.Migrate(stoppedNodeLogs(dir), to)
	if err != nil {
		return 0, fmt.Errorf("migrate logs: %w", err)
	}
	return len(shards), nil
}
