package releases

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// The first half of the writes is in the base backup, and the second half in the changes that follow it.

// oddQueuePrefixes begin the names that a shard cannot serve by itself: their keys have several slots, or are very long.
var oddQueuePrefixes = []string{"}", strings.Repeat("x", 3970)}

// The keys of transaction N are txn/N/0 to txn/N/3. Odd ones also write hot/0 to hot/3, which makes 1.2 order them.
const (
	txnPrefix  = "txn/"
	hotPrefix  = "hot/"
	keysPerTxn = 4
)

func txnKey(n, i int) string { return fmt.Sprintf("%s%d/%d", txnPrefix, n, i) }
func hotKey(i int) string    { return hotPrefix + strconv.Itoa(i) }
func isHot(n int) bool       { return n%2 == 1 }

func txnRequest(n int) *kvdpb.TxnRequest {
	req := &kvdpb.TxnRequest{Brief: true}
	put := func(key string) {
		op := &kvdpb.PutOp{Key: []byte(key), Value: []byte(strconv.Itoa(n))}
		req.Then = append(req.Then, &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Put{Put: op}})
	}
	for i := range keysPerTxn {
		put(txnKey(n, i))
		if isHot(n) {
			put(hotKey(i))
		}
	}
	return req
}

func (r *recording) writeFirstHalf() {
	if r.Level >= withOperations {
		socket := "unix:" + r.path(r.Nodes[0].Name+"/admin.sock")
		r.AdminToken = r.kvctl("--endpoints", socket, "user", "add", "root", "--role", "admin", "--token")
		r.env = append(r.env, "KVCTL_TOKEN="+r.AdminToken)
		r.kvctl("tls", "allow")
		writeGatewayKeys(r.t, &r.content, dialTCP)
		r.secure()
	}
	r.writeKeys("first")
	r.holdLock("first")

	r.QueuePrefixes = []string{""}
	if r.Level <= withJobs && !r.isUnfinalized { // later releases reject a push to such a queue
		r.QueuePrefixes = append(r.QueuePrefixes, oddQueuePrefixes...)
	}
	for _, prefix := range r.QueuePrefixes {
		r.kvctl("queue", "push", prefix+"ready", "first")
		r.writeDeadLetter(prefix + "dead")
	}
}

func (r *recording) writeSecondHalf() {
	r.writeKeys("second")
	r.kvctl("del", "data/first/deleted-later")
	r.holdLock("second")
	for _, prefix := range r.QueuePrefixes {
		r.kvctl("queue", "push", prefix+"ready", "second")
		r.kvctl("queue", "push", prefix+"ready", "urgent", "--priority", "9")
		r.TakenIDs = append(r.TakenIDs, r.pushAndPop(prefix+"taken", longTTL))
	}
	if r.Level >= withJobs {
		r.kvctl("queue", "push", "named", "job", "--name", "waiting")
		r.kvctl("queue", "push", "named", "job", "--name", "due", "--at", time.Now().Add(longTTL).Format(time.RFC3339))
	}

	r.timersStarted = time.Now()
	r.putWithTTL("expiring/ttl", shortTTL)
	r.kvctl("put", "expiring/leased", "x", "--lease", r.grant(shortTTL))
	for _, prefix := range r.QueuePrefixes {
		r.pushAndPop(prefix+"abandoned", shortTTL)
		if r.Level >= withTTLs {
			r.kvctl("queue", "push", prefix+"delayed", "job", "--delay", shortTTL.String())
		}
	}
}

// secure adds users and a quota, and requires authentication and TLS.
func (r *recording) secure() {
	r.kvctl("role", "grant", "app", "read,write", "app/", "lock", "app/")
	r.AppToken = r.kvctl("user", "add", "app", "--role", "app", "--token")
	r.kvctl("user", "add", "former", "--role", "app")
	r.kvctl("user", "disable", "former")
	if r.Level >= withQuotas {
		r.kvctl("quota", "set", "app/", "--keys", "100")
	}

	r.kvctl("auth", "on")
	r.kvctl("tls", "require", "--force") // the gateways have had plaintext clients
}

func (r *recording) writeKeys(half string) {
	prefix := "data/" + half + "/"
	r.kvctl("put", "data/overwritten", half)
	r.kvctl("put", prefix+"empty", "")
	r.kvctl("put", prefix+"binary", "\xff\xfe\x01")
	r.kvctl("put", prefix+"large", strings.Repeat("large ", 2000))
	r.kvctl("put", prefix+"{tag}", half)
	r.kvctl("put", prefix+"deleted-later", half)
	r.kvctl("put", "data/recreated", half)
	r.kvctl("del", "data/recreated")
	r.kvctl("put", "data/recreated", half+" again")
	if r.Level >= withTTLs {
		r.kvctl("incr", "data/counter")
	}

	r.putWithTTL(prefix+"ttl", longTTL)
	lease := r.grant(longTTL)
	for i := range 3 {
		r.kvctl("put", fmt.Sprintf("leased/%s/%d", half, i), half, "--lease", lease)
	}
}

