package meta

import (
	"fmt"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/store"
)

// observedReplica calls beforeRead whenever its store is about to be read.
type observedReplica struct {
	fakeReplica
	beforeRead func()
}

func (r observedReplica) Store() *store.Store {
	r.beforeRead()
	return r.fakeReplica.Store()
}

// TestConcurrentArchiveNotes: a drill's note does not undo a backup's note, whichever of the drill's reads the backup
// precedes.
func TestConcurrentArchiveNotes(t *testing.T) {
	withFakeCluster(t, 3, func(t *testing.T, c *fakeCluster) {
		note := func(n *kvdpb.ArchiveNote) *peerpb.MetaRequest {
			return &peerpb.MetaRequest{Op: &peerpb.MetaRequest_Archive{Archive: &kvdpb.NoteArchiveRequest{Note: n}}}
		}
		for racingRead := range 3 {
			name, reads := fmt.Sprint("archive", racingRead), 0
			replica := observedReplica{c.meta, func() {
				if reads == racingRead {
					c.mustSend(note(&kvdpb.ArchiveNote{Archive: name, Revision: 7}))
				}
				reads++
			}}
			other := New(NewRecords(func() (Replica, error) { return replica, nil }), c.cfg)

			reply, err := other.Serve(t.Context(), "n2", note(&kvdpb.ArchiveNote{Archive: name, DrilledMs: 1}))
			if err != nil {
				t.Fatal(err)
			}
			if got := reply.Archives[racingRead].Revision; got != 7 {
				t.Errorf("backup before read %d: got revision %d, want 7", racingRead, got)
			}
		}
	})
}
