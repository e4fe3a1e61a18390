package meta

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestArchiveNotes: the revision and times in a note never go back, until the archive is forgotten.
func TestArchiveNotes(t *testing.T) {
	t.Parallel()
	var notes []*kvdpb.ArchiveNote
	edit := func(forget bool, n *kvdpb.ArchiveNote) (written bool, err error) {
		t.Helper()
		write, next, err := editArchives(notes, &kvdpb.NoteArchiveRequest{Note: n, Forget: forget})
		if err == nil {
			notes = next
		}
		return write != nil, err
	}

	for _, name := range []string{"/b", "/a", "/c"} {
		if written, err := edit(false, &kvdpb.ArchiveNote{Archive: name, Revision: 7, Follows: true}); !written || err != nil {
			t.Fatal(written, err)
		}
	}
	if written, err := edit(false, &kvdpb.ArchiveNote{Archive: "/b", Revision: 5, DrilledMs: 3}); !written || err != nil {
		t.Fatal(written, err)
	}
	if written, err := edit(false, &kvdpb.ArchiveNote{Archive: "/b"}); written || err != nil {
		t.Errorf("a note without news: written %t, %v", written, err)
	}

	for _, forget := range []bool{true, false} { // the second time, there is no note any more
		if written, err := edit(true, &kvdpb.ArchiveNote{Archive: "/a"}); written != forget || err != nil {
			t.Errorf("forget: written %t, %v", written, err)
		}
	}
	if len(notes) != 2 || notes[0].Archive != "/b" || notes[0].Revision != 7 || !notes[0].Follows || notes[0].DrilledMs != 3 || notes[1].Archive != "/c" {
		t.Errorf("%v", notes)
	}

	for _, name := range []string{"", "\xff", strings.Repeat("x", maxArchiveName+1)} {
		if _, err := edit(false, &kvdpb.ArchiveNote{Archive: name}); !errors.Is(err, ErrRejected) {
			t.Errorf("the archive %.10q: %v", name, err)
		}
	}

	for i := range maxArchives + 1 {
		_, err := edit(false, &kvdpb.ArchiveNote{Archive: fmt.Sprintf("/many/%d", i)})
		if full := i+2 >= maxArchives; full != errors.Is(err, ErrRejected) {
			t.Fatalf("archive %d: %v", i+2, err)
		}
	}
}

// TestSupersededArchive: only a one-off backup makes space for another note, and never the newest backup.
func TestSupersededArchive(t *testing.T) {
	t.Parallel()
	notes := []*kvdpb.ArchiveNote{
		{Archive: "/continuous", Revision: 1, Follows: true},
		{Archive: kvdpb.RestoreNotePrefix + "x", Revision: 1},
		{Archive: kvdpb.MirrorNotePrefix + "west", Revision: 1},
		{Archive: "/tuesday", Revision: 6},
		{Archive: "/monday", Revision: 5},
	}
	for _, c := range []struct {
		notes       int
		added, want string
	}{
		{3, "/wednesday", ""},
		{4, "/wednesday", "/tuesday"},
		{4, kvdpb.MirrorNotePrefix + "east", ""},
		{5, kvdpb.MirrorNotePrefix + "east", "/monday"},
	} {
		got := supersededArchive(notes[:c.notes], &kvdpb.ArchiveNote{Archive: c.added, Revision: 7})
		if got.GetArchive() != c.want {
			t.Errorf("%d notes and %q: got %v, want %q", c.notes, c.added, got, c.want)
		}
	}
}
