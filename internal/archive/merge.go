package archive

import (
	"cmp"
	"context"
	"errors"
	"io"
	"iter"
	"os"
	"path"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/internal/archive/line"
)

// The keys at a revision are the keys of a base (a full backup), overlaid with the changes in the segments after it. A base
// is sorted by key, but segments are in revision order. So readChanged first collects and sorts the last change of each key,
// and the two sorted sequences are then merged:
//
//	base:     a=1  b=1        d=1
//	changes:       b deleted  d=2  e=1
//	result:   a=1             d=2  e=1

// KeysAt returns all keys as of a revision, in byte order. m and segments come from PlanRestore. While it runs, the changed
// keys are in memory, and their values in a temporary file.
func (a *Archive) KeysAt(ctx context.Context, m *Manifest, segments []Segment, rev uint64) iter.Seq2[*line.KeyVersion, error] {
	return a.KeysWithPrefixAt(ctx, m, segments, rev, "")
}

// KeysWithPrefixAt is KeysAt for the keys with a prefix. It does not read objects of the base without such keys.
func (a *Archive) KeysWithPrefixAt(
	ctx context.Context, m *Manifest, segments []Segment, rev uint64, prefix string,
) iter.Seq2[*line.KeyVersion, error] {
	return func(yield func(*line.KeyVersion, error) bool) {
		if len(segments) == 0 {
			a.baseKeysWithPrefix(ctx, m, prefix)(yield)
			return
		}

		changed, err := a.readChanged(ctx, m, segments, rev, prefix)
		if err != nil {
			yield(nil, err)
			return
		}
		defer changed.close()

		for kv, err := range a.baseKeysWithPrefix(ctx, m, prefix) {
			if err != nil {
				yield(nil, err)
				return
			}
			replaced, ok := changed.yieldUpTo(kv.Key, yield)
			if !ok {
				return
			}
			if !replaced && !yield(kv, nil) {
				return
			}
		}
		changed.yieldUpTo("", yield)
	}
}

// baseKeysWithPrefix returns the keys of a base with a prefix.
func (a *Archive) baseKeysWithPrefix(ctx context.Context, m *Manifest, prefix string) iter.Seq2[*line.KeyVersion, error] {
	return func(yield func(*line.KeyVersion, error) bool) {
		for kv, err := range a.Keys(ctx, m, prefix, "" /* end */) {
			pastPrefix := err == nil && !strings.HasPrefix(kv.Key, prefix)
			if pastPrefix || !yield(kv, err) {
				return
			}
		}
	}
}

// changedKeys holds the latest version of each key that has changed since a base. The versions are spilled to a temporary
// file.
type changedKeys struct {
	file *os.File
	keys []changedKey // sorted; yieldUpTo removes the keys that it has returned
}

// changedKey locates a key's line in the temporary file. length is 0 if the key was deleted.
type changedKey struct {
	key    string
	offset int64
	length int
}

func (k changedKey) isDeleted() bool { return k.length == 0 }

// readChanged reads the changes between a base and a revision, of keys with a prefix.
func (a *Archive) readChanged(
	ctx context.Context, m *Manifest, segments []Segment, rev uint64, prefix string,
) (_ *changedKeys, err error) {
	file, err := os.CreateTemp("", "kvd-restore-") // CreateTemp uses mode 0600
	if err != nil {
		return nil, err
	}

	// Unlink the file immediately, so that no plaintext from an encrypted archive is left behind if this process is killed.
	// Windows cannot remove an open file, so close tries again.
	_ = os.Remove(file.Name())
	changed := &changedKeys{file: file}
	defer func() {
		if err != nil {
			changed.close()
		}
	}()

	last := make(map[string]changedKey)
	offset := int64(0)
	for _, s := range segments {
		data, err := a.readSegment(ctx, m.Cluster, s)
		if err != nil {
			return nil, err
		}
		for kv, err := range readLines(data) {
			if err != nil {
				return nil, &CorruptError{path.Join(m.Cluster, segmentDir, s.Name), err}
			}
			inWindow := kv.ModRevision > m.Revision && kv.ModRevision <= rev
			if !inWindow || !strings.HasPrefix(kv.Key, prefix) {
				continue
			}

			k := changedKey{key: kv.Key, offset: offset}
			if !kv.Deleted {
				k.length, err = file.Write(line.Encode(kv))
				if err != nil {
					return nil, err
				}
				offset += int64(k.length)
			}
			last[kv.Key] = k
		}
	}

	for _, k := range last { // sorted below
		changed.keys = append(changed.keys, k)
	}
	slices.SortFunc(changed.keys, func(a, b changedKey) int { return cmp.Compare(a.key, b.key) })
	return changed, nil
}

// yieldUpTo yields the changed keys up to and including a key, or all with "". replaced reports whether the key itself was
// changed or deleted. ok is false if the iteration has ended, because of an error or because yield returned false.
func (c *changedKeys) yieldUpTo(key string, yield func(*line.KeyVersion, error) bool) (replaced, ok bool) {
	for len(c.keys) > 0 {
		k := c.keys[0]
		if key != "" && k.key > key {
			break
		}
		c.keys = c.keys[1:]
		replaced = k.key == key
		if k.isDeleted() {
			continue
		}

		kv, err := c.readVersion(k)
		if !yield(kv, err) || err != nil {
			return replaced, false
		}
	}
	return replaced, true
}

// readVersion reads the version of a key that was not deleted from the temporary file.
func (c *changedKeys) readVersion(k changedKey) (*line.KeyVersion, error) {
	data := make([]byte, k.length)
	if _, err := c.file.ReadAt(data, k.offset); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	return line.Decode(data)
}

func (c *changedKeys) close() {
	_ = c.file.Close()
	_ = os.Remove(c.file.Name())
}
