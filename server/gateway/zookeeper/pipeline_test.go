package zookeeper

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/test/harness/seeded"
	"github.com/kvd-io/kvd/test/integration/sim"
)

type testRequest struct {
	op     int32
	encode func(e *encoder)
}

type testReply struct {
	code   int32
	body   decoder
	zxid   int64
	events int // received before the reply, since takeEvents
}

func asRequests(writes ...*writeRequest) (requests []testRequest) {
	for _, w := range writes {
		requests = append(requests, testRequest{w.op, encodeWrite(w)})
	}
	return requests
}

// pipeline sends all requests before it receives the replies.
func (c *testClient) pipeline(requests []testRequest) (replies []testReply) {
	c.t.Helper()
	for _, r := range requests {
		c.send(r.op, r.encode)
	}
	for i := range requests {
		xid, code, body := c.receive()
		if want := c.xid - int32(len(requests)-1-i); xid != want {
			c.t.Fatalf("got a reply to request %d with code %d, want one to %d", xid, code, want)
		}
		c.received = c.received[:len(c.received)-1]
		replies = append(replies, testReply{code, body, c.zxid, strings.Count(strings.Join(c.received, " "), "event")})
	}
	return replies
}

func (c *testClient) watchSubtree(path string) {
	const recursive = 1
	c.call(opAddWatch, func(e *encoder) { e.string(path); e.int32(recursive) })
}

// randomRequests returns writes, and reads with and without watches, on a few znodes below root.
func randomRequests(r *rand.Rand, root string, n int) (requests []testRequest) {
	path := func() string { return root + []string{"/a", "/b", "/c", "/d", "/e", "/a/x", "/a/y", "/b/x"}[r.IntN(8)] }
	write := func() *writeRequest {
		data := fmt.Sprint(r.IntN(1000))
		return []*writeRequest{newCreateWrite(path(), data, 0), newSetWrite(path(), data), newDeleteWrite(path())}[r.IntN(5)/2]
	}
	for range n {
		switch r.IntN(8) {
		case 0, 1, 2:
			op := []int32{opExists, opGetData, opGetChildren2}[r.IntN(3)]
			requests = append(requests, testRequest{op, encodePath(path(), r.IntN(2) == 0)})
		case 3:
			requests = append(requests, asRequests(&writeRequest{op: opMulti, parts: []*writeRequest{write(), write()}})...)
		default:
			requests = append(requests, asRequests(write())...)
		}
	}
	return requests
}

// describe returns what does not depend on batching: no zxids and times, and the number of earlier events only for reads.
func (r testReply) describe(op int32) string {
	text := fmt.Sprint("operation ", op, ", code ", r.code)
	if !mayQueue(op) {
		return text
	}
	switch op {
	case opGetData:
		text += fmt.Sprintf(", data %q", r.body.buffer())
	case opGetChildren2:
		text += fmt.Sprint(", children ", slices.Sorted(slices.Values(decodeList(&r.body, r.body.string))))
	}
	r.body.bytes(32)
	return fmt.Sprintf("%s, counters %x, after %d events", text, r.body.bytes(28), r.events)
}

// TestPipelineEqualsSequence: random requests have the same results whether a client pipelines them or waits for each reply. The
// client and a watcher on another node receive the same events in the same order, and the trees of the nodes stay equal.
func TestPipelineEqualsSequence(t *testing.T) {
	seed := seeded.Seed(t)
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Shards: 1, Latency: time.Millisecond})
		defer g.close()

		run := func(root string, depth int) (log []string) {
			c, watcher := g.dial("n1", nil), g.dial("n2", &testClient{timeout: 40_000})
			c.mustExecute(newCreateWrite(root, "", 0))
			watcher.call(opSync, func(e *encoder) { e.string("/") })
			watcher.watchSubtree(root)
			for requests := range slices.Chunk(randomRequests(rand.New(rand.NewPCG(seed, 0)), root, 600), depth) {
				for i, reply := range c.pipeline(requests) {
					log = append(log, reply.describe(requests[i].op))
				}
			}
			watcher.call(opSync, func(e *encoder) { e.string("/") })
			for _, event := range slices.Concat(c.takeEvents(), watcher.takeEvents()) {
				log = append(log, "event "+strings.Replace(event, root, "", 1))
			}
			return append(log, "end")
		}

		want, got := run("/sequence", 1), run("/pipeline", 60)
		for i := range want {
			if got[i] != want[i] {
				t.Fatalf("result %d: got %s, want %s", i, got[i], want[i])
			}
		}

		synctest.Wait()
		if got, want := g.servers["n1"].loadedTree().describe(), g.servers["n2"].loadedTree().describe(); got != want {
			t.Errorf("the writer's tree is\n%swant\n%s", got, want)
		}
	})
}

