package archive

import (
	"iter"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/internal/jsonapi/internalkeys"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// restoredCursor is the mirror cursor of a standby that was promoted after the loss of its source.
const restoredCursor = `{"state":"` + kvdpb.MirrorPromotedState + `",` + kvdpb.LostWritesField + `}`

// replaceCursors drops the mirror cursors from sorted keys, and inserts a restoredCursor at a revision into each ZooKeeper
// tree. The tree then skips the sequence numbers that the old cluster may have assigned after that revision.
func replaceCursors(keys iter.Seq2[*line.KeyVersion, error], revision uint64) iter.Seq2[*line.KeyVersion, error] {
	return func(yield func(*line.KeyVersion, error) bool) {
		markedTag := ""
		for kv, err := range keys {
			if err != nil {
				yield(nil, err)
				return
			}

			tag, name, _ := strings.Cut(kv.Key, "}")
			unmarkedTree := strings.HasPrefix(tag, kvdpb.ZooKeeperKeyPrefix) && tag != markedTag
			// Insert the cursor before the first key that sorts after it.
			if unmarkedTree && name > kvdpb.MirrorCursorKey {
				markedTag = tag
				cursor := &line.KeyVersion{
					Key:            tag + "}" + kvdpb.MirrorCursorKey,
					Value:          []byte(restoredCursor),
					CreateRevision: revision,
					ModRevision:    revision,
					Version:        1,
				}
				if !yield(cursor, nil) {
					return
				}
			}
			if !internalkeys.IsMirrorCursor(kv.Key) && !yield(kv, nil) {
				return
			}
		}
	}
}

func withoutCursors(keys iter.Seq2[client.KeyValue, error]) iter.Seq2[client.KeyValue, error] {
	return func(yield func(client.KeyValue, error) bool) {
		for kv, err := range keys {
			if !internalkeys.IsMirrorCursor(kv.Key) && !yield(kv, err) {
				return
			}
		}
	}
}
