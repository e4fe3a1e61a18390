package client_test

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// must returns the result of a call that sets a test up.
func must[T any](result T, err error) T {
	if err != nil {
		panic(err)
	}
	return result
}

// optionScene is the fresh state for one call of TestEveryOptionCounts. Its directory has the permanent keys "a" and "c", and
// "b" with a TTL. At firstRevision, it had only an older "a", and "0".
type optionScene struct {
	ctx           context.Context // ends with the scene
	cluster       *sim.Cluster
	cl, other     *client.Client
	session       *concurrency.Session
	readable      *client.Readable
	dir           string
	firstRevision uint64
	otherRevision uint64 // see writeElsewhere
	selection     string // the prefix that calls select; normally dir
	watchedKey    string // a key in the selection

	// Options store these.
	sum      int64
	info     client.RangeInfo
	hasQuota bool

	partitioned bool
	log         strings.Builder
}

// sceneLock is a lock name that is the same in all scenes.
const sceneLock = "{lock}"

// optionScenes makes scenes.
type optionScenes struct {
	t         *testing.T
	cluster   *sim.Cluster
	cl, other *client.Client
	count     int
	samples   map[string]any
}

func newOptionScenes(t *testing.T, c *sim.Cluster) *optionScenes {
	return &optionScenes{
		t:       t,
		cluster: c,
		cl:      c.Connect("app", client.Config{}),
		other:   c.Connect("other", client.Config{}),
		samples: make(map[string]any),
	}
}

// sample returns a value of an option, for its type.
func (f *optionScenes) sample(name string) any {
	if f.samples[name] == nil {
		f.with(func(s *optionScene) { f.samples[name] = options[name].value(s) })
	}
	return f.samples[name]
}

func (f *optionScenes) with(use func(*optionScene)) {
	ctx, cancel := context.WithCancel(f.t.Context())
	defer cancel()
	f.count++
	s := &optionScene{ctx: ctx, cluster: f.cluster, cl: f.cl, other: f.other, dir: fmt.Sprintf("scene%06d/", f.count)}
	s.selection, s.watchedKey = s.dir, s.dir+"a"
	s.readable = must(s.cl.Internal().Readable(ctx))
	s.session = must(concurrency.NewSession(s.cl))
	defer s.session.Close(ctx)

	s.firstRevision = must(s.cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut(s.dir+"0", nil), client.OpPut(s.dir+"a", nil)}})).Revision
	must(s.cl.Txn(ctx, client.Txn{Then: []client.Op{
		client.OpDelete(s.dir + "0"),
		client.OpPut(s.dir+"a", []byte("1")),
		client.OpPut(s.dir+"b", []byte("2"), client.WithTTL(2*time.Hour)),
		client.OpPut(s.dir+"c", []byte("3")),
	}}))
	use(s)
}

// variableText matches what differs between scenes: their numbers, revisions and IDs.
var variableText = regexp.MustCompile(`scene[0-9]+|\b[0-9a-f]{8,}\b`)

// outcome makes a call in a new scene, and describes its results and effects. prepare and value may be nil.
func (f *optionScenes) outcome(call optionCall, prepare func(*optionScene), value func(*optionScene) any) (text string) {
	f.with(func(s *optionScene) {
		var opts []any
		if value != nil {
			opts = append(opts, value(s))
		}
		if prepare != nil {
			prepare(s)
		}
		call.run(s, opts)

		if s.partitioned {
			s.cluster.Net.Heal()
			s.cluster.WaitReady(time.Minute, s.cluster.Names()...)
		}
		s.note(s.sum, s.info.Revision != 0, s.hasQuota)
		s.noteKeys(s.cl.Range(s.ctx, client.Prefix(s.selection), client.IncludeReserved()))
		text = variableText.ReplaceAllString(s.log.String(), "#")
	})
	return text
}

// note adds to the outcome. Of an error, only the kind counts.
func (s *optionScene) note(values ...any) {
	for _, v := range values {
		switch v := v.(type) {
		case error:
			s.note(kindOf(v))
		case *client.KeyValue:
			s.note(v != nil)
		case client.KeyValue:
			s.note(v.Key + "=" + string(v.Value))
			if v.Expiry != nil {
				s.note(v.Expiry.TTL)
			} else if v.Lease != 0 {
				s.note("leased")
			}
		case nil:
		default:
			fmt.Fprint(&s.log, v, " ")
		}
	}
}

func kindOf(err error) string {
	for _, kind := range []error{client.ErrInvalid, context.DeadlineExceeded, client.ErrUnavailable} {
		if errors.Is(err, kind) {
			return strings.ReplaceAll(kind.Error(), client.ErrUnavailable.Error(), context.DeadlineExceeded.Error())
		}
	}
	return err.Error()
}

func (s *optionScene) noteKeys(keys iter.Seq2[client.KeyValue, error]) {
	for kv, err := range keys {
		s.note(kv, err)
	}
}

func (s *optionScene) recordQuota(int) bool {
	s.hasQuota = true
	return true
}

func (s *optionScene) loseQuorum() {
	time.Sleep(time.Second) // until all replicas have the keys
	s.partitioned = true
	s.cluster.Net.Partition([]string{"n1"}, []string{"n2", "n3"})
	s.cluster.Net.Partition([]string{"n2"}, []string{"n3"})
}

// writeUnseen changes the keys at a revision that the scene's client has not seen.
func (s *optionScene) writeUnseen() {
	time.Sleep(2 * time.Second)
	must(s.cl.Put(s.ctx, "elsewhere", nil))
	time.Sleep(10 * time.Millisecond)
	must(s.other.Txn(s.ctx, client.Txn{Then: []client.Op{client.OpPut(s.dir+"0", nil), client.OpPut(s.dir+"a", []byte("new"))}}))
}

// writeElsewhere lets the scene's client see a revision above that of the shard of "a".
func (s *optionScene) writeElsewhere() {
	clusterMap := must(s.cl.Admin().ClusterMap(s.ctx))
	shardOf := func(key string) uint32 { return clusterMap.Owners[slot.Of([]byte(key))] }
	key := "elsewhere"
	for shardOf(key) == shardOf(s.dir+"a") {
		key += "!"
	}

	// A background entry, such as an expiry or a checkpoint of leases, can take the shard of "a" past the write.
	const maxAttempts = 10
	for range maxAttempts {
		time.Sleep(2 * time.Second)
		s.otherRevision = must(s.cl.Put(s.ctx, key, nil)).Revision
		time.Sleep(time.Second) // until all replicas have it
		if s.appliedRevision(s.dir+"a") < s.otherRevision {
			return
		}
	}
	panic("the shard of the scene is never idle")
}

// appliedRevision returns the highest revision that a replica of a key's shard has applied.
func (s *optionScene) appliedRevision(key string) (highest uint64) {
	for _, name := range s.cluster.Names() {
		highest = max(highest, s.cluster.Node(name).Replica(key).GetRevision())
	}
	return highest
}

// selectReserved moves the selection to a range that reaches into the reserved keys, and has three of them.
func (s *optionScene) selectReserved() {
	s.selection = "once"
	for _, key := range []string{"a", "b", "c"} {
		must(s.cl.Put(s.ctx, "once/{job}/"+key, nil, client.AllowReserved()))
	}
	s.watchedKey = "once/{job}/a"
}

func (s *optionScene) compact() { must(s.cl.Admin().Compact(s.ctx, client.Compaction{})) }
