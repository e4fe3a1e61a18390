package backup

import (
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"maps"
	"math"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
	"github.com/kvd-io/kvd/internal/jsonapi/internalkeys"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/server/gateway/consul"
)

// Without --overwrite or --create-only, an import only adds keys, like a prefix restore. A first pass over the file rejects it if
// a key differs. The second one writes with the condition that the key is missing, so that it also spares concurrent writes. A
// stream gets only the second pass.
//
// A file may have a key several times, and the last value wins. If it has a=1 and then a=2:
//
//	the cluster has   at a=1               at a=2
//	nothing           added                replaced, because the value is the file's own
//	a=1               equal                replaced, likewise
//	a=2               differs, for now     equal
//	a=3               differs              differs

// errKeysDiffer rejects an import that has neither --overwrite nor --create-only.
var errKeysDiffer = errors.New("the import would destroy data")

// importDiff is the state of one pass of an import that only adds.
type importDiff struct {
	seed maphash.Seed
	// fromFile has the revision at which a key had a value of the file, by the key's hash. It grows with the file.
	fromFile map[uint64]uint64
	// differing has the keys whose last entry so far would destroy their value.
	differing map[string]struct{}
}

func newImportDiff() *importDiff {
	return &importDiff{seed: maphash.MakeSeed(), fromFile: map[uint64]uint64{}, differing: map[string]struct{}{}}
}

// accept records that a key has the value of its latest entry at a revision.
func (d *importDiff) accept(key string, revision uint64) {
	d.fromFile[maphash.String(d.seed, key)] = revision
	delete(d.differing, key)
}

// err returns errKeysDiffer if any key differs from its last entry.
func (d *importDiff) err() error {
	if len(d.differing) == 0 {
		return nil
	}
	first := slices.Min(slices.Collect(maps.Keys(d.differing)))
	return fmt.Errorf("%w: it would overwrite %s, such as %.100q", errKeysDiffer, cli.CountText(len(d.differing), "key"), first)
}

// compare reads the keys of entries, and records those that are equal or differ. It returns the others, which can be written.
func (l *loader) compare(ctx context.Context, entries []keyfile.Entry) (writable []keyWrite, err error) {
	current, err := l.readCurrent(ctx, entries)
	if err != nil {
		return nil, err
	}

	for _, e := range entries {
		have, exists := current[e.Key]
		switch {
		case exists && !l.differs(e, current):
			l.result.Same++
			l.diff.accept(e.Key, have.ModRevision)
		case exists && l.diff.fromFile[maphash.String(l.diff.seed, e.Key)] != have.ModRevision:
			l.diff.differing[e.Key] = struct{}{}
		default:
			delete(l.diff.differing, e.Key)
			writable = append(writable, keyWrite{Entry: e, ifRevision: &have.ModRevision})
		}
	}
	return writable, nil
}

// readCurrent returns what the cluster has for entries, including the flags of Consul keys.
func (l *loader) readCurrent(ctx context.Context, entries []keyfile.Entry) (map[string]client.KeyValue, error) {
	var keys []string
	for _, e := range entries {
		keys = append(keys, e.Key)
		if isFlagged(e) {
			keys = append(keys, consul.MetadataKey(e.Key))
		}
	}
	current, err := l.client.GetMany(ctx, keys)
	return current.KVs, err
}

// isFlagged reports whether an entry sets the flags of a Consul key.
func isFlagged(e keyfile.Entry) bool { return e.HasFlags && consul.HasFlags(e.Key) }

// leaseInFile stands for the lease of an entry with a TTL. No lease has this ID.
const leaseInFile = math.MaxUint64

// differs reports whether writing an entry would change a key that exists. current is the result of readCurrent.
func (l *loader) differs(e keyfile.Entry, current map[string]client.KeyValue) bool {
	have := current[e.Key]
	want := client.KeyValue{Key: e.Key, Value: e.Value}
	if !e.Expires.IsZero() {
		want.Lease = leaseInFile
		want.Expiry = &client.Expiry{At: e.Expires}
	}

	// A TTL that is counted from the import ends later in each run. So any TTL matches, unless the key is written anyway.
	keepsTTL := want.Expiry != nil && !l.flags.overwrite
	if have.Lease != 0 && (keepsTTL || isConsulKV(e.Key)) {
		want.Lease = have.Lease
	}

	switch {
	case internalkeys.IsCounter(e.Key): // it is only ever raised
		return false
	case consul.IsMetadata(e.Key):
		want.Value = consul.MergeMetadata(e.Value, have.Value)
	case isFlagged(e) && e.Flags != consul.FlagsIn(current[consul.MetadataKey(e.Key)].Value):
		return true
	}
	return mirror.Pair{Key: e.Key, Want: &want, Have: &have}.Destroys()
}

// checkBatch is the first pass over entries. A user who may not read the keys can still add them.
func (l *loader) checkBatch(ctx context.Context, entries []keyfile.Entry) error {
	_, err := l.compare(ctx, entries)
	if errors.Is(err, client.ErrDenied) {
		return nil
	}
	return err
}

// addBatch is the second pass over entries.
func (l *loader) addBatch(ctx context.Context, entries []keyfile.Entry) error {
	existing, err := l.writeAll(ctx, writesOf(entries, new(uint64)))
	if err != nil || len(existing) == 0 {
		return err
	}
	writable, err := l.compare(ctx, existing)
	if err != nil {
		return fmt.Errorf("compare with the existing keys, which --overwrite and --create-only do not: %w", err)
	}

	modified, err := l.writeAll(ctx, writable)
	for _, e := range modified {
		l.diff.differing[e.Key] = struct{}{}
	}
	return err
}

// countChanges counts how entries would change the cluster.
func (l *loader) countChanges(ctx context.Context, entries []keyfile.Entry) error {
	current, err := l.readCurrent(ctx, entries)
	if err != nil {
		return err
	}

	for _, e := range entries {
		old, exists := current[e.Key]
		keptForSession := l.flags.overwrite && old.Lease != 0 && isConsulKV(e.Key) && !e.HasFlags
		switch {
		case !exists:
			l.result.Added++
		case l.flags.createOnly, keptForSession:
			l.result.Existing++
		case l.differs(e, current):
			l.result.Changed++
		default:
			l.result.Same++
		}
	}
	return nil
}