func (r *recording) putWithTTL(key string, ttl time.Duration) {
	if r.Level >= withTTLs {
		r.kvctl("put", key, "x", "--ttl", ttl.String())
	} else {
		r.kvctl("put", key, "x", "--lease", r.grant(ttl))
	}
}

func (r *recording) grant(ttl time.Duration) (lease string) {
	return strings.Fields(r.kvctl("lease", "grant", ttl.String()))[0]
}

// holdLock leaves a lock with a holder and a waiter.
func (r *recording) holdLock(name string) {
	var contenders []*exec.Cmd
	for len(contenders) < 2 {
		contenders = append(contenders, r.background("lock", name, "--ttl", longTTL.String()))
		poll.Eventually(r.t, patience, pollInterval, poll.True("a ticket", func() bool {
			var state lock
			out, err := r.tryKvctl("lock", "show", name, "-o", "json")
			return err == nil && json.Unmarshal([]byte(out), &state) == nil && len(state.Queue) == len(contenders)
		}))
	}
	killAll(contenders...)
}

// pushAndPop returns the ID of a taken message.
func (r *recording) pushAndPop(name string, visibility time.Duration) string {
	r.kvctl("queue", "push", name, "job")
	return strings.Fields(r.kvctl("queue", "pop", name, "--visibility", visibility.String(), "--wait", "10s"))[0]
}

const deadReason = "out of paper"

func (r *recording) writeDeadLetter(name string) {
	if r.Level >= withJobs {
		r.kvctl("queue", "nack", name, r.pushAndPop(name, longTTL), "--max-attempts", "1", "--reason", deadReason)
		return
	}

	r.pushAndPop(name, time.Second)
	poll.Eventually(r.t, patience, time.Second, func() error {
		// The pop finds no message either way.
		_, _ = r.tryKvctl("queue", "pop", name, "--max-attempts", "1")
		_, err := r.tryKvctl("range", "--prefix", queue.PrefixOf(name).Key(queue.Dead, ""))
		return err
	})
}

// report stores what the release says about its content.
func (r *recording) report() {
	if r.Level <= withJobs {
		r.kvctlJSON(&r.content, "range", "--prefix", "")
	} else { // kvctl omits the reserved keys
		c := r.newClient(r.t, client.Config{Token: r.AdminToken})
		defer c.Close()
		r.Keys = slices.Collect(maps.Values(readKeys(r.t, c)))
	}
	r.kvctlJSON(&r.content, "lease", "list")
	for _, name := range []string{"first", "second"} {
		var state lock
		r.kvctlJSON(&state, "lock", "show", name)
		r.Locks = append(r.Locks, state)
	}

	r.History = map[string][]key{}
	for _, name := range []string{"data/overwritten", "data/recreated", "data/first/deleted-later"} {
		var history struct{ Versions []key }
		r.kvctlJSON(&history, "history", name)
		r.History[name] = history.Versions
	}

	if r.Level >= withOperations {
		var err error
		r.Access, err = proto.Marshal(r.readAccess(r.t, dialTCP))
		check(r.t, err)
	}
}

// startBackups waits until two archives have a base backup. finish waits until they have the reported keys.
func (r *recording) startBackups() (finish func()) {
	if r.Level < withOperations {
		return nil
	}
	check(r.t, errors.Join(os.Mkdir(r.path(plainBackup), 0o700), os.Mkdir(r.path(encryptedBackup), 0o700)))
	followers := []*exec.Cmd{
		r.background("backup", "follow", r.path(plainBackup), "--every", "2s"),
		r.background("backup", "follow", r.path(encryptedBackup), "--every", "2s", "--key-file", r.path(clusterKeyFile)),
	}
	await := func(rev uint64) {
		for _, name := range []string{plainBackup, encryptedBackup} {
			poll.Eventually(r.t, patience, pollInterval, func() error {
				_, opts, err := planRestore(r.t.Context(), r.openArchive(r.t, name))
				if err == nil && opts.Revision < rev {
					return fmt.Errorf("the backup ends at revision %d, want %d", opts.Revision, rev)
				}
				return err
			})
		}
	}

	await(0)
	return func() {
		await(slices.MaxFunc(r.Keys, func(a, b key) int { return cmp.Compare(a.ModRevision, b.ModRevision) }).ModRevision)
		killAll(followers...)
	}
}
