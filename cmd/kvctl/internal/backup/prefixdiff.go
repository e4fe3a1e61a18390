package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/internal/jsonapi/internalkeys"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/reserved"
	"github.com/kvd-io/kvd/proto/slot"
)

// A prefix restore walks the old keys (Want) and the current keys (Have) side by side in key order, and decides for each key:
//
//	old      current   action
//	"a"      absent    add the key
//	"a"      "a"       none
//	"a"      "b"       write "a", unless --missing is set
//	absent   "b"       keep the key, unless --delete is set
//
// An old key with a TTL gets the time that it has left. Expired keys and session keys are skipped. gatewayState
// makes exceptions for the bookkeeping of the Consul and ZooKeeper gateways.

// keyChange is the write that a key needs, as a dry run prints it.
type keyChange string

const (
	noChange  keyChange = ""
	addKey    keyChange = "add"
	changeKey keyChange = "change"
	deleteKey keyChange = "delete"
)

// prefixDiff is one pass over the old and the current keys.
type prefixDiff struct {
	flags    prefixFlags
	gateways gatewayState
	result   prefixResult
	// skipped is set once a key under the prefix has been left out because it is reserved.
	skipped bool
}

func newPrefixDiff(f prefixFlags) *prefixDiff {
	return &prefixDiff{flags: f, gateways: gatewayState{prefix: f.into}}
}

// walk counts all keys, and calls visit for each that needs a write.
func (d *prefixDiff) walk(
	ctx context.Context, c *client.Client, old iter.Seq2[*line.KeyVersion, error], visit func(mirror.Pair, keyChange) error,
) error {
	f := &d.flags
	for pair, err := range mirror.PairKeys(d.wantedKeys(ctx, c, old), c.Range(ctx, selection(f.into, f.internal)...)) {
		if err := cmp.Or(err, ctx.Err()); err != nil {
			return err
		}
		if !selects(f.into, pair.Key, f.internal) {
			d.skipped = true
			continue
		}
		if f.isLoadedAsJob(pair.Key) || !d.gateways.adjust(f, &pair) {
			continue
		}
		change := d.result.countKey(f, pair)
		if change == noChange {
			continue
		}

		if err := visit(pair, change); err != nil {
			return err
		}
		if change == deleteKey {
			d.gateways.lastDeleted = pair.Key
		}
	}
	return nil
}

// selects reports whether a bulk write under a prefix includes a key that has this prefix. Reserved keys come and go in normal
// use, and a restored job runs again. So they are included only if the prefix is aimed at them, or with --internal.
func selects(prefix, key string, internal bool) bool {
	switch {
	case internal || !reserved.Is([]byte(key)):
		return true
	case reserved.Hidden([]byte(prefix), slot.EndOfPrefix([]byte(prefix))):
		return false
	}
	owner, inQueue := queue.OwnerOf(key)
	inNestedQueue := inQueue && queue.IsPrefix(prefix) && len(owner) > len(prefix) && owner != queue.Prefix(prefix).Companion()
	return !inNestedQueue
}

// selection returns the options of a range over a prefix.
func selection(prefix string, withReserved bool) []client.RangeOption {
	if withReserved {
		return []client.RangeOption{client.Prefix(prefix), client.IncludeReserved()}
	}
	return []client.RangeOption{client.Prefix(prefix)}
}

// countKey decides what happens to a key and counts that outcome.
func (r *prefixResult) countKey(f *prefixFlags, pair mirror.Pair) keyChange {
	switch {
	case pair.Want == nil && !f.withDeletes:
		r.Newer++
		return noChange
	case pair.Want == nil:
		r.Deleted++
		return deleteKey
	case f.skipsLeased(pair.Want):
		r.SkippedLeased++
		return noChange
	case pair.Have == nil:
		r.Added++
		return addKey
	case !pair.Destroys():
		r.Same++
		return noChange
	case f.onlyMissing && !internalkeys.IsCounter(pair.Key):
		r.Kept++
		return noChange
	default:
		r.Changed++
		return changeKey
	}
}

// skipsLeased reports whether a key of wantedKeys has expired, or has ended with a session.
func (f *prefixFlags) skipsLeased(kv *client.KeyValue) bool {
	if f.withLeased {
		return archive.IsLockKey(kv.Key, kv.Lease)
	}
	return kv.Expiry == nil && (kv.Lease != 0 || internalkeys.IsEphemeral(*kv))
}

// errBecomesReserved rejects a restore that could only omit a key, or write it where lists omit it.
var errBecomesReserved = errors.New("--into leads to a reserved key")

// wantedKeys yields the old keys with f.into in place of f.prefix. They have an Expiry only if they are restored with a TTL.
func (d *prefixDiff) wantedKeys(
	ctx context.Context, c *client.Client, old iter.Seq2[*line.KeyVersion, error],
) iter.Seq2[client.KeyValue, error] {
	f := &d.flags
	return func(yield func(client.KeyValue, error) bool) {
		ttls := ttlFinder{client: c, leases: f.leases}
		for version, err := range old {
			if err == nil && !selects(f.prefix, version.Key, f.internal) {
				d.skipped = true
				continue
			}

			var expiry *client.Expiry
			if err == nil && !f.withLeased {
				expiry, err = ttls.expiryOf(ctx, version)
			}
			if err != nil {
				yield(client.KeyValue{}, err)
				return
			}

			key := f.into + strings.TrimPrefix(version.Key, f.prefix)
			if !selects(f.into, key, f.internal) {
				yield(client.KeyValue{}, fmt.Errorf("%w: %.100q would become %.100q", errBecomesReserved, version.Key, key))
				return
			}

			kv := client.KeyValue{Key: key, Value: version.Value, Lease: version.Lease}
			if expiry != nil && expiry.Left() > 0 {
				kv.Expiry = expiry
			}
			if !yield(kv, nil) {
				return
			}
		}
	}
}
