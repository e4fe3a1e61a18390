package sim

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/level"
)

// scopeLab has keys and a queue under one tag. The queue has a named job that waits, and a dead letter.
type scopeLab struct {
	cl       *client.Client
	session  *concurrency.Session
	tag, key string
	queue    *concurrency.Queue
	waiting  string // ID of the job
	dead     string // ID of the dead letter
}

func newScopeLab(t *testing.T, cl *client.Client, session *concurrency.Session, tag string) *scopeLab {
	ctx := t.Context()
	l := &scopeLab{cl: cl, session: session, tag: tag, key: tag + "key", queue: session.Queue(tag+"jobs", concurrency.MaxAttempts(1))}
	noError(t, errorOf(cl.Put(ctx, l.key, []byte("1"), client.WithTTL(time.Hour))))

	noError(t, l.queue.Push(ctx, []byte("dead")))
	m, err := l.queue.TryPop(ctx)
	noError(t, err)
	noError(t, l.queue.Nack(ctx, m.ID))
	dead, err := l.queue.Dead(ctx, 1)
	noError(t, err)
	l.dead = dead[0].ID

	noError(t, errorOf(l.queue.PushJob(ctx, "job", []byte("waiting"))))
	waiting, err := l.queue.Waiting(ctx, 1)
	noError(t, err)
	l.waiting = waiting[0].ID
	noError(t, session.Queue(tag+"paused").Pause(ctx))
	return l
}

// state returns the revisions of all keys under the tag.
func (l *scopeLab) state(t *testing.T) map[string]uint64 {
	state := make(map[string]uint64)
	for _, prefix := range []string{l.tag, "queue/" + l.tag} {
		for kv, err := range l.cl.Range(t.Context(), client.Prefix(prefix), client.IncludeReserved(), client.KeysOnly()) {
			noError(t, err)
			state[kv.Key] = kv.ModRevision
		}
	}
	return state
}

// writingCalls has a call of each method that writes the application's keys or jobs.
var writingCalls = map[string]func(ctx context.Context, l *scopeLab) error{
	"Client.Put":       func(ctx context.Context, l *scopeLab) error { return errorOf(l.cl.Put(ctx, l.key, nil)) },
	"Client.Delete":    func(ctx context.Context, l *scopeLab) error { return errorOf(l.cl.Delete(ctx, l.key)) },
	"Client.Increment": func(ctx context.Context, l *scopeLab) error { return errorOf(l.cl.Increment(ctx, l.key, 1)) },
	"Client.IncrementFenced": func(ctx context.Context, l *scopeLab) error {
		return errorOf(l.cl.IncrementFenced(ctx, l.key, 1))
	},
	"Client.IncrementWith": func(ctx context.Context, l *scopeLab) error {
		return errorOf(l.cl.IncrementWith(ctx, l.key, 1, client.Max(5)))
	},
	"Client.SetTTL":       func(ctx context.Context, l *scopeLab) error { return errorOf(l.cl.SetTTL(ctx, l.key, time.Minute)) },
	"Client.RemoveTTL":    func(ctx context.Context, l *scopeLab) error { return errorOf(l.cl.RemoveTTL(ctx, l.key)) },
	"Client.DeletePrefix": func(ctx context.Context, l *scopeLab) error { return errorOf(l.cl.DeletePrefix(ctx, l.tag)) },
	"Client.DeleteKeys": func(ctx context.Context, l *scopeLab) error {
		return errorOf(l.cl.DeleteKeys(ctx, client.Prefix(l.tag)))
	},
	"Client.DeleteRange": func(ctx context.Context, l *scopeLab) error {
		return errorOf(l.cl.DeleteRange(ctx, l.key, l.key+"z"))
	},
	"Client.DeleteAll": func(ctx context.Context, l *scopeLab) error { return errorOf(l.cl.DeleteAll(ctx)) },
	"Client.Txn": func(ctx context.Context, l *scopeLab) error {
		return errorOf(l.cl.Txn(ctx, client.Txn{If: []client.Compare{client.IfMissing(l.key)}, Else: []client.Op{client.OpDelete(l.key)}}))
	},
	"Client.Transact": func(ctx context.Context, l *scopeLab) error {
		return errorOf(l.cl.Transact(ctx, func(tx *client.Tx) error { return l.queue.PushTx(tx, nil) }))
	},

	"JobTxn.Commit": func(ctx context.Context, l *scopeLab) error {
		return errorOf(concurrency.JobTxn{ThenJobs: []concurrency.JobOp{l.queue.PushJobOp("new", nil)}}.Commit(ctx, l.cl))
	},
	"Barrier.Hold":    func(ctx context.Context, l *scopeLab) error { return l.session.Barrier(l.tag + "barrier").Hold(ctx) },
	"Barrier.Release": func(ctx context.Context, l *scopeLab) error { return l.session.Barrier(l.key).Release(ctx) },

	"Queue.Push":    func(ctx context.Context, l *scopeLab) error { return l.queue.Push(ctx, nil) },
	"Queue.Enqueue": func(ctx context.Context, l *scopeLab) error { return errorOf(l.queue.Enqueue(ctx, nil)) },
	"Queue.PushWith": func(ctx context.Context, l *scopeLab) error {
		return l.queue.PushWith(ctx, nil, concurrency.PushDelay(time.Hour))
	},
	"Queue.PushJob":    func(ctx context.Context, l *scopeLab) error { return errorOf(l.queue.PushJob(ctx, "new", nil)) },
	"Queue.PutJob":     func(ctx context.Context, l *scopeLab) error { return errorOf(l.queue.PutJob(ctx, "job", nil)) },
	"Queue.ReplaceJob": func(ctx context.Context, l *scopeLab) error { return errorOf(l.queue.ReplaceJob(ctx, "job", nil)) },
	"Queue.CancelJob":  func(ctx context.Context, l *scopeLab) error { return errorOf(l.queue.CancelJob(ctx, "job")) },
	"Queue.Cancel":     func(ctx context.Context, l *scopeLab) error { return l.queue.Cancel(ctx, l.waiting) },
	"Queue.CancelMany": func(ctx context.Context, l *scopeLab) error {
		return errorOf(l.queue.CancelMany(ctx, []string{l.waiting}))
	},
	"Queue.Purge":     func(ctx context.Context, l *scopeLab) error { return errorOf(l.queue.Purge(ctx)) },
	"Queue.PurgeSome": func(ctx context.Context, l *scopeLab) error { return errorOf(l.queue.PurgeSome(ctx, 1)) },
	"Queue.Pause":     func(ctx context.Context, l *scopeLab) error { return l.queue.Pause(ctx) },
	"Queue.Resume":    func(ctx context.Context, l *scopeLab) error { return l.session.Queue(l.tag + "paused").Resume(ctx) },
	"Queue.RetryDead": func(ctx context.Context, l *scopeLab) error { return errorOf(l.queue.RetryDead(ctx, l.dead)) },
	"Queue.DropDead":  func(ctx context.Context, l *scopeLab) error { return errorOf(l.queue.DropDead(ctx, l.dead)) },
	"Queue.RetryDeadLetters": func(ctx context.Context, l *scopeLab) error {
		return errorOf(l.queue.RetryDeadLetters(ctx, concurrency.DeadSet{All: true}))
	},
	"Queue.DropDeadLetters": func(ctx context.Context, l *scopeLab) error {
		return errorOf(l.queue.DropDeadLetters(ctx, concurrency.DeadSet{All: true}))
	},
}

