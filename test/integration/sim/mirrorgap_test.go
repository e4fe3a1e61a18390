package sim

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/mirror"
)

// TestMirrorCopiesAgain breaks the stream of changes: the source compacts its history or is set back to a snapshot, or keys
// with leases expire in the target. Afterwards, the target must have all keys of the source again.
func TestMirrorCopiesAgain(t *testing.T) {
	for _, gap := range []string{"compacted", "set back", "without the mirror", "without its lease"} {
		t.Run(gap, func(t *testing.T) {
			snapshots := t.TempDir()
			synctest.Test(t, func(t *testing.T) {
				east, west := startTwoClusters(t, 1)
				defer west.Close()
				defer east.Close()
				from, to := east.Connect("app", client.Config{}), west.Connect("app", client.Config{})
				for i := range 20 {
					put(t, from, fmt.Sprint("kept", i), "1")
				}
				m := startMirror(t, east.Connect("mirror", client.Config{}), west.Connect("mirror", client.Config{}), mirror.Options{HistoryHold: time.Second})
				defer func() { m.stop() }()
				m.awaitCopied(put(t, from, "a", "1"))

				want := ""
				switch gap {
				case "compacted":
					m.stop()
					time.Sleep(time.Minute)
					put(t, from, "missed", "1")
					if _, err := from.Delete(timeoutContext(t, recoverTimeout), "kept1"); err != nil {
						t.Fatal(err)
					}
					if _, err := from.Admin().Compact(timeoutContext(t, recoverTimeout), client.Compaction{}); err != nil {
						t.Fatal(err)
					}
					m.start()
					want = "no longer has the changes"

				case "set back":
					east.forEachStoppedNode(func(name string) error {
						return os.CopyFS(filepath.Join(snapshots, name), os.DirFS(east.dataDir(name)))
					})
					put(t, from, "a", "2")
					m.awaitCopied(put(t, from, "lost", "1"))
					east.forEachStoppedNode(func(name string) error {
						if err := os.RemoveAll(east.dataDir(name)); err != nil {
							return err
						}
						return os.CopyFS(east.dataDir(name), os.DirFS(filepath.Join(snapshots, name)))
					})
					want = "rolled back"

					// Only the target has the lost writes. The mirror must remember that once the source has compacted the evidence.
					m.awaitRejection()
					time.Sleep(time.Minute)
					put(t, from, "a", "3")
					_, err := from.Admin().Compact(timeoutContext(t, recoverTimeout), client.Compaction{})
					noError(t, err)
					m.start()
					m.awaitRejection()
					if keys := allKeys(t, to); keys["a"] != "2" || keys["lost"] != "1" {
						t.Errorf("the target has %v, want the writes that the source has lost", keys)
					}
					m.options.AllowReplace = true
					m.start()

				default:
					lease, err := from.Grant(timeoutContext(t, recoverTimeout), time.Hour)
					if err != nil {
						t.Fatal(err)
					}
					res, err := from.Put(timeoutContext(t, recoverTimeout), fmt.Sprintf("election/%x", lease), nil, client.WithLease(lease))
					if err != nil {
						t.Fatal(err)
					}
					m.awaitCopied(res.Revision)
					compareKeys(t, from, to)
					if gap == "without its lease" { // as after a long pause of the mirror's process
						st := m.awaitCopied(0)
						id, err := strconv.ParseUint(st.Lease, 16, 64)
						if err != nil {
							t.Fatal(err)
						}
						asMirror, err := to.Admin().ConnectAsMirror()
						noError(t, err)
						noError(t, errors.Join(asMirror.Revoke(timeoutContext(t, recoverTimeout), id), asMirror.Close()))
						m.awaitCopied(0) // the keys must come back even if no client rewrites them
						compareKeys(t, from, to)
						want = "lease in the target has expired"
						break
					}

					m.stop()
					time.Sleep(2 * time.Minute)
					if st, err := mirror.ReadStatus(timeoutContext(t, recoverTimeout), to); err != nil || st.Consistent {
						t.Errorf("without the mirror, the status of the target is %+v, %v", st, err)
					}
					if _, err := mirror.Promote(t.Context(), to, mirror.PromoteOptions{}); !errors.Is(err, mirror.ErrInconsistent) {
						t.Errorf("promoting the target returned %v, want ErrInconsistent", err)
					}
					m.start()
					m.awaitCopied(0)
					if reports, _ := m.reportsAndError(); strings.Count(reports, "copied") != 1 {
						t.Errorf("the mirror reported %q, want no second full sync", reports)
					}
				}

				m.awaitCopied(put(t, from, "now", "1"))
				compareKeys(t, from, to)
				if reports, _ := m.reportsAndError(); !strings.Contains(reports, want) {
					t.Errorf("the mirror reported %q", reports)
				}
			})
		})
	}
}

