package releases

import (
	"errors"
	"fmt"
	"os"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// TestUpgrade: a cluster of any release that is killed and started with the current code serves all of its data, without any
// command from the operator.
func TestUpgrade(t *testing.T) {
	forEachSample(t, directoryKind, func(t *testing.T, s *sample) {
		work := inspectCopy(t, s)
		simulate(t, s, func(c *cluster) { c.checkUpgrade(work) })
	})
}

func (c *cluster) checkUpgrade(work unfinishedWork) {
	c.start(c.Nodes...)
	c.connectAdmin()
	c.awaitLevel()
	c.checkContent(work)
	c.awaitMove()
	c.checkConsistency()

	c.finishUpgrade()
	c.checkContent(work)
	c.checkUsable()
	c.checkConsistency()
}

// TestUpgradeWithoutNode: the same holds if a node is lost for good, once the operator has said so. An empty node can then replace it.
func TestUpgradeWithoutNode(t *testing.T) {
	forEachSample(t, directoryKind, func(t *testing.T, s *sample) {
		work := inspectCopy(t, s)
		simulate(t, s, func(c *cluster) { c.checkUpgradeWithoutLastNode(work) })
	})
}

func (c *cluster) checkUpgradeWithoutLastNode(work unfinishedWork) {
	lost := c.Nodes[2]
	check(c.t, os.RemoveAll(c.path(lost.Name)))
	c.start(c.Nodes[:2]...)
	c.connectAdmin()
	c.finishUpgrade(lost.Name)
	c.awaitLevel()
	c.checkContent(work)
	c.checkWrites()

	// Slots move only between shards that have all their replicas.
	c.start(lost)
	c.awaitMove()
	c.checkConsistency()
}

// inspectCopy returns the unfinished work of a sample, and verifies that it has every kind.
func inspectCopy(t *testing.T, s *sample) unfinishedWork {
	t.Helper()
	work := inspect(t, openSample(t, s.packed))
	if err := work.checkComplete(s.Level); err != nil {
		t.Fatalf("the sample is read incompletely: %v", err)
	}
	return work
}

func (c *cluster) finishUpgrade(without ...string) {
	c.t.Helper()
	poll.Eventually(c.t, patience, time.Second, func() error {
		got, err := c.admin.Admin().FinishUpgrade(c.t.Context(), without...)
		if err == nil && got < level.Oldest {
			return fmt.Errorf("got level %d, want at least %d", got, level.Oldest)
		}
		return err
	})
}

// checkContent compares everything with what the release has reported, and changes nothing.
func (c *cluster) checkContent(work unfinishedWork) {
	c.t.Helper()
	keys := readKeys(c.t, c.admin)
	c.checkTxns(keys, work)
	for _, want := range c.Keys {
		got := keys[want.Key]
		if c.Level == withTTLs { // reports a TTL only as a lease
			got.TTLMs = 0
		}
		if !got.equal(want) {
			c.t.Errorf("got the key %v, want %v", got, want)
		}
		delete(keys, want.Key)
	}
	for name, got := range keys {
		if !strings.HasPrefix(name, txnPrefix) && !strings.HasPrefix(name, hotPrefix) {
			c.t.Errorf("got the additional key %v", got)
		}
	}

	c.checkHistory()
	c.checkLeases()
	c.checkLocks()
	c.checkAccess()
}

func readKeys(t *testing.T, c *client.Client) map[string]key {
	t.Helper()
	keys := map[string]key{}
	for kv, err := range c.Range(t.Context(), client.Prefix(""), client.IncludeReserved()) {
		check(t, err)
		keys[kv.Key] = keyOf(kv)
	}
	return keys
}

func keyOf(kv client.KeyValue) key {
	k := key{Key: kv.Key, Value: kv.Value, CreateRevision: kv.CreateRevision, ModRevision: kv.ModRevision, Version: kv.Version}
	if kv.Lease != 0 {
		k.Lease = formatLease(kv.Lease)
	}
	if kv.Expiry != nil {
		k.TTLMs = kv.Expiry.TTL.Milliseconds()
	}
	return k
}

func formatLease(id uint64) string { return strconv.FormatUint(id, 16) }

func (k key) equal(other key) bool {
	sameValue := string(k.Value) == string(other.Value)
	k.Value = nil
	other.Value = nil
	return sameValue && reflect.DeepEqual(k, other)
}

func (k key) String() string {
	return fmt.Sprintf("{%.80q=%.20q, revisions %d and %d, version %d, lease %q, TTL %d ms}",
		k.Key, k.Value, k.CreateRevision, k.ModRevision, k.Version, k.Lease, k.TTLMs)
}

// checkTxns verifies that each transaction is atomic, and that those in doubt have the outcome that the logs determine.
func (c *cluster) checkTxns(keys map[string]key, work unfinishedWork) {
	c.t.Helper()
	applied := map[int]key{}
	for name, k := range keys {
		if strings.HasPrefix(name, txnPrefix) {
			n, err := strconv.Atoi(string(k.Value))
			check(c.t, err)
			applied[n] = k
		}
	}

	var lastHot key
	var hotWrites uint64
	for n, k := range applied {
		for i := range keysPerTxn {
			if got := keys[txnKey(n, i)]; got.ModRevision != k.ModRevision || got.Version != 1 {
				c.t.Errorf("transaction %d is torn: got %v and %v", n, k, got)
			}
		}
		if isHot(n) {
			hotWrites++
		}
		if isHot(n) && k.ModRevision > lastHot.ModRevision {
			lastHot = k
		}
	}
	for i := range keysPerTxn {
		if got := keys[hotKey(i)]; got.ModRevision != lastHot.ModRevision || got.Version != hotWrites {
			c.t.Errorf("a transaction is torn: got %v, want version %d, written with %v", got, hotWrites, lastHot)
		}
	}

	for _, n := range slices.Concat(c.Acknowledged, work.committed) {
		if _, ok := applied[n]; !ok {
			c.t.Errorf("committed transaction %d is lost", n)
		}
	}
	for _, n := range work.undecided {
		if k, ok := applied[n]; ok {
			c.t.Errorf("undecided transaction %d has written %v", n, k)
		}
	}
}

func (c *cluster) checkHistory() {
	c.t.Helper()
	for name, want := range c.History {
		var got []key
		for version, err := range c.admin.History(c.t.Context(), name) {
			check(c.t, err)
			got = append(got, keyOf(version.KeyValue))
		}
		if len(want) < 2 || !slices.EqualFunc(got, want, key.equal) {
			c.t.Errorf("got the history %v, want %v", got, want)
		}
	}
}

func (c *cluster) checkLeases() {
	c.t.Helper()
	infos, err := c.admin.Leases(c.t.Context())
	check(c.t, err)
	var got []lease
	for _, info := range infos {
		got = append(got, lease{ID: formatLease(info.ID), TTLSeconds: info.TTL.Seconds(), Revision: info.Revision})
	}
	for _, want := range c.Leases {
		if !slices.Contains(got, want) {
			c.t.Errorf("got the leases %+v, want %+v among them", got, want)
		}
	}
}

func (c *cluster) checkLocks() {
	c.t.Helper()
	if len(c.Locks) == 0 {
		c.t.Error("the sample has no locks")
	}
	for _, want := range c.Locks {
		state, err := c.admin.LockState(c.t.Context(), want.Name)
		check(c.t, err)
		var got []ticket
		for _, h := range state.Queue {
			got = append(got, ticket{Token: h.Token, Held: h.Granted, Shared: h.Shared, Owner: h.Owner, Lease: formatLease(h.Lease)})
		}
		if !slices.Equal(got, want.Queue) {
			c.t.Errorf("got the tickets %+v for lock %s, want %+v", got, want.Name, want.Queue)
		}
	}
}

// checkAccess compares the users, roles, tokens and quotas, and verifies that they are enforced.
func (c *cluster) checkAccess() {
	c.t.Helper()
	if c.Level < withOperations {
		return
	}
	want := new(kvdpb.GetAccessResponse)
	check(c.t, proto.Unmarshal(c.Access, want))
	got := c.readAccess(c.t, c.dial)
	if c.restorerToken != "" {
		removeRestorer(got)
		removeRestorer(want)
	}
	if !proto.Equal(got, want) {
		c.t.Errorf("got the permissions %v, want %v", got, want)
	}

	app := c.newClient(c.t, client.Config{Dial: c.dial, Token: c.AppToken})
	defer app.Close()
	if _, err := app.Delete(c.t.Context(), "app/missing"); err != nil {
		c.t.Errorf("got %v for a permitted write, want success", err)
	}
	if _, err := app.Get(c.t.Context(), "data/overwritten"); !errors.Is(err, client.ErrDenied) {
		c.t.Errorf("got %v for a read without a permission, want %v", err, client.ErrDenied)
	}
}

// checkUsable verifies that the old records still do their jobs, and uses them up.
func (c *cluster) checkUsable() {
	c.t.Helper()
	ctx := c.t.Context()
	for _, l := range c.Locks {
		check(c.t, c.admin.ReleaseLock(ctx, l.Name, l.Queue[0].Token))
		state, err := c.admin.LockState(ctx, l.Name)
		if err != nil || state.Holding != 1 || state.Queue[0].Token != l.Queue[1].Token {
			c.t.Errorf("got %+v and %v after a release, want the waiter to hold the lock", state, err)
		}
	}

	c.checkRevocation()
	c.checkHidden("taken", "abandoned", "delayed")
	c.consumeQueues()
	c.awaitDeletion("expiring/")
	c.checkWrites()
	c.checkGateways()
}

// checkRevocation verifies that keys still share their lease.
func (c *cluster) checkRevocation() {
	c.t.Helper()
	for _, prefix := range []string{"leased/first/", "leased/second/"} {
		kv, err := c.admin.Get(c.t.Context(), prefix+"0")
		check(c.t, err)
		check(c.t, c.admin.Revoke(c.t.Context(), kv.Lease))
		c.awaitDeletion(prefix)
	}
}

func (c *cluster) awaitDeletion(prefix string) {
	c.t.Helper()
	poll.Eventually(c.t, 2*shortTTL, time.Second, func() error {
		for kv, err := range c.admin.Range(c.t.Context(), client.Prefix(prefix)) {
			return errors.Join(fmt.Errorf("%s has outlived its lease or TTL", kv.Key), err)
		}
		return nil
	})
}

// checkWrites overwrites the keys that were in doubt, and uses a feature of a recent level.
func (c *cluster) checkWrites() {
	c.t.Helper()
	var txn client.Txn
	for i := range keysPerTxn {
		txn.Then = append(txn.Then, client.OpPut(hotKey(i), []byte("new")))
	}
	result, err := c.admin.Txn(c.t.Context(), txn)
	check(c.t, err)
	for _, k := range c.Keys {
		if result.Revision <= k.ModRevision {
			c.t.Fatalf("got revision %d for a new write, want it above %v", result.Revision, k)
		}
	}

	_, err = c.admin.Put(c.t.Context(), "data/first/ttl", []byte("new"), client.WithTTL(time.Hour))
	check(c.t, err)
	kv, err := c.admin.Get(c.t.Context(), "data/first/ttl")
	if err != nil || kv.Expiry == nil || kv.Expiry.TTL != time.Hour {
		c.t.Errorf("got %+v and %v, want a TTL of an hour", kv, err)
	}
}

// checkGateways opens the cluster to plain clients, and reads through the other APIs.
func (c *cluster) checkGateways() {
	c.t.Helper()
	if c.Level < withOperations {
		return
	}
	_, err := c.admin.Admin().RequireTLS(c.t.Context(), false)
	check(c.t, err)
	_, err = c.admin.Admin().SetAccessMode(c.t.Context(), client.AccessOff)
	check(c.t, err)
	checkGatewayKeys(c.t, &c.content, c.dial)
}