// otherCalls has the remaining methods that take a context: reads, and what manages leases, locks and deliveries.
var otherCalls = map[string]string{
	"Client": "Get GetWithInfo GetMany List History Range RangePage Count Watch NewCache " +
		"Grant Revoke KeepAlive LeaseState Leases LeasePage " +
		"AcquireLock RenewLock ReleaseLock UpdateLock ForceReleaseLock AwaitLock AwaitLockEnd LockState Locks ObserveLock",
	"JobTxn":  "Plan ConfirmUnsent FindConflict",
	"Barrier": "Wait",
	"Queue": "Depth Stats List Find Waiting WaitingMessages Dead DeadLetters GetJob JobState TakenAt Wait PushOps " +
		"Pop PopMany TryPop TryPopMany Do Work Settle Ack Nack NackAfter Fail Release Renew",
}

// TestEveryCallIsClassified: a new method with a context has to be added to one of the lists above.
func TestEveryCallIsClassified(t *testing.T) {
	types := map[string]any{"Client": new(client.Client), "JobTxn": concurrency.JobTxn{}, "Barrier": concurrency.Barrier{}, "Queue": new(concurrency.Queue)}
	for typeName, value := range types {
		for method := range reflect.TypeOf(value).Methods() {
			if method.Type.NumIn() < 2 || method.Type.In(1) != reflect.TypeFor[context.Context]() {
				continue
			}
			name := typeName + "." + method.Name
			if writingCalls[name] == nil && !slices.Contains(strings.Fields(otherCalls[typeName]), method.Name) {
				t.Errorf("%s is neither in writingCalls nor in otherCalls", name)
			}
		}
	}
}

// TestEveryWriteIsFenced: each writing call succeeds while the lock is held, and changes nothing once it is lost, although the holder
// has not noticed. With the opt-out, it succeeds again.
func TestEveryWriteIsFenced(t *testing.T) {
	for _, featureLevel := range []uint32{level.WriteFences - 1, level.Newest} {
		for _, lockShard := range []uint32{1, 2} {
			t.Run(fmt.Sprintf("level %d, lock on shard %d", featureLevel, lockShard), func(t *testing.T) {
				cfg := Config{Nodes: 1, Shards: 2, BootstrapLevel: &featureLevel}
				withSettledCluster(t, cfg, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
					session, err := concurrency.NewSession(cl)
					noError(t, err)
					defer session.Close(t.Context())

					for name, call := range writingCalls {
						needsLevel := featureLevel < level.WriteFences && strings.HasSuffix(name, "TTL")
						newLab := func(step string) *scopeLab { return newScopeLab(t, cl, session, tagOnShard(m, 1)+name+"/"+step+"/") }
						held, err := session.Mutex(tagOnShard(m, lockShard) + name).Lock(t.Context())
						noError(t, err)
						scoped, cancel := held.Context(t.Context())
						ctx := context.WithoutCancel(scoped)

						l := newLab("held")
						before := l.state(t)
						err = call(ctx, l)
						if changed := !maps.Equal(l.state(t), before); !needsLevel && (err != nil || !changed) {
							t.Errorf("%s under the lock: got error %v and changes %v, want success", name, err, changed)
						}

						noError(t, cl.ReleaseLock(t.Context(), held.Name(), held.Token()))
						l = newLab("lost")
						before = l.state(t)
						want := client.ErrFenced
						if needsLevel {
							want = client.ErrRefused
						}
						if err := call(ctx, l); !errors.Is(err, want) {
							t.Errorf("%s after the loss: got %v, want %v", name, err, want)
						}
						if after := l.state(t); !maps.Equal(after, before) {
							t.Errorf("%s after the loss: got the keys %v, want %v", name, after, before)
						}
						if err := call(client.Unfenced(ctx), l); err != nil {
							t.Errorf("%s with the opt-out: %v", name, err)
						}
						cancel()
					}
				})
			})
		}
	}
}