// TestReadsShareCommits: reads, watches and pings between the writes of a session cost no commits, even on the same znode. No
// reply has a zxid whose event is still to come.
func TestReadsShareCommits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Shards: 1, Latency: time.Millisecond})
		defer g.close()
		c := g.dial("n1", nil)
		c.mustExecute(newCreateWrite("/a", "", 0))
		var requests []testRequest
		for i := range 50 {
			requests = append(requests, testRequest{opSetData, encodeWrite(newSetWrite("/a", fmt.Sprint(i)))},
				testRequest{opGetData, encodePath("/a", true)}, testRequest{opMultiRead, encodeMultiRead(opGetChildren, "/")}, testRequest{opPing, nil})
		}

		commits, seenZxid := map[int64]bool{}, int64(0)
		for i, replies := range slices.Collect(slices.Chunk(c.pipeline(requests), 4)) {
			set, get := replies[0], replies[1]
			_, mzxid := set.body.int64(), set.body.int64()
			commits[mzxid>>zxidBatchIndexBits] = true
			if seenZxid >= mzxid {
				t.Fatalf("write %d has the zxid %x, and the read before it %x", i, mzxid, seenZxid)
			}
			seenZxid = get.zxid
			if got := string(get.body.buffer()); got != fmt.Sprint(i) {
				t.Fatalf("read %d: got %s", i, got)
			}
			if get.events != i {
				t.Fatalf("read %d follows %d events, want %d", i, get.events, i)
			}
		}

		if len(commits) > 2 {
			t.Errorf("got %d commits, want at most 2", len(commits))
		}
	})
}

// TestPipelinesOfSeveralNodes: while sessions on all nodes pipeline writes and reads of one znode, each read returns a
// version between the surrounding writes' versions, and each write is executed once.
func TestPipelinesOfSeveralNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Shards: 1, Latency: time.Millisecond})
		defer g.close()
		g.dial("n1", nil).mustExecute(newCreateWrite("/a", "", 0))

		const rounds, pairs = 10, 5
		requests := slices.Repeat(append(asRequests(newSetWrite("/a", "")), testRequest{opExists, encodePath("/a", false)}), pairs)
		var running sync.WaitGroup
		var last [3]int32
		for node, name := range g.cluster.Names() {
			c := g.dial(name, nil)
			running.Go(func() {
				for range rounds {
					for i, reply := range c.pipeline(requests) {
						_, version := reply.body.bytes(32), reply.body.int32()
						if least := last[node] + int32(1-i%2); version < least {
							t.Errorf("%s: got version %d, want at least %d", name, version, least)
						}
						last[node] = version
					}
				}
			})
		}
		running.Wait()

		if got, want := int(slices.Max(last[:])), len(last)*rounds*pairs; got != want {
			t.Errorf("the last version is %d, want %d", got, want)
		}
	})
}

// TestStatFollowsReads: while another node creates children, a write never reports fewer of them than the read before it.
func TestStatFollowsReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Shards: 1, Latency: time.Millisecond})
		defer g.close()
		c, creator := g.dial("n1", nil), g.dial("n2", nil)
		c.mustExecute(newCreateWrite("/a", "", 0))
		var creating sync.WaitGroup
		defer creating.Wait()
		creating.Go(func() {
			for range 30 {
				creator.mustExecute(newCreateWrite("/a/", "", modeSequential))
			}
		})

		requests := slices.Repeat(append(asRequests(newSetWrite("/a", "")), testRequest{opExists, encodePath("/a", false)}), 3)
		last := int32(0)
		for range 30 {
			for _, reply := range c.pipeline(requests) {
				_, children := reply.body.bytes(56), reply.body.int32()
				if children < last {
					t.Errorf("got %d children after %d", children, last)
				}
				last = children
			}
		}
	})
}
