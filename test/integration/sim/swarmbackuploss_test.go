package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/notify"
)

const (
	backupLoss    = "backup-loss"
	backupFlushed = "backup flushed after losing files"
)

var _ = registerFeatures(feature{
	name:    backupLoss,
	percent: 20,
	paths:   []string{backupFlushed},
	start:   startBackupLoss,
})

// startBackupLoss checks that a backup service that stops without an error has stored every acknowledged write, whichever
// of its files have disappeared while it ran.
func startBackupLoss(s *swarm) {
	dir := filepath.Join(s.config.Dir, backupLoss)
	writer := s.connect("backup-writer")
	service := s.connect("backup-service")
	rng := s.random(backupLoss)
	s.abandonsHolds = true // interrupted base backups leave their holds behind
	s.clients.run(func(ctx context.Context) {
		for notify.Pause(ctx, max(5*time.Second, s.faultTime/maxBackups)) == nil {
			if written, err := followAndLoseFiles(ctx, s, dir, writer, service, rng); err == nil {
				s.reached(backupFlushed)
				s.report(checkArchivedWrite(s.t.Context(), dir, written))
			}
		}
	})
	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error {
		written, err := followAndLoseFiles(ctx, s, dir, writer, service, rng)
		if err != nil {
			return err // there are no faults now
		}
		return errors.Join(checkArchivedWrite(ctx, dir, written), archive.Forget(ctx, cl, archive.GlobalName(dir)))
	})
}

// followAndLoseFiles starts a backup service, deletes some of its files, writes a key, and stops the service. It returns
// the revision of the write.
func followAndLoseFiles(ctx context.Context, s *swarm, dir string, writer, service *client.Client, rng *rand.Rand) (uint64, error) {
	following, stop := context.WithCancel(context.WithoutCancel(ctx))
	stopped := make(chan error)
	go func() {
		stopped <- archive.New(archive.FolderStore(dir)).Follow(following, service, archive.FollowOptions{
			Location:     dir,
			StoreEvery:   2 * time.Second,
			HistoryHold:  5 * time.Minute,
			FlushTimeout: s.scaled(20 * time.Second),
		})
	}()

	time.Sleep(time.Duration(rng.Int64N(int64(5 * time.Second))))
	began := time.Now()
	names, err := filepath.Glob(filepath.Join(dir, oneOf(rng, "*", "*/base", "*/base/*/*.zst", "*/base/*/*.json", "*/changes/*")))
	s.report(err)
	for _, name := range names {
		s.report(os.RemoveAll(name))
	}
	time.Sleep(time.Duration(rng.Int64N(int64(5 * time.Second))))

	ctx, cancel := context.WithTimeout(ctx, s.callTimeout())
	defer cancel()
	written, putErr := writer.Put(ctx, backupLoss, nil)
	stop()
	if err := <-stopped; !errors.Is(err, context.Canceled) {
		return 0, err
	}
	if putErr == nil {
		s.activeSince(backupLoss, began)
	}
	return written.Revision, putErr
}

// checkArchivedWrite reads all keys of the newest restore point, which must include the write of followAndLoseFiles.
func checkArchivedWrite(ctx context.Context, dir string, written uint64) error {
	store := archive.New(archive.FolderStore(dir))
	ids, err := store.Clusters(ctx)
	if err != nil || len(ids) != 1 {
		return errors.Join(err, fmt.Errorf("the backup has the clusters %q, want one", ids))
	}
	bases, err := store.BaseBackups(ctx, ids[0])
	if err != nil || len(bases) == 0 {
		return errors.Join(err, errors.New("the backup has no readable base"))
	}
	segments, err := store.Segments(ctx, ids[0])
	if err != nil {
		return err
	}

	base, restored := bases[len(bases)-1], uint64(0)
	segments, end := archive.ContiguousSegments(segments, base.Revision)
	for kv, err := range store.KeysAt(ctx, base, segments, end) {
		if err != nil {
			return err
		}
		if kv.Key == backupLoss {
			restored = kv.ModRevision
		}
	}
	if restored < written {
		return fmt.Errorf("the stopped backup has %s at revision %d, want at least %d", backupLoss, restored, written)
	}
	return nil
}
