package client

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
)

// TestForEachShardFailure: after an error on one shard, the others finish what they have started, start nothing new,
// and no unknown outcome is lost.
func TestForEachShardFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		shards := make([]*cluster.Shard, maxConcurrentShards+3)
		for i := range shards {
			shards[i] = &cluster.Shard{ID: uint32(i)}
		}

		errRejected := errors.New("refused")
		pieces := make([]int, len(shards))
		err := forEachShard(shards, func(sh *cluster.Shard, stopped func() bool) error {
			for !stopped() {
				time.Sleep(time.Duration(sh.ID+1) * time.Second)
				pieces[sh.ID]++
				switch sh.ID {
				case 0:
					return errRejected
				case 2, 4:
					return &OutcomeUnknownError{Cause: fmt.Errorf("piece %d", sh.ID)}
				}
			}
			return nil
		})

		var joined interface{ Unwrap() []error }
		if !errors.As(err, &joined) || len(joined.Unwrap()) != 2 || errors.Is(err, errRejected) {
			t.Fatalf("got %v, want the two unknown outcomes", err)
		}
		for i, shardErr := range joined.Unwrap() {
			var unknown *OutcomeUnknownError
			if !errors.As(shardErr, &unknown) || unknown.Cause.Error() != fmt.Sprint("piece ", 2+2*i) {
				t.Errorf("outcome %d: %v", i, shardErr)
			}
		}
		for i, n := range pieces {
			if want := i < maxConcurrentShards; n != 0 != want || n > 1 {
				t.Errorf("shard %d: %d pieces", i, n)
			}
		}

		if err := forEachShard(shards[:1], func(*cluster.Shard, func() bool) error { return errRejected }); !errors.Is(err, errRejected) {
			t.Errorf("a failure alone: %v", err)
		}
		if err := forEachShard(shards, func(*cluster.Shard, func() bool) error { return nil }); err != nil {
			t.Errorf("no failure: %v", err)
		}
	})
}

// TestDeleteRangeBounds: DeleteRange rejects bounds that must be a mistake.
func TestDeleteRangeBounds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, err := New(Config{
			Endpoints: []string{"n1:1"}, AttemptTimeout: minAttemptTimeout,
			Dial: func(context.Context, string) (net.Conn, error) { return nil, errors.New("unreachable") },
		})
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = c.Close() }()
		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		defer cancel()

		if _, err := c.DeleteRange(ctx, "", ""); !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), "DeleteAll") {
			t.Errorf("empty bounds: %v", err)
		}
		for _, bounds := range [][2]string{{"a", ""}, {"", "b"}} {
			if _, err := c.DeleteRange(ctx, bounds[0], bounds[1]); !errors.Is(err, ErrInvalid) {
				t.Errorf("the bounds %q: %v", bounds, err)
			}
		}
		for i, keys := range [][]SelectOption{nil, {Prefix("")}, {From("")}, {From("a"), To("")}, {Prefix("a"), From("")}, {IncludeReserved()}} {
			if _, err := c.Txn(ctx, Txn{Then: []Op{OpDeleteRange(keys...)}}); !errors.Is(err, ErrInvalid) {
				t.Errorf("selection %d in a transaction: %v", i, err)
			}
		}
		if _, err := c.DeleteRange(ctx, "b", "a"); !errors.Is(err, ErrInvalid) {
			t.Errorf("start after end: %v", err)
		}
		if res, err := c.DeleteRange(ctx, "a", "a"); err != nil || res.Deleted != 0 {
			t.Errorf("no key between: %+v, %v", res, err)
		}

		if _, err := c.DeleteKeys(ctx); !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), "DeleteAll") {
			t.Errorf("no selection: %v", err)
		}
		if _, err := c.DeleteAll(ctx); !errors.Is(err, ErrUnavailable) {
			t.Errorf("everything, without a reachable node: %v", err)
		}
		if _, err := c.DeletePrefix(ctx, ""); !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), "DeleteAll") {
			t.Errorf("empty prefix: %v", err)
		}
	})
}
