package check

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
)

// txnPause is the pause between two requests for the list of transactions.
const txnPause = 20 * time.Millisecond

var errWrongEffect = errors.New("differs from the client's result")

// KeyPerShard returns a key with this prefix for each shard that has slots, by the id of the shard.
func KeyPerShard(m *client.Map, prefix string) map[uint32]string {
	owning := make(map[uint32]bool)
	for _, owner := range m.Owners {
		owning[owner] = true
	}
	keys := make(map[uint32]string)
	for i := 0; len(keys) < len(owning); i++ {
		key := fmt.Sprint(prefix, i)
		if owner := m.Owners[slot.Of([]byte(key))]; keys[owner] == "" {
			keys[owner] = key
		}
	}
	return keys
}

// AwaitMatchingLeaders waits until node n1 leads shard 1, node n2 leads shard 2, and so on. It returns a key of each
// shard, in this order.
func AwaitMatchingLeaders(ctx context.Context, cl *client.Client, shards int) ([]string, error) {
	for {
		m, err := cl.Admin().ClusterMap(ctx)
		if err != nil {
			return nil, err
		}

		matching := true
		keys, keyByShard := make([]string, shards), KeyPerShard(m, "key")
		for i := range keys {
			id := uint32(i + 1)
			matching = matching && m.Leaders[id] == fmt.Sprint("n", id)
			keys[i] = keyByShard[id]
		}
		if matching {
			return keys, nil
		}

		select {
		case <-time.After(applyPause):
		case <-ctx.Done():
			return nil, fmt.Errorf("shards are led by %v: %w", m.Leaders, context.Cause(ctx))
		}
	}
}

// AwaitNoTxns waits until no cross-shard transaction is in progress.
func AwaitNoTxns(ctx context.Context, cl *client.Client) error {
	for {
		pending, err := cl.Admin().PendingTxns(ctx)
		if err != nil || len(pending) == 0 {
			return err
		}
		select {
		case <-time.After(txnPause):
		case <-ctx.Done():
			return fmt.Errorf("there are still %+v: %w", pending, context.Cause(ctx))
		}
	}
}

// TxnEffect checks a transaction that should change all keys from one value to another. Its effect must agree with
// result and txnErr, which the client got. TxnEffect returns what these say: "executed", "not executed" or "unknown".
func TxnEffect(ctx context.Context, cl *client.Client, keys []string, from, to string, result client.TxnResult, txnErr error) (string, error) {
	var unknown *client.OutcomeUnknownError
	executed, outcome := txnErr == nil, "executed"
	switch {
	case errors.As(txnErr, &unknown):
		settled, err := unknown.Settle(ctx)
		if err != nil {
			return "", err
		}
		executed, outcome = settled.Executed, "unknown"
	case txnErr != nil:
		outcome = "not executed"
	case !result.Succeeded:
		return "", fmt.Errorf("a compare did not hold, so an earlier attempt was executed: %w", errWrongEffect)
	}

	got, err := cl.GetMany(ctx, keys)
	if err != nil {
		return "", err
	}

	want := from
	if executed {
		want = to
	}
	first := got.KVs[keys[0]]
	for _, key := range keys {
		kv := got.KVs[key]
		wrongRevision := (executed && kv.ModRevision != first.ModRevision) || (outcome == "executed" && kv.ModRevision != result.Revision)
		if string(kv.Value) != want || wrongRevision {
			return outcome, fmt.Errorf("%s (at %d), and there are %+v: %w", outcome, result.Revision, got.KVs, errWrongEffect)
		}
	}
	return outcome, nil
}
