package releases

import (
	"bytes"
	"context"
	"errors"
	"os"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/reserved"
)

// TestRestore: a new cluster gets all keys, messages and users from the backup of any release.
func TestRestore(t *testing.T) {
	forEachSample(t, backupKind, func(t *testing.T, s *sample) {
		s.addRestorer(t)
		simulate(t, s, func(c *cluster) {
			c.restore(plainBackup, false /* withLeased */)

			// Earlier backups have no TTLs, so a restore skips such keys.
			hasTTLs := c.Level >= withTTLs
			c.checkRestoredKeys(hasTTLs)
			if hasTTLs {
				c.checkRevocation()
				c.checkHidden("delayed")
			}
			c.checkAccess()
			c.consumeQueues()
			c.awaitDeletion("expiring/")
			c.checkWrites()
			c.checkGateways()
			c.checkConsistency()
		})
	})
}

// TestRestoreEncrypted: the same holds for encrypted backups. Keys with a lease can be restored as permanent ones, even if the backup
// has no TTLs.
func TestRestoreEncrypted(t *testing.T) {
	forEachSample(t, backupKind, func(t *testing.T, s *sample) {
		s.addRestorer(t)
		simulate(t, s, func(c *cluster) {
			c.restore(encryptedBackup, true /* withLeased */)
			c.checkRestoredKeys(true /* withLeased */)
			c.checkAccess()
		})
	})
}

func (s *sample) openArchive(t *testing.T, name string) *archive.Archive {
	t.Helper()
	var store archive.Store = archive.FolderStore(s.path(name))
	if name == encryptedBackup {
		secret, err := os.ReadFile(s.path(clusterKeyFile))
		check(t, err)
		store, err = archive.NewEncryptedStore(store, bytes.TrimSpace(secret))
		check(t, err)
	}
	return archive.New(store)
}

// planRestore selects the first base backup, and all changes after it.
func planRestore(ctx context.Context, a *archive.Archive) (base *archive.Manifest, opts archive.RestoreOptions, err error) {
	clusters, err := a.Clusters(ctx)
	if len(clusters) == 0 {
		return nil, opts, errors.Join(errors.New("the archive is empty"), err)
	}
	bases, err := a.BaseBackups(ctx, clusters[0])
	if len(bases) == 0 || err != nil {
		return nil, opts, errors.Join(errors.New("the archive has no base backup"), err)
	}
	segments, err := a.Segments(ctx, clusters[0])
	opts.Segments, opts.Revision = archive.ContiguousSegments(segments, bases[0].Revision)
	return bases[0], opts, err
}

// restore verifies an archive, and restores its users and keys into a new cluster.
func (c *cluster) restore(name string, withLeased bool) {
	c.t.Helper()
	ctx := c.t.Context()
	c.start(c.Nodes...)
	a := c.openArchive(c.t, name)
	base, opts, err := planRestore(ctx, a)
	check(c.t, err)
	if len(opts.Segments) == 0 {
		c.t.Fatal("the archive has no changes")
	}
	check(c.t, errors.Join(a.VerifyBase(ctx, base, func(uint64) {}), a.VerifySegments(ctx, base.Cluster), a.VerifyRecords(ctx, base.Cluster)))

	restorer := c.newClient(c.t, client.Config{Dial: c.dial, Token: c.restorerToken, Restorer: true})
	defer restorer.Close()
	opts.RevisionIsDefault = true
	opts.Initial = true
	opts.WithLeased = withLeased
	_, err = a.Restore(ctx, restorer, base, opts)
	check(c.t, err)
	c.connectAdmin()
}

const (
	usersFile    = "users.yaml"
	restorerName = "restorer"
)

// addRestorer makes a new cluster start with one administrator, and await a restore.
func (s *sample) addRestorer(t *testing.T) {
	s.restorerToken = secure.NewToken()
	check(t, os.WriteFile(s.path("restorer.token"), []byte(s.restorerToken), 0o600))
	check(t, os.WriteFile(s.path(usersFile), []byte("users: {"+restorerName+": {roles: [admin], token-file: restorer.token}}"), 0o600))
}

// removeRestorer removes the initial user, and the IDs that a restore may change because of it.
func removeRestorer(access *kvdpb.GetAccessResponse) {
	access.Users = slices.DeleteFunc(access.Users, func(u *kvdpb.User) bool { return u.Name == restorerName })
	access.Tokens = slices.DeleteFunc(access.Tokens, func(t *kvdpb.Token) bool { return t.User == restorerName })
	for _, user := range access.Users {
		user.Id = 0
	}
	for _, token := range access.Tokens {
		token.UserId = 0
	}
}

// checkRestoredKeys compares the keys with those that the release has reported. A key with a lease gets a new one, and possibly a new
// revision. The reserved ones among them are the timers of queues and the keys of sessions, which a restore may skip.
func (c *cluster) checkRestoredKeys(withLeased bool) {
	c.t.Helper()
	keys := readKeys(c.t, c.admin)
	for _, want := range c.Keys {
		got, found := keys[want.Key]
		delete(keys, want.Key)
		if want.Lease == "" && !got.equal(want) {
			c.t.Errorf("got the key %v, want %v", got, want)
		}

		isRequired := want.Lease != "" && withLeased && !reserved.Is([]byte(want.Key))
		if isRequired && (!found || !bytes.Equal(got.Value, want.Value)) {
			c.t.Errorf("got the key %v, want the value of %v", got, want)
		}
	}
	delete(keys, "{zookeeper/default}amirror") // written by the restore
	for _, got := range keys {
		c.t.Errorf("got the additional key %v", got)
	}
}
