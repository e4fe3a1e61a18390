package client

import (
	"context"
	"errors"
	"time"
)

// maxServerCountTime bounds server-side counting, which starts over whenever slots move and so might never finish on a
// large cluster. After this time the client reads and counts the keys itself, which can resume after the last key.
const maxServerCountTime = time.Second

// Count returns the number of keys that the options select. Limit and PageToken fail with ErrInvalid. It returns
// the same errors as Range.
func (c *Client) Count(ctx context.Context, opts ...RangeOption) (CountResult, error) {
	o := applyRangeOptions(opts)
	o.countOnly = true

	wrap := func(err error) error {
		return &Error{Op: "count", Key: o.errorKey(), Err: c.clusterWideError(ctx, o.span(), err)}
	}
	if err := o.checkForCount(); err != nil {
		return CountResult{}, wrap(err)
	}

	// Unlike a range, a count has returned nothing when a compaction overtakes it, so it can start again at a later revision.
	retry := c.cluster.NewRetry(ctx)
	for {
		res, err := c.count(ctx, &o)
		if err == nil {
			return res, nil
		}
		if o.AtRevision != 0 || !isOvertaken(err) || retry.TimeLeft() <= 0 {
			return CountResult{}, wrap(err)
		}
		if err := backOffAfterError(ctx, retry, err); err != nil {
			return CountResult{}, wrap(err)
		}
	}
}

// count is one attempt of Count.
func (c *Client) count(ctx context.Context, o *rangeOptions) (CountResult, error) {
	s, err := c.scan(ctx, o, nil /* revisions */)
	if err != nil {
		return CountResult{}, err
	}
	defer s.close()

	// Drain the scan. It returns keys only if it has fallen back to counting on the client.
	for {
		kv, err := s.next()
		if err != nil {
			return CountResult{}, err
		}
		if kv == nil {
			break
		}
	}

	res := CountResult{Count: uint64(s.returnedKeys), RangeInfo: s.info}
	for _, src := range s.sources {
		res.Count += src.count
	}
	o.reportInfo(res.RangeInfo)
	return res, nil
}

// isOvertaken reports whether a read has failed because its revision was compacted, and could succeed at a later one.
func isOvertaken(err error) bool {
	return errors.Is(err, ErrCompacted) && !errors.Is(err, ErrClusterReplaced)
}
