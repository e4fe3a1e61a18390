package meta

import (
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestArchiveWarning: a backup's warning outlasts a drill, and ends with its next report that has none.
func TestArchiveWarning(t *testing.T) {
	var notes []*kvdpb.ArchiveNote
	wants := []string{"expires", "expires", ""}
	for i, note := range []*kvdpb.ArchiveNote{{Revision: 1, Warning: "expires"}, {DrilledMs: 1}, {Revision: 1}} {
		note.Archive = "host:/backups"
		var err error
		_, notes, err = editArchives(notes, &kvdpb.NoteArchiveRequest{Note: note})
		if err != nil {
			t.Fatal(err)
		}
		if got := notes[0].Warning; got != wants[i] {
			t.Errorf("after %v: got %q, want %q", note, got, wants[i])
		}
	}
}
