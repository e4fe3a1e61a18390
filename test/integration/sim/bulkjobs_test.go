package sim

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/test/harness/check"
)

// maxBulkSlowdown is how much longer a transaction of jobs may take than one of as many puts.
const maxBulkSlowdown = 6

type jsonObject = map[string]any

// bulkLab measures transactions with size operations.
type bulkLab struct {
	t       *testing.T
	cluster *Cluster
	session *concurrency.Session
	gateway string
	size    int
	puts    time.Duration
}

func withBulkLab(t *testing.T, cfg Config, size int, test func(*bulkLab)) {
	withQueueConfig(t, cfg, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		time.Sleep(15 * time.Second) // leaders move to their preferred nodes
		l := &bulkLab{t: t, cluster: c, session: s, gateway: "n1", size: size}
		if c.Metric("n1", "kvd_shard_leader", "1") == 1 {
			l.gateway = "n2"
		}
		put := func(i int) jsonObject { return jsonObject{"put": jsonObject{"key": fmt.Sprint("k", i), "text": "x"}} }
		l.post(http.StatusOK, 10, put) // opens the gateway's connections
		_, l.puts = l.post(http.StatusOK, size, put)
		test(l)
	})
}

func (l *bulkLab) post(status, size int, op func(i int) jsonObject) (body string, took time.Duration) {
	l.t.Helper()
	ops := make([]jsonObject, size)
	for i := range ops {
		ops[i] = op(i)
	}
	request, err := json.Marshal(jsonObject{"then": ops})
	noError(l.t, err)
	began := time.Now()
	resp := keyedRequest{line: "POST txn " + string(request)}.want(l.t, l.cluster, l.gateway, status)
	return resp.body, time.Since(began)
}

func (l *bulkLab) wantFast(what string, took time.Duration) {
	l.t.Helper()
	l.t.Logf("%d %s: %v; puts: %v", l.size, what, took, l.puts)
	if took > maxBulkSlowdown*l.puts {
		l.t.Errorf("%d %s took %v, want at most %d times the %v of as many puts", l.size, what, took, maxBulkSlowdown, l.puts)
	}
}

// overHTTP commits a JSON transaction, in whose response each operation must have a result.
func (l *bulkLab) overHTTP(what, result string, op func(i int) jsonObject) {
	l.t.Helper()
	body, took := l.post(http.StatusOK, l.size, op)
	l.wantFast(what, took)
	if got := strings.Count(strings.Join(strings.Fields(body), ""), result); got != l.size {
		l.t.Errorf("%s: got %d times %s, want %d: %.200s", what, got, result, l.size, body)
	}
}

func (l *bulkLab) inJobTxn(what string, op func(i int) concurrency.JobOp) {
	l.t.Helper()
	var txn concurrency.JobTxn
	for i := range l.size {
		txn.ThenJobs = append(txn.ThenJobs, op(i))
	}
	began := time.Now()
	res, err := txn.Commit(l.t.Context(), l.session.Client())
	if err != nil || !res.Succeeded {
		l.t.Fatalf("%s: got succeeded=%t and the error %v, want success", what, res.Succeeded, err)
	}
	l.wantFast(what, time.Since(began))
}

// takeAll returns the IDs of size deliveries.
func (l *bulkLab) takeAll(name string) []string {
	q := l.session.Queue(name, concurrency.Visibility(time.Hour))
	ids := make([]string, l.size)
	var pops errgroup.Group
	for i := range ids {
		pops.Go(func() error {
			m, err := q.Pop(timeoutContext(l.t, time.Minute))
			ids[i] = m.ID
			return err
		})
	}
	noError(l.t, pops.Wait())
	return ids
}

// pushOf returns the operations that push to a queue. With more fields, each has a name.
func pushOf(name string, fields ...jsonObject) func(int) jsonObject {
	return func(i int) jsonObject {
		push := jsonObject{"queue": name, "text": "x"}
		for _, more := range fields {
			push["name"] = strconv.Itoa(i)
			maps.Copy(push, more)
		}
		return jsonObject{"push": push}
	}
}

func cancelOf(name string) func(int) jsonObject {
	return func(i int) jsonObject {
		return jsonObject{"cancel": jsonObject{"queue": name, "name": strconv.Itoa(i)}}
	}
}

