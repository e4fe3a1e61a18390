package sim

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestSlowCalls slows down a disk, followers or links. The response to a put, the node's log, the client's trace, and
// the list of calls in progress must all name the cause. If it is a follower, they must also say whether its disk or
// its network is slow.
func TestSlowCalls(t *testing.T) {
	const slow = 200 * time.Millisecond
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 1, Latency: 100 * time.Microsecond, SlowCall: slow / 2})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		time.Sleep(10 * time.Second)

		put := func() (leader string, took *kvdpb.Took) {
			for _, name := range c.Names() {
				resp, err := c.KV(name).Put(timeoutContext(t, 10*time.Second), &kvdpb.PutRequest{Op: &kvdpb.PutOp{Key: []byte("k")}})
				if err == nil {
					return name, resp.Header.Took
				}
			}
			t.Fatal("no node takes a put")
			return "", nil
		}
		leader, took := put()
		if took.Node > uint64(slow.Microseconds())/10 || took.Commands != 1 || took.Entry == 0 {
			t.Errorf("a put without delays took %v", took)
		}

		var trace client.Trace
		app := c.Connect("app", client.Config{Trace: func(_ context.Context, t client.Trace) { trace = t }})
		checkTrace := func(slowest, follower string) {
			t.Helper()
			_, err := app.Put(timeoutContext(t, 10*time.Second), "k", nil)
			var longest client.TracePart
			var sum time.Duration
			for _, p := range trace.Parts {
				if p.After != sum {
					t.Errorf("a part begins at %v, where %v are over", p.After, sum)
				}
				sum += p.Took
				if p.Took > longest.Took {
					longest = p
				}
			}
			if err != nil || trace.Op != "put" || longest.Name != slowest || longest.Took < slow*9/10 || trace.Took-sum > time.Millisecond || trace.Entry == 0 ||
				(follower != "" && (longest.FollowerAt != follower || !slices.Contains(c.Names(), longest.Follower))) {
				t.Errorf("want a put with most of its time in %q, not %+v, %v", slowest, trace, err)
			}
		}

		if _, err := app.Get(timeoutContext(t, 10*time.Second), "k"); err != nil { // connects the client
			t.Fatal(err)
		}
		c.Net.SetLatency("app", leader, slow)
		checkTrace("network", "")
		c.Net.SetLatency("app", leader, 0)

		others := c.NamesExcept(leader)
		delay := func(d time.Duration, names ...string) {
			for _, name := range names {
				c.Disk(name).SetSyncDelay(d)
			}
		}
		latency := func(d time.Duration) {
			for _, name := range others {
				c.Net.SetLatency(leader, name, d)
			}
		}

		for _, test := range []struct {
			name, slowest, follower string
			part                    func(*kvdpb.Took) uint64
			listAfter               time.Duration // when to request the list of calls in progress
			begin, end              func()
		}{
			{"disk", "log", "", (*kvdpb.Took).GetLog, slow / 2, func() { delay(slow, leader) }, func() { delay(0, leader) }},
			{"followers", "followers", "disk", (*kvdpb.Took).GetFollowers, 2 * slow, func() { delay(3*slow, others...) }, func() { delay(0, others...) }},
			{"links", "followers", "network", (*kvdpb.Took).GetFollowers, slow / 2, func() { latency(slow) }, func() { latency(100 * time.Microsecond) }},
		} {
			time.Sleep(2 * slowLogInterval)
			before := len(c.slowLines(leader))
			test.begin()
			time.Sleep(time.Second) // heartbeats measure the delay
			time.AfterFunc(test.listAfter, func() {
				nodes, err := app.Admin().Top(timeoutContext(t, 10*time.Second))
				top := jsonapi.NewTop(nodes)
				if len(top.UnderWay) != 1 || top.UnderWay[0].Op != "put" || top.UnderWay[0].Key != "k" ||
					top.UnderWay[0].Step != test.slowest || top.UnderWay[0].Node != leader || top.UnderWay[0].FollowerStep != test.follower {
					t.Errorf("with slow %s, the calls in progress are %+v, %v", test.name, top.UnderWay, err)
				}
			})
			_, took := put()
			checkTrace(test.slowest, test.follower)
			test.end()

			if part := test.part(took); part < uint64(slow.Microseconds())*9/10 || took.Node < part || took.Node > part+20_000 ||
				(test.follower != "" && (took.FollowerAt != test.follower || !slices.Contains(others, took.Follower))) {
				t.Errorf("with slow %s a put took %v", test.name, took)
			}
			lines := c.slowLines(leader)[before:]
			if len(lines) != 1 || !strings.Contains(lines[0], " op=put ") || !strings.Contains(lines[0], " most="+test.slowest+" ") ||
				(test.follower != "" && !strings.Contains(lines[0], " follower="+took.Follower+" follower_at="+test.follower+" ")) {
				t.Errorf("with slow %s the log has %q", test.name, lines)
			}
		}
	})
}

// slowLogInterval is the interval at which a node logs slow calls.
const slowLogInterval = time.Second

// slowLines returns the lines about slow calls in a node's log.
func (c *Cluster) slowLines(name string) (lines []string) {
	text, err := os.ReadFile(filepath.Join(c.cfg.Dir, name+".log"))
	if err != nil {
		c.t.Fatal(err)
	}
	for line := range strings.Lines(string(text)) {
		if strings.Contains(line, "slow request") {
			lines = append(lines, line)
		}
	}
	return lines
}

// TestStatusNamesSlowShard checks that the status names the shard whose writes take over a second because of slow
// disks, even before the first slow write has ended. Ten seconds after the last slow write, the status no longer names
// the shard.
func TestStatusNamesSlowShard(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 3})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		app := c.Connect("app", client.Config{})

		slow := func() (ids []uint32, written uint32) {
			st, err := app.Admin().Status(timeoutContext(t, 10*time.Second))
			if err != nil {
				t.Fatal(err)
			}
			for _, s := range st.Shards {
				if s.Keys > 0 {
					written = s.ID
				}
				if s.SlowestCall >= time.Second {
					ids = append(ids, s.ID)
				}
			}
			return ids, written
		}

		if _, err := app.Put(timeoutContext(t, 10*time.Second), "k", nil); err != nil {
			t.Fatal(err)
		}
		if ids, _ := slow(); len(ids) != 0 {
			t.Errorf("shards %v are slow with fast disks", ids)
		}

		for _, name := range c.Names() {
			c.Disk(name).SetSyncDelay(3 * time.Second)
		}
		done := make(chan struct{})
		go func() {
			defer close(done)
			_, _ = app.Put(timeoutContext(t, 10*time.Second), "k", nil) // it may fail
		}()
		time.Sleep(1500 * time.Millisecond)
		if ids, written := slow(); len(ids) != 1 || ids[0] != written {
			t.Errorf("shards %v are slow, but the write is on shard %d", ids, written)
		}

		for _, name := range c.Names() {
			c.Disk(name).SetSyncDelay(0)
		}
		<-done
		time.Sleep(12 * time.Second)
		if ids, _ := slow(); len(ids) != 0 {
			t.Errorf("shards %v are still reported as slow", ids)
		}
	})
}
