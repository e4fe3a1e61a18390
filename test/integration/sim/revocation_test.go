package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// revokedUser is a user who is disabled while its client works.
type revokedUser struct {
	name  string
	calls []servedCall
}

// servedCall is a call that has succeeded.
type servedCall struct {
	startOrder uint64 // position of its start among all events
	key        string
	isPut      bool
}

// makeCalls reads and writes keys until ctx ends.
func (u *revokedUser) makeCalls(ctx context.Context, cl *client.Client, order *atomic.Uint64, rng *rand.Rand) {
	for ctx.Err() == nil {
		call := servedCall{startOrder: order.Add(1), key: fmt.Sprintf("guests/%d", rng.IntN(20)), isPut: rng.IntN(2) == 0}
		short, cancel := context.WithTimeout(ctx, 2*time.Second)
		var err error
		if call.isPut {
			_, err = cl.Put(short, call.key, []byte(u.name))
		} else {
			_, err = cl.Get(short, call.key)
		}
		cancel()
		if err == nil || errors.Is(err, client.ErrNotFound) {
			u.calls = append(u.calls, call)
		}
		time.Sleep(time.Duration(rng.IntN(100)) * time.Millisecond)
	}
}

// disable disables the user. It retries if the node that it contacts is partitioned.
func (u *revokedUser) disable(t *testing.T, admin *client.Client) client.AccessChanged {
	t.Helper()
	ctx := timeoutContext(t, recoverTimeout)
	for {
		change, err := admin.Admin().UpdateUser(ctx, client.UserChange{Name: u.name, Disabled: new(true)})
		if !errors.Is(err, client.ErrOutcomeUnknown) && !errors.Is(err, client.ErrUnavailable) {
			if err != nil {
				t.Fatalf("%s is not disabled: %v", u.name, err)
			}
			return change
		}
	}
}

// TestRevocation disables users while they make calls and links between nodes fail. No call that begins after the
// command has returned may succeed, except on the shards that the command's result lists under Late.
func TestRevocation(t *testing.T) {
	seed := seeded.Seed(t)
	synctest.Test(t, func(t *testing.T) {
		rng := rand.New(rand.NewPCG(seed, 1))
		c := Start(t, Config{Nodes: 5, Shards: 5, Latency: time.Millisecond, PrintLogs: testing.Verbose()})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		admin := c.EnableAccessControl(timeoutContext(t, recoverTimeout))
		if _, err := admin.Admin().UpdateRole(timeoutContext(t, recoverTimeout), client.RoleChange{Name: "guest", Grant: []client.Permission{
			{Kind: "read", Prefix: "guests/"}, {Kind: "write", Prefix: "guests/"},
		}}); err != nil {
			t.Fatal(err)
		}

		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		var order atomic.Uint64
		var clients sync.WaitGroup
		users := make([]*revokedUser, 8)
		for i := range users {
			u := &revokedUser{name: fmt.Sprint("guest-", i)}
			made, err := admin.Admin().UpdateUser(timeoutContext(t, recoverTimeout),
				client.UserChange{Name: u.name, Create: true, AddRoles: []string{"guest"}, Token: new(client.NewToken)})
			if err != nil {
				t.Fatal(err)
			}
			users[i] = u
			cl := c.Connect(u.name, client.Config{Token: made.Token, Unary: i%2 == 0})
			work := rand.New(rand.NewPCG(seed, uint64(2+i)))
			clients.Go(func() { u.makeCalls(ctx, cl, &order, work) })
		}

		lateShards := make([][]uint32, len(users))
		disabledAt := make([]uint64, len(users)) // position of the command's return among all events
		for i, u := range users {
			names := c.Names()
			rng.Shuffle(len(names), func(i, j int) { names[i], names[j] = names[j], names[i] })
			if rng.IntN(2) == 0 {
				c.Net.Partition(names[:2], names[2:])
			} else {
				c.Net.Partition(names[:1], names[1:3]) // it can still lead shards with the other nodes
			}
			if rng.IntN(2) == 0 {
				time.Sleep(time.Duration(rng.IntN(4000)) * time.Millisecond)
			}

			change := u.disable(t, admin)
			disabledAt[i] = order.Add(1)
			for _, l := range change.Late {
				lateShards[i] = append(lateShards[i], l.Shards...)
			}

			time.Sleep(time.Duration(rng.IntN(3000)) * time.Millisecond)
			c.Net.Heal()
			c.Net.SetDefaultLatency(time.Millisecond)
			time.Sleep(time.Duration(rng.IntN(1000)) * time.Millisecond)
		}
		cancel()
		clients.Wait()

		owners, err := admin.Admin().ClusterMap(timeoutContext(t, recoverTimeout))
		if err != nil {
			t.Fatal(err)
		}
		served, late := 0, 0
		for i, u := range users {
			for _, call := range u.calls {
				served++
				if call.startOrder < disabledAt[i] {
					continue
				}
				late++
				if shard := owners.Owners[slot.Of([]byte(call.key))]; !slices.Contains(lateShards[i], shard) {
					t.Errorf("%+v of %s succeeded on shard %d, but began after the user was disabled on all shards except %v", call, u.name, shard, lateShards[i])
				}
			}
			if len(u.calls) == 0 {
				t.Errorf("%s has done nothing", u.name)
			}
		}
		t.Logf("%d calls succeeded, %d of them later on shards that were partitioned", served, late)
	})
}

// TestDisabledUserOnOtherNodes: the node that disables a user has replicas of some shards only. The response names the
// others, because the user may keep locks there.
func TestDisabledUserOnOtherNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 5, Shards: 5})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)

		socket := kvdpb.NewAccessClient(c.connToAddr(net.JoinHostPort("n1", AdminPort)))
		var notes []string
		for _, change := range []*kvdpb.UserChange{{Name: "cart", Create: true}, {Name: "cart", Disabled: new(true)}} {
			changed, err := socket.ChangeAccess(timeoutContext(t, recoverTimeout),
				&kvdpb.ChangeAccessRequest{Change: &kvdpb.AccessChange{What: &kvdpb.AccessChange_User{User: change}}})
			if err != nil {
				t.Fatal(err)
			}
			notes = changed.Notes
		}

		const want = "leases and locks on shards 2, 3," // n1 has replicas of shards 1, 4 and 5
		if len(notes) != 1 || !strings.Contains(notes[0], want) {
			t.Errorf("got the notes %q, want %q", notes, want)
		}
	})
}