func ackOf(name string, ids []string) func(int) jsonObject {
	return func(i int) jsonObject { return jsonObject{"ack": jsonObject{"queue": name, "id": ids[i]}} }
}

// TestBulkJobs: the round trips of a transaction do not grow with its operations, names or queues.
func TestBulkJobs(t *testing.T) {
	const regions, sync = 15 * time.Millisecond, 2 * time.Millisecond
	for name, cfg := range map[string]Config{
		"zones":   queueAcrossZones,
		"regions": {Nodes: 3, Shards: 3, Latency: regions, SyncDelay: sync},
	} {
		t.Run(name, func(t *testing.T) {
			withBulkLab(t, cfg, 600, func(l *bulkLab) {
				l.checkHTTP()
				l.checkGo()
				l.checkTransact()
			})
		})
	}
}

func (l *bulkLab) checkHTTP() {
	const pushed, duplicate, pending, acked = `"pushed":1`, `"pushed":0`, `"pending"`, `"ack":`
	l.overHTTP("pushes", pushed, pushOf("mail"))
	l.overHTTP("acks", acked, ackOf("mail", l.takeAll("mail")))
	wantQueueDepth(l.t, l.session.Queue("mail"), concurrency.Depth{})
	l.overHTTP("pushes to as many queues", pushed, func(i int) jsonObject { return pushOf(fmt.Sprint("tenant", i))(i) })
	l.overHTTP("overdue jobs", pushed, pushOf("overdue", jsonObject{"at": "1999-01-01T00:00:00Z"}))

	timer := pushOf("timers", jsonObject{"delay": "1h"})
	l.overHTTP("new timers", pushed, timer)
	l.overHTTP("timers that exist", duplicate, timer)
	l.overHTTP("states", pending, func(i int) jsonObject {
		return jsonObject{"job_state": jsonObject{"queue": "timers", "name": strconv.Itoa(i)}}
	})
	l.overHTTP("replacements", pending, pushOf("timers", jsonObject{"replace": true}))
	l.overHTTP("cancels", pending, cancelOf("timers"))

	l.overHTTP("named jobs", pushed, pushOf("named", nil))
	ids := l.takeAll("named")
	l.overHTTP("cancels of taken jobs", `"taken"`, cancelOf("named"))
	l.overHTTP("acks of named jobs", acked, ackOf("named", ids))
	l.overHTTP("cancels of free names", `"none"`, cancelOf("named"))
}

func (l *bulkLab) checkGo() {
	began := time.Now()
	_, err := l.session.Client().Transact(l.t.Context(), func(tx *client.Tx) error {
		err := tx.Put("k", nil)
		for i := range l.size {
			err = errors.Join(err, l.session.Queue(fmt.Sprint("tenant", i)).PushTx(tx, nil))
		}
		return err
	})
	noError(l.t, err)
	l.wantFast("calls of PushTx", time.Since(began))

	replace := func(i int) concurrency.JobOp {
		return l.session.Queue(fmt.Sprint("tenant", i)).ReplaceJobOp("job", nil)
	}
	l.inJobTxn("jobs in as many queues", replace)
	l.inJobTxn("replacements in as many queues", replace)

	q := l.session.Queue("jobs")
	l.inJobTxn("pushes of PushJobOp", func(i int) concurrency.JobOp { return q.PushJobOp(strconv.Itoa(i), nil) })
	ids := l.takeAll("jobs")
	l.inJobTxn("acks of AckJobOp", func(i int) concurrency.JobOp { return q.AckJobOp(ids[i]) })
	wantQueueDepth(l.t, q, concurrency.Depth{})
}

// inTransact prefetches the operations, if there are any, and then makes the calls. It returns the error of Transact.
func (l *bulkLab) inTransact(what string, op func(i int) concurrency.JobOp, call func(tx *client.Tx, i int) error) error {
	l.t.Helper()
	var ops []concurrency.JobOp
	for i := 0; op != nil && i < l.size; i++ {
		ops = append(ops, op(i))
	}
	began := time.Now()
	_, err := l.session.Client().Transact(l.t.Context(), func(tx *client.Tx) error {
		err := concurrency.Prefetch(tx, ops...)
		for i := range l.size {
			err = errors.Join(err, call(tx, i))
		}
		return err
	})
	l.wantFast(what, time.Since(began))
	return err
}

