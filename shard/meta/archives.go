package meta

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/access"
	"github.com/kvd-io/kvd/store"
)

const (
	// Archive notes are stored in the key range [archivePrefix, archivesEnd).
	archivePrefix = "backup/"
	archivesEnd   = "backup0"
	// maxArchives limits the number of notes, because each archive is a label value in metrics.
	maxArchives = 64
	// maxArchiveName limits the location of an archive, in bytes.
	maxArchiveName = 512
	// maxArchiveWarning is the length in characters at which a warning is truncated.
	maxArchiveWarning = 512
)

var errTooManyArchives = Reject(fmt.Sprintf(
	"the limit of %d monitored archives has been reached: remove old ones with `kvctl backup forget`", maxArchives))

// noteArchive changes or deletes the note on a backup archive. It implements Node.NoteArchive of package shard.
func (c *Controller) noteArchive(ctx context.Context, req request, reply *peerpb.MetaReply) error {
	change := req.GetArchive()
	for {
		_, _, replica, err := c.records.newestMapAndReplica(ctx)
		if err != nil {
			return err
		}

		// Read the revision first: the write's condition must not be newer than the note from which it is computed.
		key := []byte(archivePrefix + change.Note.GetArchive())
		prev, _, err := replica.Store().Get(ctx, key, 0 /* rev */)
		if err != nil {
			return err
		}
		reply.Archives, err = Archives(ctx, replica.Store())
		if err != nil || change.Note == nil {
			return err
		}

		write, notes, err := editArchives(reply.Archives, change)
		if errors.Is(err, errTooManyArchives) {
			err = c.evictArchive(ctx, replica, change.Note)
			if err == nil || errors.Is(err, errConflict) {
				continue
			}
		}
		reply.Archives = notes
		if err != nil || write == nil {
			return err
		}
		_, err = c.records.commit(ctx, replica, &logpb.Txn{
			Compares: []*logpb.Compare{ifRevision(key, prev.ModRevision)},
			Then:     []*logpb.Write{toLogWrite(*write)},
		})
		if !errors.Is(err, errConflict) {
			return err
		}
	}
}

// evictArchive deletes a note to make space for another. It fails with errConflict if that note has just changed.
func (c *Controller) evictArchive(ctx context.Context, replica Replica, added *kvdpb.ArchiveNote) error {
	listedAt := replica.Store().Revision()
	notes, err := Archives(ctx, replica.Store())
	if err != nil {
		return err
	}
	oldest := supersededArchive(notes, added)
	if oldest == nil {
		return errTooManyArchives
	}

	key := archivePrefix + oldest.Archive
	current, _, err := replica.Store().Get(ctx, []byte(key), 0 /* rev */)
	if err != nil {
		return err
	}
	if current.ModRevision > listedAt {
		return errConflict
	}
	_, err = c.records.commit(ctx, replica, &logpb.Txn{
		Compares: []*logpb.Compare{ifRevision([]byte(key), current.ModRevision)},
		Then:     []*logpb.Write{toLogWrite(access.RecordWrite{Key: key})},
	})
	return err
}

// supersededArchive returns the note of the oldest one-off backup, or nil if no other backup is at least as new. No alert
// depends on such a note, whereas each continuous backup, mirror and restore needs its own.
func supersededArchive(notes []*kvdpb.ArchiveNote, added *kvdpb.ArchiveNote) *kvdpb.ArchiveNote {
	var oldest *kvdpb.ArchiveNote
	for _, n := range notes {
		oneOff := !n.Follows && kvdpb.IsBackupNote(n.Archive)
		if oneOff && (oldest == nil || n.Revision < oldest.Revision) {
			oldest = n
		}
	}

	supersedes := func(n *kvdpb.ArchiveNote) bool {
		return n != oldest && kvdpb.IsBackupNote(n.Archive) && n.Revision >= oldest.GetRevision()
	}
	if supersedes(added) || slices.ContainsFunc(notes, supersedes) {
		return oldest
	}
	return nil
}

// editArchives returns the write for a request, or nil if nothing changes, and all notes as they are afterwards.
func editArchives(notes []*kvdpb.ArchiveNote, req *kvdpb.NoteArchiveRequest) (*access.RecordWrite, []*kvdpb.ArchiveNote, error) {
	name := req.Note.Archive
	if name == "" || len(name) > maxArchiveName || !utf8.ValidString(name) {
		return nil, nil, Reject(fmt.Sprintf("an archive location must be 1 to %d bytes of UTF-8", maxArchiveName))
	}
	if len(req.Note.StandbyId) > maxArchiveName {
		return nil, nil, Reject(fmt.Sprintf("the ID of a standby must not exceed %d bytes", maxArchiveName))
	}

	pos := 0
	for pos < len(notes) && notes[pos].Archive < name {
		pos++
	}
	known := pos < len(notes) && notes[pos].Archive == name

	write := &access.RecordWrite{Key: archivePrefix + name}
	switch {
	case req.Forget && !known:
		return nil, notes, nil
	case req.Forget:
		return write, append(notes[:pos:pos], notes[pos+1:]...), nil
	case !known && len(notes) >= maxArchives:
		return nil, nil, errTooManyArchives
	case !known:
		// Clip forces a copy, so the caller's slice stays intact.
		notes = slices.Insert(slices.Clip(notes), pos, &kvdpb.ArchiveNote{Archive: name})
	}

	next := &kvdpb.ArchiveNote{
		Archive:    name,
		Revision:   max(notes[pos].Revision, req.Note.Revision),
		Follows:    notes[pos].Follows || req.Note.Follows,
		DrilledMs:  max(notes[pos].DrilledMs, req.Note.DrilledMs),
		Warning:    notes[pos].Warning,
		StandbyId:  cmp.Or(req.Note.StandbyId, notes[pos].StandbyId),
		IntervalMs: cmp.Or(req.Note.IntervalMs, notes[pos].IntervalMs),
	}
	if req.Note.Revision > 0 {
		next.Warning = fmt.Sprintf("%.*s", maxArchiveWarning, req.Note.Warning)
	}
	if proto.Equal(next, notes[pos]) && known {
		return nil, notes, nil
	}

	notes[pos] = next
	var err error
	write.Value, err = proto.Marshal(next)
	return write, notes, err
}

// Archives returns all notes on archives from the store of the meta shard, sorted by name.
func Archives(ctx context.Context, st *store.Store) ([]*kvdpb.ArchiveNote, error) {
	var versions []store.Version
	opts := store.RangeOptions{Start: []byte(archivePrefix), End: []byte(archivesEnd)}
	for more := true; more; {
		page, err := st.Range(ctx, opts)
		if err != nil {
			return nil, fmt.Errorf("read archive records: %w", err)
		}
		versions = append(versions, page.Versions...)
		opts.Start, opts.Revision, more = page.Next, page.Revision, page.More
	}

	notes := make([]*kvdpb.ArchiveNote, len(versions))
	for i, v := range versions {
		notes[i] = new(kvdpb.ArchiveNote)
		if err := proto.Unmarshal(v.Value, notes[i]); err != nil {
			name := bytes.TrimPrefix(v.Key, []byte(archivePrefix))
			return nil, fmt.Errorf("read the record for archive %q: %w", name, err)
		}
	}
	return notes, nil
}
