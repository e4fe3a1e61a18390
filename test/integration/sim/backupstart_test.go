package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/proto/level"
)

// The start of a backup or of a mirror's copy delays no writer, even while a lost client has latched a key.
func TestCopyStartDelaysNoWriter(t *testing.T) {
	const latency = 50 * time.Millisecond
	for name, copyFrom := range map[string]func(*testing.T, *client.Client){
		"backup": func(t *testing.T, source *client.Client) {
			store := archive.New(archive.FolderStore(t.TempDir()))
			noError(t, errorOf(store.Create(t.Context(), archive.NewClusterSource(source), archive.CreateOptions{})))
		},
		"mirror": func(t *testing.T, source *client.Client) {
			west, to, _ := startWithClient(t, Config{Nodes: 1, Shards: 1})
			defer west.Close()
			m := startMirror(t, source, to, mirror.Options{Access: new(false)})
			defer m.stop()
			m.awaitCopied(1)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withSettledCluster(t, Config{Nodes: 1, Shards: 3}, func(t *testing.T, east *Cluster, app *client.Client, _ *client.Map) {
				remote, lost := east.Connect("remote", client.Config{}), east.Connect("lost", client.Config{})
				east.Net.SetLatency("remote", "n1", latency)
				east.Net.SetLatency("n1", "remote", latency)

				var load routines
				load.begin(t.Context())
				var mu sync.Mutex
				var latencies []time.Duration
				load.run(func(ctx context.Context) {
					for ctx.Err() == nil {
						_, _, _ = lost.Internal().LatchKeys(ctx, time.Second, "abandoned") // waits until the previous latch expires
					}
				})
				for writer := range 3 {
					load.run(func(ctx context.Context) {
						for i := 0; sleepFor(ctx, 50*time.Millisecond); i++ {
							began := time.Now()
							put(t, app, fmt.Sprint(writer, "/", i%10), "v")
							mu.Lock()
							latencies = append(latencies, time.Since(began))
							mu.Unlock()
						}
					})
				}

				time.Sleep(time.Second)
				copyFrom(t, remote)
				load.cancel()
				load.running.Wait()
				if slowest := slices.Max(latencies); slowest >= latency {
					t.Errorf("the slowest put took %v, want less than %v", slowest, latency)
				}
			})
		})
	}
}

// A backup with only the backup role has the writes that were acknowledged before it began, and precedes all later ones. That holds
// whichever clock is ahead, and also for a transaction that its participants have not resolved yet.
func TestBackupCoversAcknowledgedWrites(t *testing.T) {
	for _, featureLevel := range []uint32{level.WriteFences - 1, level.Newest} {
		t.Run(fmt.Sprint("level ", featureLevel), func(t *testing.T) {
			cfg := Config{Shards: 3, BootstrapLevel: &featureLevel}
			withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
				root := c.EnableAccessControl(t.Context())
				archivist := newUser(t, c, root, "archivist", client.Permission{Kind: "backup"})
				keys := 0
				for _, ahead := range c.Names() {
					for _, size := range []int{1, 1, 1, 10} {
						time.Sleep(2 * time.Second)
						c.JumpClock(ahead, time.Second)
						var txn client.Txn
						for range size {
							keys++
							txn.Then = append(txn.Then, client.OpPut(fmt.Sprint(keys), nil))
						}

						// Begin holds the history first, which would tell the archivist the shards' revisions.
						written, err := root.Txn(t.Context(), txn)
						noError(t, err)
						rev, err := archivist.Internal().CurrentRevision(t.Context())
						noError(t, err)
						if next := put(t, root, "1", "later"); rev < written.Revision || rev >= next {
							t.Fatalf("got the revision %d, want between the writes at %d and %d", rev, written.Revision, next)
						}

						c.JumpClock(ahead, -time.Second)
					}
				}

				store := archive.New(archive.FolderStore(t.TempDir()))
				base, err := store.Create(t.Context(), archive.NewClusterSource(archivist), archive.CreateOptions{})
				noError(t, err)
				if int(base.KeyCount) != keys {
					t.Errorf("the backup has %d keys, want %d", base.KeyCount, keys)
				}
			})
		})
	}
}

// Unlike a watch, a backup without a deadline does not wait for the end of an outage.
func TestCurrentRevisionInOutage(t *testing.T) {
	withSettledCluster(t, Config{Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		c.Crash("n2")
		c.Crash("n3")
		began := time.Now()
		if _, err := cl.Internal().CurrentRevision(t.Context()); !errors.Is(err, client.ErrUnavailable) {
			t.Errorf("got %v, want ErrUnavailable", err)
		}
		if took := time.Since(began); took > client.DefaultTimeout+time.Second {
			t.Errorf("failed after %v, want about %v", took, client.DefaultTimeout)
		}
	})
}