func wantResult[T comparable](got T, err error) func(want T) error {
	return func(want T) error {
		if err == nil && got != want {
			return fmt.Errorf("got %v, want %v", got, want)
		}
		return err
	}
}

func (l *bulkLab) checkTransact() {
	tenant := func(i int) *concurrency.Queue { return l.session.Queue(fmt.Sprint("tenant", i)) }
	for _, isNew := range []bool{true, false} {
		noError(l.t, l.inTransact("calls of PushJobTx", func(i int) concurrency.JobOp { return tenant(i).PushJobOp("tx", nil) },
			func(tx *client.Tx, i int) error { return wantResult(tenant(i).PushJobTx(tx, "tx", nil))(isNew) }))
	}
	noError(l.t, l.inTransact("calls of ReplaceJobTx", func(i int) concurrency.JobOp { return tenant(i).ReplaceJobOp("tx", nil) },
		func(tx *client.Tx, i int) error {
			return wantResult(tenant(i).ReplaceJobTx(tx, "tx", nil))(concurrency.JobPending)
		}))
	noError(l.t, l.inTransact("calls of CancelJobTx", func(i int) concurrency.JobOp { return tenant(i).CancelJobOp("tx") },
		func(tx *client.Tx, i int) error {
			return wantResult(tenant(i).CancelJobTx(tx, "tx"))(concurrency.JobPending)
		}))

	q := l.session.Queue("acked")
	var ids []string
	ack := func(tx *client.Tx, i int) error { return q.AckTx(tx, ids[i]) }
	l.post(http.StatusOK, l.size, pushOf("acked", nil))
	ids = l.takeAll("acked")
	noError(l.t, l.inTransact("calls of AckTx with names", func(i int) concurrency.JobOp { return q.AckJobOp(ids[i]) }, ack))
	l.post(http.StatusOK, l.size, pushOf("acked"))
	ids = l.takeAll("acked")
	noError(l.t, l.inTransact("calls of AckTx", nil, ack))
	wantQueueDepth(l.t, q, concurrency.Depth{})
	if err := l.inTransact("late calls of AckTx", nil, ack); !errors.Is(err, concurrency.ErrNotTaken) {
		l.t.Errorf("got %.100v for late acks, want ErrNotTaken", err)
	}
}

// TestAckTxOfLostMessage: although AckTx does not read, its error is that of the transaction, whatever the function does afterwards.
func TestAckTxOfLostMessage(t *testing.T) {
	withJobQueue(t, func(t *testing.T, cl *client.Client, q *concurrency.Queue) {
		ctx, errOwn := t.Context(), errors.New("the function has failed")
		noError(t, q.Push(ctx, nil))
		m, err := q.Pop(ctx)
		noError(t, err)
		ackAnd := func(result error) error {
			return errorOf(cl.Transact(ctx, func(tx *client.Tx) error {
				if err := q.AckTx(tx, m.ID); err != nil {
					return err
				}
				return errors.Join(result, tx.Put("effect", nil))
			}))
		}
		if err := ackAnd(errOwn); !errors.Is(err, errOwn) {
			t.Errorf("got %v for a taken message, want the function's error", err)
		}

		noError(t, q.Ack(ctx, m.ID))
		for _, result := range []error{nil, errOwn} {
			if err := ackAnd(result); !errors.Is(err, concurrency.ErrNotTaken) {
				t.Errorf("got %v for a lost message, want ErrNotTaken", err)
			}
		}
		if _, err := cl.Get(ctx, "effect"); !errors.Is(err, client.ErrNotFound) {
			t.Errorf("got %v for the effect of a late ack, want ErrNotFound", err)
		}
	})
}

// TestPrefetchIsValidated: a prefetched job that changes makes the transaction run again, and its message keeps its value for Tx.Get.
func TestPrefetchIsValidated(t *testing.T) {
	withJobQueue(t, func(t *testing.T, cl *client.Client, q *concurrency.Queue) {
		ctx := t.Context()
		noError(t, errorOf(q.PushJob(ctx, "job", []byte("payload"))))
		var found []concurrency.JobState
		var m concurrency.Message
		noError(t, errorOf(cl.Transact(ctx, func(tx *client.Tx) (err error) {
			noError(t, concurrency.Prefetch(tx, q.CancelJobOp("job")))
			if m.ID == "" {
				m, err = q.Pop(ctx)
				noError(t, err)
			}
			state, err := q.CancelJobTx(tx, "job")
			found = append(found, state)
			if state == concurrency.JobTaken {
				kv, err := tx.Get(queue.PrefixOf(q.Name()).TakenKey(m.ID))
				return wantResult(strings.HasSuffix(string(kv.Value), "payload"), err)(true)
			}
			return err
		})))
		if want := []concurrency.JobState{concurrency.JobPending, concurrency.JobTaken}; !slices.Equal(found, want) {
			t.Errorf("the attempts found %v, want %v", found, want)
		}
	})
}

