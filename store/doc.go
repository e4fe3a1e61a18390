// Package store is the MVCC storage engine of one replica. It retains old versions of keys until they are compacted, so
// that reads can see earlier revisions.
//
// New writes go to a memtable in memory. From time to time, a checkpoint writes the memtable to the data file, a bbolt
// database. The shard's Raft log is the write-ahead log: after a crash, the entries after the last checkpoint are applied
// again. So applying an entry never waits for a disk.
//
// # A put
//
//  1. [Store.Begin] opens a [Batch] for one log entry.
//  2. [Batch.Put] looks up the key's live version, first in memory and then in the file (Batch.latestVersion), and adds
//     the new version to the active memtable (memtable.write). A replay after a crash reads the result of the lookup
//     from a hint file instead (hints.go).
//  3. [Batch.Commit] publishes the new [State]. From then on, readers see the whole entry.
//  4. Store.afterCommit updates the memory accounting, and requests a checkpoint if one is due (checkpointdue.go).
//
// # A checkpoint
//
//  1. Store.backgroundLoop, the background goroutine, calls takeCheckpoint. [MemoryBudget] allows one checkpoint at a
//     time on a node.
//  2. Store.freeze makes the memtable immutable, between two batches, and starts a new one.
//  3. checkpointWriter.write writes the frozen memtable in one transaction: the newest versions to `cur`, replaced ones to
//     `hist`, the order of changes to `chg`, and the applied index to `meta`. It also drops history that can no longer be
//     read. A pacer pauses the work so that requests are not delayed, but keeps it ahead of the new writes (checkpointpace.go).
//  4. publishCheckpoint switches readers to the new content of the file, and releases the memtable. [Config].OnCheckpoint
//     then reports that the log may be truncated.
//
// # A read
//
// [Store.Get] and [Store.Range] load the published state, then the view: the memtables and the file. Get searches them
// one after the other (Store.findRecord). Range merges them by key (mergeIterator.next). [Store.Changes] returns the
// writes above a revision, in the order of revisions, for watches.
//
// [Store.Count], [Store.Usage], which serves quotas, and [Store.Tally], which serves the metrics of queues, cache their
// results and update them from the memtables.
//
// # Slot moves
//
// [Batch.CopyVersion] writes keys of slots that another shard is about to hand over. [Batch.Forget] removes keys of slots
// that have left. Readers see only the slots that the shard owns, unless they request others (appliedState.slotFilter).
// Scans jump over long runs of other keys (foreignruns.go).
//
// Copying a key costs as much as a put to a random key, or a third of that if the key has no retained history.
//
// # The data file
//
// `cur` holds the live keys, so a scan never has to skip deleted ones. `hist` holds replaced versions and tombstones, and
// `chg` the changes in the order of revisions. Both are divided into segments, a bucket for about 16 seconds each. A
// replaced version is in the segment of the revision that replaced it, and a tombstone in the segment of its own revision.
// Old history is dropped by whole segments.
//
// Large values are stored out of line, in `val` and `old` (values.go). `due` and `ttl` index the live keys that have a TTL
// (expiryindex.go).
//
// bbolt takes as long for a small value as for a large one. So `hist` and `chg` store blocks of up to 4 KiB: the versions
// of a key that one checkpoint has replaced, or a run of changes. The formats are described at the types: format.go (the
// file), record.go (`cur`), histblock.go, chgblock.go, records.go and staterecord.go.
//
// A file that is mostly free is copied into a smaller one (rewrite.go). A snapshot of another replica replaces the file
// (install.go).
//
// When a file is converted to format 5, existing large values stay inline until their next put. Out of line, an 8 KiB
// put to a random key writes the value and two pages.
//
// On a nearly full disk, the freelist is not persisted, because it needs space itself, and the next start scans the
// file to rebuild it. Nodes with 1 GiB or more of data files always persist it, because the scan would take too long.
//
// bbolt would wait for all readers before remapping a growing file. The store adds a larger mapping instead, and keeps
// the old one until the file is closed. Batches, checkpoints and scans of a few slots prefetch their pages (leafpages.go).
//
// # Corruption
//
// Each record has a checksum, which every read verifies. Each commit also has checksums of all its pages (pagesums.go),
// which detect lost writes and cover bbolt's own structures. verify.go describes when they are checked, and
// diagnose.go tells disk damage from software faults.
//
// # Invariants
//
//  1. The file holds exactly the state at its applied index.
//  2. At most one memtable is frozen. Everything older is in the file.
//  3. A reader loads the published state, then the view, then begins its read transaction, in this order. So everything in
//     the state is in the view's memtables or visible to the transaction. The reader ignores newer versions.
//  4. A reader never sees versions of a batch that was committed after the reader had loaded the state.
//  5. The version that was live at revision T is in `cur`, or was replaced after T and is in the segment of T or a later one.
//  6. The data file is replaced only by renaming a complete and synced file over it. The applied index never decreases.
//  7. After the first disk error, or the first corrupt record, every method returns ErrFailed.
//
// This package is not a stable API; see docs/internals/formats.md.
package store
