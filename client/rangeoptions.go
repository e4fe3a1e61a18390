package client

import (
	"fmt"
	"maps"
	"slices"
)

// All reads of a range take the type RangeOption, so each rejects the options that it would otherwise drop.

// checkForRange rejects the options that Range does not support.
func (o *rangeOptions) checkForRange() error {
	if o.pageToken != "" {
		return &explainedError{Kind: ErrInvalid, Message: "a page token is only valid with RangePage"}
	}
	return nil
}

// checkForCount rejects the options that Count does not support.
func (o *rangeOptions) checkForCount() error {
	if o.limit != 0 {
		return &explainedError{Kind: ErrInvalid, Message: "a count covers its whole range: omit Limit"}
	}
	return o.checkForRange()
}

// checkForToken rejects a revision other than the one at which a page token continues.
func (o *rangeOptions) checkForToken(t pageToken) error {
	revisions := slices.Collect(maps.Values(t.revisions))
	if o.AtRevision == 0 || len(revisions) == 0 || o.AtRevision == slices.Max(revisions) {
		return nil
	}
	return &explainedError{
		Kind:    ErrInvalid,
		Message: fmt.Sprintf("the page token continues at revision %d, not %d: omit the revision", slices.Max(revisions), o.AtRevision),
	}
}

// reportInfo stores the information about a read wherever Info has requested it.
func (o *rangeOptions) reportInfo(info RangeInfo) {
	if o.info != nil {
		*o.info = info
	}
}
