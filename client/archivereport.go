package client

import (
	"context"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
)

// ArchiveReport is the state of a backup archive as reported to the cluster. The nodes export the archive's age as a
// metric. The protocol calls a report a note.
type ArchiveReport struct {
	Archive string // directory or URL of the archive
	// Revision is the latest one that can be restored; 0 if unknown.
	Revision uint64
	// Follows is true if the backup is continuous rather than periodic.
	Follows bool
	// Interval is the longest time between the restore points of a continuous backup, or 0 if unknown.
	Interval time.Duration
	// Drilled is the time of the last restore drill, or zero if there has been none.
	Drilled time.Time
	// Warning is a problem with the certificate of the client that reported Revision, such as its imminent expiry.
	// ReportArchive adds the result of CertificateWarning.
	Warning string
	// StandbyID is the cluster ID of the standby, if the report is from a mirror.
	StandbyID string
}

// RestoreNote is the name prefix of reports that track a running restore rather than an archive.
const RestoreNote = kvdpb.RestoreNotePrefix

// OfBackups reports whether the report describes an archive rather than a restore or a mirror.
func (r *ArchiveReport) OfBackups() bool { return kvdpb.IsBackupNote(r.Archive) }

// Mirror returns the name of the cluster that mirrors this one, if the report describes a mirror.
func (r *ArchiveReport) Mirror() (name string, ok bool) {
	return strings.CutPrefix(r.Archive, kvdpb.MirrorNotePrefix)
}

// Age returns the age of the latest restorable revision according to the local clock.
func (r *ArchiveReport) Age() time.Duration { return max(time.Since(TimeOf(r.Revision)), 0) }

// CertificateWarning describes a problem with the files in Config.TLSDir, such as their imminent expiry, or returns "".
//
// Experimental: it may change in any release.
func (a *Admin) CertificateWarning() string {
	if err := a.client.cluster.CertificateWarning(); err != nil {
		return err.Error()
	}
	return ""
}

// ReportArchive reports the state of an archive to the cluster. Revision and Drilled never decrease, Follows stays true once
// set, and a zero Interval or StandbyID keeps the stored one. A report with a nonzero Revision replaces the stored warning, or
// clears it if there is none; other reports leave it unchanged.
//
// It requires the backup permission. See Members for other errors.
func (a *Admin) ReportArchive(ctx context.Context, r ArchiveReport) error {
	note := &kvdpb.ArchiveNote{
		Archive:   r.Archive,
		Revision:  r.Revision,
		Follows:   r.Follows,
		StandbyId: r.StandbyID,
	}
	warnings := strings.Trim(a.CertificateWarning()+"; "+r.Warning, "; ")
	note.Warning = strings.ToValidUTF8(warnings, "?")
	if !r.Drilled.IsZero() {
		note.DrilledMs = uint64(r.Drilled.UnixMilli())
	}
	if r.Interval > 0 {
		isSupported, err := a.client.cluster.HasLevel(ctx, level.BackupIntervals)
		if err != nil {
			return &Error{Op: "record archive", Err: err}
		}
		if isSupported {
			note.IntervalMs = uint64(r.Interval.Milliseconds())
		}
	}

	return a.sendArchiveReport(ctx, "record archive", &kvdpb.NoteArchiveRequest{Note: note})
}

// UnregisterArchive removes an archive from the metrics of the cluster. The archive itself is not changed. It returns the
// same errors as ReportArchive.
func (a *Admin) UnregisterArchive(ctx context.Context, archive string) error {
	req := &kvdpb.NoteArchiveRequest{Note: &kvdpb.ArchiveNote{Archive: archive}, Forget: true}
	return a.sendArchiveReport(ctx, "forget archive", req)
}

// Archives returns the reported state of all archives, sorted by name. It returns the same errors as Members.
func (a *Admin) Archives(ctx context.Context) ([]ArchiveReport, error) {
	var reports []ArchiveReport
	err := a.queryBackup(ctx, "list archives",
		func(ctx context.Context, b kvdpb.BackupClient, h *kvdpb.Header) (*kvdpb.ResponseHeader, error) {
			resp, err := b.ListArchives(ctx, &kvdpb.ListArchivesRequest{Header: h})
			reports = make([]ArchiveReport, len(resp.GetArchives()))
			for i, note := range resp.GetArchives() {
				reports[i] = ArchiveReport{
					Archive:   note.Archive,
					Revision:  note.Revision,
					Follows:   note.Follows,
					Interval:  time.Duration(note.IntervalMs) * time.Millisecond,
					Warning:   note.Warning,
					StandbyID: note.StandbyId,
				}
				if note.DrilledMs > 0 {
					reports[i].Drilled = time.UnixMilli(int64(note.DrilledMs))
				}
			}
			return resp.GetHeader(), err
		})
	return reports, err
}

func (a *Admin) sendArchiveReport(ctx context.Context, op string, req *kvdpb.NoteArchiveRequest) error {
	return a.queryBackup(ctx, op, func(ctx context.Context, b kvdpb.BackupClient, h *kvdpb.Header) (*kvdpb.ResponseHeader, error) {
		req.Header = h
		resp, err := b.NoteArchive(ctx, req)
		return resp.GetHeader(), err
	})
}

// queryBackup makes a Backup service RPC that any node can serve.
func (a *Admin) queryBackup(ctx context.Context, op string, rpc backupCall) error {
	err := a.client.cluster.QueryAny(ctx, func(ctx context.Context, conn *grpc.ClientConn) error {
		header, err := rpc(ctx, kvdpb.NewBackupClient(conn), a.client.cluster.Header(0))
		a.client.cluster.ObserveHeader(header)
		return err
	})
	if err != nil {
		return &Error{Op: op, Err: err}
	}
	return nil
}
