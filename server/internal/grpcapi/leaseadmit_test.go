package grpcapi

import (
	"fmt"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/server/internal/authz"
)

// discardedRecords stores nothing.
type discardedRecords struct{}

func (discardedRecords) Put(string, []byte)                                          {}
func (discardedRecords) PutMessage(string, interface{ MarshalVT() ([]byte, error) }) {}
func (discardedRecords) Delete(string)                                               {}
func (discardedRecords) Each(func(string, []byte) error) error                       { return nil }

// TestShardLimitsMatchStateMachine: admission rejects a write exactly from where the state machine would, because clients
// retry the state machine's rejection. It names the limit.
func TestShardLimitsMatchStateMachine(t *testing.T) {
	const user = 7
	leases := lock.NewLeases(discardedRecords{}, discardedRecords{})
	locks := lock.NewLocks(discardedRecords{})
	if err := locks.Load(); err != nil {
		t.Fatal(err)
	}

	// fill calls add until admission rejects the need, and returns the number of calls.
	fill := func(need leaseNeed, user uint64, want string, add func(i int) bool) (count int) {
		t.Helper()
		for ; ; count++ {
			if exceeded, ok := checkShardLimits(leases, locks, need, user); !ok {
				if !strings.Contains(exceeded.describe(), want) {
					t.Errorf("got %q, want %q", exceeded.describe(), want)
				}
				return count
			}
			if !add(count) {
				t.Fatalf("the state machine rejects write %d, which admission accepts; want %q", count, want)
			}
		}
	}

	lease := &logpb.Lease{Owner: user}
	grant := func(int) bool { _, ok := leases.Grant(0, lease, 1); return ok }
	if got := fill(needOfGrant(0), user, "'s limit of 262144 leases", grant); got != authz.MaxUserLeases {
		t.Errorf("the user got %d leases, want %d", got, authz.MaxUserLeases)
	}
	fill(needOfGrant(0), 0, "the limit of 1048576 leases", grant)
	if grant(0) {
		t.Error("the state machine accepts a lease that admission rejects")
	}

	leases.AddAttachment(1, 0, user)
	fill(leaseNeed{attachesKey: true}, 0, "of keys attached to leases", func(i int) bool {
		full := leases.AttachmentsFull()
		leases.AttachKey(1, 0, fmt.Append(make([]byte, 4000), i))
		return !full
	})

	const nameLen = 8
	acquire := func(i int) bool {
		_, result := locks.Acquire(fmt.Sprintf("%0*d", nameLen, i), &logpb.LockAcquire{Lease: 1}, uint64(i+1))
		return result == lock.Granted
	}
	count := fill(leaseNeed{newTicket: true, ticketBytes: lock.TicketBytes(nameLen)}, 0, "lock holders and waiters", acquire)
	if acquire(count) {
		t.Error("the state machine accepts a ticket that admission rejects")
	}
}
