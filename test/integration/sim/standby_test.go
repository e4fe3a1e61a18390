package sim

import (
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/mirror"
)

// recoverSurvivors recovers a cluster that has just lost a quorum, and returns a new client.
func recoverSurvivors(t *testing.T, c *Cluster) *client.Client {
	t.Helper()
	time.Sleep(quietTime)
	operator := c.Connect("operator", client.Config{})
	plan, err := operator.Admin().PlanRecovery(timeoutContext(t, recoverTimeout))
	noError(t, err)
	noError(t, operator.Admin().Recover(timeoutContext(t, recoverTimeout), plan))
	return operator
}

// After a recovery of the meta shard alone, the mirror resumes by itself, and a switchover loses nothing.
func TestSwitchoverAfterMetaRecovery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		east, west := Start(t, Config{Nodes: 5, Shards: 1}), Start(t, Config{Nodes: 1, Shards: 1})
		defer west.Close()
		defer east.Close()
		east.WaitReady(recoverTimeout, east.Names()...)
		from, to := east.Connect("app", client.Config{}), west.Connect("app", client.Config{})
		m := startMirror(t, from, to, mirror.Options{})
		defer m.stop()
		m.awaitCopied(put(t, from, "before", "1"))

		clusterMap, err := from.Admin().LatestClusterMap(t.Context())
		noError(t, err)
		for _, name := range east.Names() {
			if !slices.Contains(clusterMap.Shards[0].Replicas[:2], name) {
				east.Crash(name)
				delete(east.peers, name)
			}
		}
		operator := recoverSurvivors(t, east)
		time.Sleep(30 * time.Second)

		put(t, operator, "after", "1")
		identities := nextIdentities(t, operator)
		_, err = mirror.Promote(t.Context(), to, mirror.PromoteOptions{Source: operator})
		noError(t, err)
		compareKeys(t, operator, to)
		wantNewIdentities(t, to, identities)
	})
}

// Forgetting a standby releases the history that the source retains for it.
func TestForgetStandbyReleasesHistory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		from := east.Connect("app", client.Config{})
		m := startMirror(t, from, west.Connect("app", client.Config{}), mirror.Options{})
		time.Sleep(5 * time.Second)
		m.stop()

		old := put(t, from, "a", "1")
		put(t, from, "a", "2")
		compactAndRead := func() error {
			_, err := from.Admin().Compact(t.Context(), client.Compaction{})
			noError(t, err)
			_, err = from.Get(t.Context(), "a", client.AtRevision(old))
			return err
		}
		noError(t, mirror.ForgetTarget(t.Context(), from, "north"))
		noError(t, compactAndRead())

		noError(t, mirror.ForgetTarget(t.Context(), from, "west"))
		if err := compactAndRead(); !errors.Is(err, client.ErrCompacted) {
			t.Errorf("got %v after a compaction, want ErrCompacted", err)
		}
	})
}

// A demoted cluster rejects the changes to leases, quotas and users that its successor would lack, until it is writable again.
func TestDemotionRejectsChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		c := Start(t, Config{Nodes: 1, Shards: 1})
		defer c.Close()
		c.WaitReady(recoverTimeout, "n1")
		root := c.EnableAccessControl(ctx)
		app := newUser(t, c, root, "app", client.Permission{Kind: "write"}, client.Permission{Kind: "operate"})
		lease := putLeased(t, app, "coupon", month)
		token, err := root.Admin().CreateToken(ctx, "app", client.NewToken{})
		noError(t, err)

		expect := func(forApp, forRoot error) {
			check := func(request string, got, want error) {
				if !errors.Is(got, want) {
					t.Errorf("%s returned %v, want %v", request, got, want)
				}
			}
			_, err := app.Grant(ctx, month)
			check("Grant", err, forApp)
			_, err = app.KeepAlive(ctx, lease)
			check("KeepAlive", err, forApp)
			check("Revoke", app.Revoke(ctx, lease), forApp)
			_, err = app.Admin().SetQuota(ctx, client.QuotaChange{Prefix: "shop/", Keys: new(uint64(1))})
			check("SetQuota", err, forApp)
			_, err = root.Admin().CreateToken(ctx, "app", client.NewToken{})
			check("CreateToken", err, forRoot)
			_, err = root.Admin().RevokeToken(ctx, token.TokenID)
			check("RevokeToken", err, forRoot)
		}

		_, err = root.Admin().Demote(ctx)
		noError(t, err)
		expect(client.ErrDenied, client.ErrRefused)

		_, err = root.Admin().SetReadOnly(ctx, false)
		noError(t, err)
		expect(nil, nil)
	})
}
