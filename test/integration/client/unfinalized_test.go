package client_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/proto/level"
)

// TestUnfinalizedClusterIsRejected: queues, lists, backups and mirrors have no fallback for the level below level.Oldest, so they
// must fail there with the way out. The status remains available.
func TestUnfinalizedClusterIsRejected(t *testing.T) {
	backups := archive.New(archive.FolderStore(t.TempDir()))
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		defer f.startNode("n1", &fakeNode{clusterMap: mapAtLevel(5, level.Oldest-1, level.Oldest)})()
		cl, done := f.connect(client.Config{}, "n1")
		defer done()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		session, err := concurrency.NewSession(cl)
		requireErrorIs(t, err, nil)
		defer session.Close(ctx)
		q := session.Queue("jobs")

		const advice = "kvctl upgrade finish"
		for name, err := range map[string]error{
			"push":    q.Push(ctx, nil),
			"put job": errorOf(q.PutJob(ctx, "job", nil)),
			"pop":     errorOf(q.TryPop(ctx)),
			"pause":   q.Pause(ctx),
			"depth":   errorOf(q.Depth(ctx)),
			"delete":  errorOf(cl.DeleteAll(ctx)),
			"lock":    errorOf(cl.LockState(ctx, "l")),
			"locks":   errorOf(cl.Locks(ctx)),
			"lease":   errorOf(cl.LeaseState(ctx, 1)),
			"leases":  errorOf(cl.Leases(ctx)),
			"standby": errorOf(cl.Admin().MakeStandby(ctx)),
			"backup":  errorOf(backups.Create(ctx, archive.NewClusterSource(cl), archive.CreateOptions{Program: "test"})),
			"promote": errorOf(mirror.Promote(ctx, cl, mirror.PromoteOptions{})),
		} {
			if !errors.Is(err, client.ErrRefused) || !strings.Contains(err.Error(), advice) {
				t.Errorf("%s: got %v, want ErrRefused with %q", name, err, advice)
			}
		}

		status, err := cl.Admin().Status(ctx)
		requireErrorIs(t, err, nil)
		if !strings.Contains(status.MigrationStep, advice) {
			t.Errorf("the status has the step %q, want %q", status.MigrationStep, advice)
		}
	})
}