// TestMirrorAfterMostKeysVanished: a mirror that has missed the expiry of most keys syncs again by itself. It stops if they were
// deleted long before their TTL elapsed.
func TestMirrorAfterMostKeysVanished(t *testing.T) {
	const shortTTL = 5 * time.Second
	for _, ttl := range []time.Duration{shortTTL, time.Hour} {
		t.Run(ttl.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				east, west := startTwoClusters(t, 1)
				defer west.Close()
				defer east.Close()
				from, to := east.Connect("app", client.Config{}), west.Connect("app", client.Config{})
				m := startMirror(t, east.Connect("mirror", client.Config{}), west.Connect("mirror", client.Config{}), mirror.Options{HistoryHold: time.Second})
				defer m.stop()
				m.awaitCopied(put(t, from, "kept", "1"))
				for i := range 20 {
					noError(t, errorOf(from.Put(t.Context(), fmt.Sprint("session/", i), nil, client.WithTTL(ttl))))
				}
				m.awaitCopied(put(t, from, "kept", "2"))

				m.stop()
				time.Sleep(2 * shortTTL)
				noError(t, errorOf(from.DeletePrefix(t.Context(), "session/")))
				last := put(t, from, "kept", "3")
				noError(t, errorOf(from.Admin().Compact(t.Context(), client.Compaction{})))
				m.start()
				if ttl > shortTTL {
					m.awaitRejection()
					return
				}

				m.awaitCopied(last)
				compareKeys(t, from, to)
				if reports, _ := m.reportsAndError(); !strings.Contains(reports, "deleted 20") {
					t.Errorf("the mirror reported %q, want a sync that deletes the 20 expired keys", reports)
				}
			})
		})
	}
}

// TestMirrorWrongCluster checks that a mirror deletes nothing if its source is the wrong cluster, or was replaced by
// an empty one.
func TestMirrorWrongCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		from, to := east.Connect("app", client.Config{}), west.Connect("app", client.Config{})
		put(t, from, "one", "1")
		for i := range 10 {
			put(t, to, fmt.Sprint("precious", i), "1")
			if i%2 == 0 {
				put(t, from, fmt.Sprint("precious", i), "other")
			}
		}

		before := allKeys(t, to)
		m := startMirror(t, from, to, mirror.Options{})
		time.Sleep(time.Minute)
		m.stop()
		if _, err := m.reportsAndError(); !errors.Is(err, mirror.ErrWouldReplace) || !strings.Contains(err.Error(), "10 of these keys") {
			t.Errorf("the mirror ended with %v", err)
		}
		if after := allKeys(t, to); !maps.Equal(after, before) {
			t.Errorf("the target had %v, and has %v", before, after)
		}

		if err := mirror.Follow(t.Context(), from, from, mirror.Options{}); !errors.Is(err, mirror.ErrSameCluster) {
			t.Errorf("a cluster follows itself: %v", err)
		}

		m.options.AllowReplace = true
		m.start()
		m.awaitCopied(put(t, from, "two", "1"))
		compareKeys(t, from, to)
	})
}
