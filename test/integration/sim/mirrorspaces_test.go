package sim

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/mirror"
)

// TestMirrorSpaceTags copies a keyspace of the etcd API that has different tags in the two clusters. Once the target has
// keys with its tag, a comparison must still find them equal, and a second copy must succeed.
func TestMirrorSpaceTags(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		from, to := east.Connect("app", client.Config{}), west.Connect("app", client.Config{})

		var spaces [2]client.Keyspace
		for i, c := range []*client.Client{from, to} {
			var err error
			spaces[i], err = c.Admin().CreateKeyspace(timeoutContext(t, recoverTimeout), "k8s", uint32(i+1))
			if err != nil {
				t.Fatal(err)
			}
		}
		if spaces[0].Tag == spaces[1].Tag {
			t.Fatalf("both clusters use the tag %s", spaces[0].Tag)
		}

		last := put(t, from, spaces[0].Tag+"kpod", "1")
		m := startMirror(t, from, to, mirror.Options{HistoryHold: time.Second})
		defer func() { m.stop() }()
		m.awaitCopied(last)
		d, err := mirror.Compare(timeoutContext(t, recoverTimeout), from, to)
		if want := (mirror.Differences{Same: 1}); err != nil || d != want {
			t.Errorf("after the copy, the differences are %+v, %v", d, err)
		}

		m.stop()
		time.Sleep(time.Minute) // until the source no longer keeps its history for the mirror
		put(t, from, spaces[0].Tag+"kpod", "2")
		if _, err := from.Admin().Compact(timeoutContext(t, recoverTimeout), client.Compaction{}); err != nil {
			t.Fatal(err)
		}

		m.start()
		m.awaitCopied(put(t, from, spaces[0].Tag+"kpod", "3"))
		if kv, err := to.Get(timeoutContext(t, recoverTimeout), spaces[1].Tag+"kpod"); err != nil || string(kv.Value) != "3" {
			t.Errorf("after the second copy, the target has %q, %v", kv.Value, err)
		}
		if reports, _ := m.reportsAndError(); !strings.Contains(reports, "comparing all keys") {
			t.Errorf("there was no second copy: the mirror reported %q", reports)
		}
	})
}

// TestMirrorNewTags: while a mirror starts, clients write the first keys of new datacenters and keyspaces. The mirror
// copies them, too.
func TestMirrorNewTags(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		for _, c := range []*Cluster{east, west} {
			c.Net.SetDefaultLatency(5 * time.Millisecond)
		}
		from, to := east.Connect("app", client.Config{}), west.Connect("app", client.Config{})
		m := startMirror(t, east.Connect("mirror", client.Config{}), west.Connect("mirror", client.Config{}), mirror.Options{})
		defer func() { m.stop() }()

		const each = 20
		last := uint64(0)
		for i := range each {
			put(t, from, fmt.Sprintf("{consul/dc%d}kx", each-i), "1")
			space, err := from.Admin().CreateKeyspace(timeoutContext(t, recoverTimeout), fmt.Sprint("k8s-", each-i), 0)
			if err != nil {
				t.Fatal(err)
			}
			last = put(t, from, space.Tag+"kpod", "1")
		}

		m.awaitCopied(last)
		d, err := mirror.Compare(timeoutContext(t, recoverTimeout), from, to)
		if want := (mirror.Differences{Same: 2 * each}); err != nil || d != want {
			t.Errorf("after the copy, the differences are %+v, %v", d, err)
		}
		target, err := to.Admin().LatestClusterMap(timeoutContext(t, recoverTimeout))
		if err != nil || len(target.Spaces) != 1+each {
			t.Errorf("the target has the keyspaces %v, %v", target.Spaces, err)
		}
	})
}
