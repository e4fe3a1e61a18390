package archive

import (
	"bytes"
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/revision"
)

// renamedSource is a source with another history ID.
type renamedSource struct {
	Source
	id string
}

func (s renamedSource) HistoryIDAndOwners(ctx context.Context) (string, []uint32, error) {
	_, owners, err := s.Source.HistoryIDAndOwners(ctx)
	return s.id, owners, err
}

func createWithAge(t *testing.T, a *Archive, id string, age time.Duration) error {
	cluster := newFakeCluster(3)
	cluster.currentRevision = revision.FromTime(time.Now().Add(-age))
	_, err := a.Create(t.Context(), renamedSource{cluster, id}, CreateOptions{})
	return err
}

// TestSuccessorNeedsKey: a restored cluster writes no plaintext alongside the encrypted backups of its predecessor.
func TestSuccessorNeedsKey(t *testing.T) {
	plain, dir := newTestArchive(t)
	store, err := NewEncryptedStore(FolderStore(dir), bytes.Repeat([]byte("k"), MinKeyBytes))
	if err != nil {
		t.Fatal(err)
	}
	if err := createWithAge(t, New(store), strings.Repeat("a", 32), 0); err != nil {
		t.Fatal(err)
	}
	if err := createWithAge(t, plain, strings.Repeat("b", 32), 0); !errors.Is(err, errEncrypted) {
		t.Errorf("got %v, want %v", err, errEncrypted)
	}
}

// TestPruneAfterRecoveries: earlier histories stay exactly as long as the window needs them. Other clusters are not pruned.
func TestPruneAfterRecoveries(t *testing.T) {
	a, _ := newTestArchive(t)
	id := strings.Repeat("a", 32)
	histories := []string{strings.Repeat("0", 32), id, id + "-9", id + "-10", id + "-10"}
	for i, history := range histories {
		if err := createWithAge(t, a, history, time.Duration(len(histories)-i)*time.Hour); err != nil {
			t.Fatal(err)
		}
	}

	for deleted, keep := range []time.Duration{150 * time.Minute, 90 * time.Minute, 30 * time.Minute} {
		if err := a.Prune(t.Context(), id+"-10", keep); err != nil {
			t.Fatal(err)
		}
		for i, history := range histories {
			bases, err := a.BaseBackups(t.Context(), history)
			if err != nil {
				t.Fatal(err)
			}
			if want := i == 0 || i > deleted; (len(bases) > 0) != want {
				t.Errorf("keep %v: %s has %d bases, want any: %t", keep, history, len(bases), want)
			}
		}
	}
}