// TestOversizedBulkJobs: a transaction with too many jobs is rejected before any read.
func TestOversizedBulkJobs(t *testing.T) {
	const size = client.MaxTxnOps + 1
	withBulkLab(t, queueAcrossZones, 1, func(l *bulkLab) {
		_, puts := l.post(http.StatusBadRequest, size, func(int) jsonObject { return jsonObject{"put": jsonObject{"key": "k", "text": "x"}} })
		for what, op := range map[string]func(int) jsonObject{
			"pushes":  pushOf("jobs"),
			"cancels": cancelOf("jobs"),
			"acks":    ackOf("jobs", slices.Repeat([]string{"1-1"}, size)),
		} {
			if _, took := l.post(http.StatusBadRequest, size, op); took > puts {
				l.t.Errorf("rejecting the %s took %v, want the %v of puts", what, took, puts)
			}
		}

		began := time.Now()
		txn := concurrency.JobTxn{ThenJobs: slices.Repeat([]concurrency.JobOp{l.session.Queue("jobs").CancelJobOp("job")}, size)}
		if _, err := txn.Commit(l.t.Context(), l.session.Client()); !errors.Is(err, client.ErrInvalid) || time.Since(began) > 0 {
			l.t.Errorf("got %v after %v, want ErrInvalid immediately", err, time.Since(began))
		}
	})
}

// TestGetEach: the reads of many jobs return the values that they need, even beyond one response, and no others.
func TestGetEach(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		value := strings.Repeat("x", 200<<10)
		keys := []string{"missing"}
		var revision uint64
		for i := range 12 {
			keys = append(keys, fmt.Sprint("{a}value", i), fmt.Sprint("bare", i))
			put(t, cl, keys[len(keys)-2], value)
			revision = put(t, cl, keys[len(keys)-1], value)
		}
		needsValue := func(key string) bool { return strings.Contains(key, "value") }
		check := func(revision uint64) {
			found, err := cl.Internal().GetEach(t.Context(), keys, revision, needsValue)
			noError(t, err)
			if len(found) != len(keys)-1 {
				t.Errorf("at revision %d: got %d keys, want %d", revision, len(found), len(keys)-1)
			}
			for key, kv := range found {
				if hasValue := len(kv.Value) > 0; hasValue != needsValue(key) {
					t.Errorf("%s: got %d bytes, want a value: %t", key, len(kv.Value), needsValue(key))
				}
			}
		}

		check(0)
		put(t, cl, "missing", "")
		check(revision)
	})
}

// TestBulkJobsOfProducer: a role that may only push does so in cross-shard transactions.
func TestBulkJobsOfProducer(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 2, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, shards *client.Map) {
		ctx, admin, keys := t.Context(), c.EnableAccessControl(t.Context()), check.KeyPerShard(shards, "k")
		writes, reads := concurrency.PushKeys(keys[1])
		token := tokenWithGrants(t, admin, "producer", client.Permission{Kind: "create", Prefix: writes},
			client.Permission{Kind: "read", Prefix: reads, Exact: true}, client.Permission{Kind: "write", Prefix: keys[2]})
		producer := c.Connect("producer", client.Config{Token: token})
		session := openSession(t, producer)
		defer session.Close(ctx)

		var want []string
		for _, push := range []pushForm{pushAsAnchor, pushAsParticipant} {
			values := []string{strconv.Itoa(len(want)), strconv.Itoa(len(want) + 1)}
			noError(t, push(ctx, producer, session.Queue(keys[1]), keys[2], values...))
			want = append(want, values...)
			if err := push(ctx, producer, session.Queue("other"), keys[2], "x"); !errors.Is(err, client.ErrDenied) {
				t.Errorf("got %v for another queue, want ErrDenied", err)
			}
		}
		noError(t, checkPushOrder(ctx, admin, keys[1], want))
	})
}
