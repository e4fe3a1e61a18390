package replica

import (
	"errors"
	"fmt"
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestFairQueue applies random operations to a queue. No group is lost or completed twice, groups of one user keep their
// order, and only users with more than their share are rejected.
func TestFairQueue(t *testing.T) {
	const maxCount, maxBytes, full = 200, 4 * maxEntryBytes, maxEntryBytes
	rng := seeded.Rand(t)
	for range 200 {
		q := newQueue(maxCount, maxBytes, full)
		users := 1 + rng.IntN(6)
		waits := make(map[string][]*proposal) // groups that have to wait, by user
		count, bytes := 0, 0

		push := func(user string, size int) {
			p := newProposal(t.Context(), new(logpb.Group))
			p.call, p.size = &Call{User: user}, size
			userBytes := size
			for _, w := range waits[user] {
				userBytes += w.size
			}
			fair := (userBytes <= 3*(maxBytes-bytes-size) && len(waits[user])+1 <= 3*(maxCount-count-1)) || count == 0
			if err := q.push(p); (err == nil) != fair {
				t.Fatalf("push of %d bytes by %s, with %d of %d bytes and %d of %d groups: %v", size, user, bytes, maxBytes, count, maxCount, err)
			} else if err == nil {
				waits[user] = append(waits[user], p)
				count, bytes = count+1, bytes+size
			}
		}

		take := func() {
			batch := q.takeBatch(0)
			if len(batch) == 0 && count > 0 {
				t.Fatalf("%d groups wait, and none is taken", count)
			}
			if rng.IntN(8) == 0 { // the entry was void
				q.putBack(batch)
				return
			}
			for _, p := range batch {
				if queued := waits[p.call.User]; len(queued) == 0 || queued[0] != p {
					t.Fatalf("a group of %s is taken before its turn, or twice", p.call.User)
				}
				waits[p.call.User] = waits[p.call.User][1:]
				count, bytes = count-1, bytes-p.size
			}
		}

		for range 300 {
			if rng.IntN(4) == 0 {
				take()
				continue
			}
			size := 1 + rng.IntN(1000)
			if rng.IntN(3) == 0 {
				size = rng.IntN(2 * maxEntryBytes)
			}
			push(fmt.Sprint("user", rng.IntN(users)), size)
		}

		for count > 0 {
			take()
		}
		if n, size := q.depth(); n != 0 || size != 0 {
			t.Fatalf("%d groups of %d bytes are left, and none was pushed", n, size)
		}
	}
}

// TestAllUsersGetResponses: on full disks the puts of all users are rejected, and a queue responds to all groups when it
// is closed.
func TestAllUsersGetResponses(t *testing.T) {
	q := newQueue(1000, 16*maxEntryBytes, maxEntryBytes)
	erase := &logpb.Command{Op: &logpb.Command_Delete{Delete: &logpb.Delete{Key: []byte("k")}}}
	var puts, erasures []*proposal
	for i := range 30 {
		for user, size := range map[string]int{"small": 10, "large": maxEntryBytes / 4, "other": lightBytes} {
			p := newProposal(t.Context(), newPutGroup([]byte("k"), nil))
			puts = append(puts, p)
			if i%2 == 0 {
				p.group = &logpb.Group{Commands: []*logpb.Command{erase}}
				puts, erasures = puts[:len(puts)-1], append(erasures, p)
			}
			p.call, p.size = &Call{User: user}, size
			if err := q.push(p); err != nil {
				t.Fatal(err)
			}
		}
	}

	checkFailed := func(proposals []*proposal, want error) {
		t.Helper()
		for _, p := range proposals {
			select {
			case <-p.done:
				if !errors.Is(p.err, want) {
					t.Errorf("a group of %s: %v, want %v", p.call.User, p.err, want)
				}
			default:
				t.Errorf("a group of %s has no response", p.call.User)
			}
		}
	}

	q.rejectNewData(ErrNoSpace)
	checkFailed(puts, ErrNoSpace)
	if n, _ := q.depth(); n != len(erasures) {
		t.Errorf("%d groups wait, want %d that delete keys", n, len(erasures))
	}

	q.respondToAll(ErrStopping)
	checkFailed(erasures, ErrStopping)
	if n, size := q.depth(); n != 0 || size != 0 {
		t.Errorf("%d groups of %d bytes are left", n, size)
	}
}

// TestFairQueueIsShared: a user who fills the queue leaves space for the next one, and then both get half of each entry.
func TestFairQueueIsShared(t *testing.T) {
	const size = 1000
	q := newQueue(1<<20, 16*maxEntryBytes, maxEntryBytes)
	bytesByUser := make(map[string]int)

	for round := range 100 {
		for _, user := range []string{"first", "second"}[:1+min(1, round/10)] {
			for {
				p := newProposal(t.Context(), new(logpb.Group))
				p.call, p.size = &Call{User: user}, size
				if err := q.push(p); errors.Is(err, ErrOverloaded) {
					break
				}
			}
		}
		for _, p := range q.takeBatch(0) {
			if round >= 50 {
				bytesByUser[p.call.User] += p.size
			}
		}
	}

	if less := min(bytesByUser["first"], bytesByUser["second"]); 5*less < 2*(bytesByUser["first"]+bytesByUser["second"]) {
		t.Errorf("two users who write all they can got %v bytes", bytesByUser)
	}
}
