package client

import (
	"context"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/level"
)

// keyWrite is a put, an increment, a change of a TTL or a delete, whose arguments have been validated.
type keyWrite struct {
	key      string
	value    []byte
	isDelete bool
	options  *writeOptions
}

// keyResult is the result of a keyWrite.
type keyResult struct {
	revision uint64
	deleted  uint64
	sum      int64
	prev     *KeyValue
}

// writeKey executes a write of one key, with its own fences and those of the scope of ctx. It does not wrap errors in *Error.
func (c *Client) writeKey(ctx context.Context, w keyWrite) (keyResult, error) {
	o := w.options
	fences, err := c.fencesFor(ctx, o.fences)
	if err != nil {
		return keyResult{}, err
	}

	if len(fences) > 0 && !o.KeepValue {
		supported, err := c.cluster.HasLevel(ctx, level.WriteFences)
		if err != nil {
			return keyResult{}, err
		}
		if !supported {
			return c.writeKeyAsTxn(ctx, w, fences)
		}
	}
	o.Fences, err = c.encodeFences(ctx, fences, "a fenced change of a TTL")
	if err != nil {
		return keyResult{}, err
	}

	var res cluster.Result
	if w.isDelete {
		res, err = c.cluster.Delete(ctx, w.key, &o.WriteOptions)
	} else {
		res, err = c.cluster.Put(ctx, w.key, w.value, &o.WriteOptions)
	}
	if err != nil {
		return keyResult{}, nameLocks(ctx, err)
	}
	return keyResult{revision: res.Revision, deleted: res.Deleted, sum: res.Sum, prev: newPrevKeyValue(res.KV, w.key)}, nil
}
