package web

import (
	"context"
	"fmt"
	"io"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/view"
	"github.com/kvd-io/kvd/server/gateway"
)

const (
	// defaultPageSize and maxPageSize bound how many keys, versions or names a response has.
	defaultPageSize = client.DefaultPageSize
	maxPageSize     = 10_000
	// maxPageBytes: a list of versions or messages ends early when its values have this size, like client.RangePage.
	maxPageBytes = 8 << 20
	// scanBytes is reserved for a large range with values: for a page, and for what the client prefetches.
	scanBytes = 2 * maxPageBytes
	// shardScanBytes for each shard is reserved instead, until the page exceeds half of one such share.
	shardScanBytes = 1 << 20
	// viewCopies is the memory for a value that is converted to JSON, as a multiple of its size: it appears twice in base64, and as text.
	viewCopies = 4
)

// selectParams select a range of keys.
var selectParams = []string{"prefix", "start", "end"}

// selectOptions returns the options for selectParams; none: all keys.
func (c *call) selectOptions() (opts []client.SelectOption, err error) {
	if c.hasParam("prefix") && (c.hasParam("start") || c.hasParam("end")) {
		return nil, badRequest("prefix cannot be combined with start or end")
	}
	if start, end := c.textParam("start"), c.textParam("end"); end != "" && end <= start {
		return nil, badRequest("the range is empty: its end %q is not after its start %q", end, start)
	}
	for param, option := range map[string]func(string) client.SelectOption{"prefix": client.Prefix, "start": client.From, "end": client.To} {
		if text := c.textParam(param); text != "" {
			opts = append(opts, option(text))
		}
	}
	return opts, nil
}

var listParams = slices.Concat(selectParams, readParams, []string{"limit", "token", "reverse", "keys_only", "count_only", "folders", "contains"})

// listKeys responds with a page of keys, their count, or the folders below a prefix.
func listKeys(ctx context.Context, c *call) error {
	var flags [4]bool
	for i, param := range []string{"reverse", "keys_only", "count_only", "folders"} {
		var err error
		flags[i], err = c.boolParam(param)
		if err != nil {
			return err
		}
	}
	reverse := flags[0]
	keysOnly := flags[1]
	countOnly := flags[2]
	folders := flags[3]

	limit, err := c.uintParam("limit", maxPageSize)
	if err != nil {
		return err
	}
	if limit == 0 {
		limit = defaultPageSize
	}

	switch {
	case folders:
		return c.listFolder(ctx, int(limit))
	case c.hasParam("contains"):
		return c.searchKeys(ctx, int(limit))
	}

	opts, err := c.rangeOptions()
	if err != nil {
		return err
	}
	if countOnly {
		if reverse || keysOnly || c.hasParam("limit") || c.hasParam("token") {
			return badRequest("count_only cannot be combined with limit, token, reverse or keys_only")
		}
		res, err := c.client.Count(ctx, opts...)
		if err != nil {
			return err
		}
		return c.respond(view.Page{KVs: []view.KeyValue{}, Count: res.Count, Revision: res.Revision})
	}

	opts = append(opts, client.Limit(int(limit)), client.PageToken(c.textParam("token")))
	if reverse {
		opts = append(opts, client.Reverse())
	}
	if keysOnly {
		opts = append(opts, client.KeysOnly())
	} else {
		opts = append(opts, c.scanQuota(int(limit)))
	}

	page, err := c.client.RangePage(ctx, opts...)
	if err != nil {
		return err
	}
	return c.streamPage(page, !keysOnly)
}

// scanQuota returns the option that reserves the memory for a page of at most limit values.
func (c *call) scanQuota(limit int) client.RangeOption {
	reserved := 0
	return client.PageQuota(func(shards, bytes int) error {
		want := min(shards*shardScanBytes, c.memory.Responses.Max())
		if bytes > shardScanBytes/2 {
			want = max(want, min(scanBytes/client.MaxSpaceValueSize, limit)*client.MaxSpaceValueSize)
		}
		growth := want - reserved
		reserved = want
		return c.Response.Add(growth)
	})
}

// streamPage sends a view.Page, and encodes one key at a time.
func (c *call) streamPage(page client.Page, withValues bool) error {
	total, largest := 0, 0
	for i := range page.KVs {
		size := gateway.SizeOf(&page.KVs[i])
		total += size
		largest = max(largest, size)
	}
	if err := c.Response.Set(total + viewCopies*largest); err != nil {
		return err
	}

	summary := view.Page{Count: uint64(len(page.KVs)), Revision: page.Revision, NextToken: page.NextToken}
	if c.hasParam("stale") {
		summary.StalenessMS = view.MillisecondsPtr(page.Staleness)
	}

	c.statusSent = true
	c.Header().Set("Content-Type", "application/json")
	if _, err := io.WriteString(c, `{"kvs":`); err != nil {
		return err
	}
	array := gateway.NewJSONArray(c, "", false)
	for _, kv := range page.KVs {
		if err := array.Add(view.NewKeyValue(kv, withValues)); err != nil {
			return err
		}
	}
	return array.End("," + string(encodeJSON(summary)[len("{"):]))
}

func (c *call) rangeOptions() (opts []client.RangeOption, err error) {
	span, err := c.selectOptions()
	if err != nil {
		return nil, err
	}
	reads, err := c.readOptions()
	if err != nil {
		return nil, err
	}
	for _, o := range span {
		opts = append(opts, o)
	}
	for _, o := range reads {
		opts = append(opts, o)
	}
	return opts, nil
}

// deleteKeys deletes a range of keys, in several transactions. It deletes all keys only with ?all=true.
func deleteKeys(ctx context.Context, c *call) error {
	span, err := c.selectOptions()
	if err != nil {
		return err
	}
	deleteAll, err := c.boolParam("all")
	switch {
	case err != nil:
		return err
	case deleteAll == (len(span) > 0):
		return badRequest("select the keys by prefix, or by start and end; all=true deletes all keys")
	}

	deleteInBatches := func() (res client.DeleteResult, err error) {
		switch {
		case deleteAll:
			res, err = c.client.DeleteAll(ctx)
		case c.hasParam("prefix"):
			res, err = c.client.DeletePrefix(ctx, c.textParam("prefix"))
		default:
			res, err = c.client.DeleteRange(ctx, c.textParam("start"), c.textParam("end"))
		}
		if err != nil {
			f := toAPIError(err)
			err = &apiError{f.HTTPStatus, f.Reason, f.Message + deletedKeysNote(res.Deleted), f.Revision}
		}
		return res, err
	}

	var res client.DeleteResult
	if c.idempotent != nil {
		res, err = c.deleteRangeOnce(ctx, span, deleteInBatches)
	} else {
		res, err = deleteInBatches()
	}
	if err != nil {
		return err
	}
	return c.respond(view.DeleteResponse{Deleted: res.Deleted, Revision: res.Revision})
}

func deletedKeysNote(n uint64) string { return fmt.Sprintf(" (%d keys were already deleted)", n) }
