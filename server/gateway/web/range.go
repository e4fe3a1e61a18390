package web

import (
	"context"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/server/gateway"
)

const (
	// defaultPageSize and maxPageSize bound the number of keys, versions or names in a response.
	defaultPageSize = client.DefaultPageSize
	maxPageSize     = 10_000
	// maxPageBytes is the total value size at which a list of versions is cut short, as in client.RangePage.
	maxPageBytes = 8 << 20
)

// selectParams select a range of keys.
var selectParams = []string{"prefix", "start", "end"}

// selectOptions returns the options for selectParams. An empty result selects all keys.
func (c *call) selectOptions() (opts []client.SelectOption, err error) {
	hasBounds := c.hasParam("start") || c.hasParam("end")
	if c.hasParam("prefix") && hasBounds {
		return nil, badRequest("prefix cannot be combined with start or end")
	}
	if start, end := c.textParam("start"), c.textParam("end"); end != "" && end <= start {
		return nil, badRequest("the range is empty: its end %q is not after its start %q", end, start)
	}

	optionByParam := map[string]func(string) client.SelectOption{
		"prefix": client.Prefix,
		"start":  client.From,
		"end":    client.To,
	}
	for param, option := range optionByParam {
		if text := c.textParam(param); text != "" {
			opts = append(opts, option(text))
		}
	}
	return opts, nil
}

var listParams = slices.Concat(selectParams, readParams,
	[]string{"limit", "token", "reverse", "keys_only", "count_only", "folders", "contains", "internal"})

// listKeys responds with a page of keys, their count, or the folders below a prefix.
func listKeys(ctx context.Context, c *call) error {
	reverse, err := c.boolParam("reverse")
	if err != nil {
		return err
	}
	keysOnly, err := c.boolParam("keys_only")
	if err != nil {
		return err
	}
	countOnly, err := c.boolParam("count_only")
	if err != nil {
		return err
	}
	folders, err := c.boolParam("folders")
	if err != nil {
		return err
	}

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
	case c.hasParam("internal"):
		return badRequest("internal requires contains")
	}

	opts, err := c.rangeOptions()
	if err != nil {
		return err
	}
	if countOnly {
		hasPageParams := reverse || keysOnly || c.hasParam("limit") || c.hasParam("token")
		if hasPageParams {
			return badRequest("count_only cannot be combined with limit, token, reverse or keys_only")
		}
		res, err := c.client.Count(ctx, opts...)
		if err != nil {
			return err
		}
		summary := jsonapi.Page{KVs: []jsonapi.KeyValue{}, Count: res.Count, Revision: res.Revision}
		if c.hasParam("stale") {
			summary.StalenessMS = jsonapi.MillisecondsPtr(res.Staleness)
		}
		return c.respond(summary)
	}

	opts = append(opts, client.Limit(int(limit)), client.PageToken(c.textParam("token")))
	if reverse {
		opts = append(opts, client.Reverse())
	}
	if keysOnly {
		opts = append(opts, client.KeysOnly())
	}

	page, err := c.client.RangePage(ctx, opts...)
	if err != nil {
		return err
	}
	return c.streamPage(page, !keysOnly)
}

// streamPage sends a jsonapi.Page, and encodes one key at a time.
func (c *call) streamPage(page client.Page, withValues bool) error {
	size := 0
	for i := range page.KVs {
		size += gateway.SizeOf(&page.KVs[i])
	}
	summary := jsonapi.Page{Count: uint64(len(page.KVs)), Revision: page.Revision, NextToken: page.NextToken}
	if c.hasParam("stale") {
		summary.StalenessMS = jsonapi.MillisecondsPtr(page.Staleness)
	}
	form := c.keyForm()
	convert := func(kv client.KeyValue) jsonapi.KeyValue { return jsonapi.NewKeyValue(kv, withValues, form) }
	return streamList(c, "kvs", page.KVs, size, convert, summary)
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

// deleteKeys deletes a range of keys. It deletes all keys only with ?all=true.
func deleteKeys(ctx context.Context, c *call) error {
	for _, param := range selectParams {
		if c.hasParam(param) && c.textParam(param) == "" {
			return badRequest("%s is empty: omit a bound for an open range, or pass all=true to delete all keys", param)
		}
	}
	span, err := c.selectOptions()
	if err != nil {
		return err
	}
	deleteAll, err := c.boolParam("all")
	switch {
	case err != nil:
		return err
	// Exactly one of all=true and a range must be given.
	case deleteAll == (len(span) > 0):
		return badRequest("select the keys by prefix, or by start and end; all=true deletes all keys")
	}

	var res client.DeleteResult
	switch {
	case c.idempotent != nil && deleteAll:
		res, err = c.idempotent.DeleteRange(ctx, client.OpDeleteAll())
	case c.idempotent != nil:
		res, err = c.idempotent.DeleteRange(ctx, client.OpDeleteRange(span...))
	case deleteAll:
		res, err = c.client.DeleteAll(ctx)
	default:
		res, err = c.client.DeleteKeys(ctx, span...)
	}
	if err != nil && res.Deleted > 0 {
		apiErr := *toAPIError(err)
		apiErr.Message += deletedKeysNote(res.Deleted)
		return &apiErr
	}
	if err != nil {
		return err
	}
	return c.respond(jsonapi.DeleteResponse{Deleted: res.Deleted, Revision: res.Revision})
}

func deletedKeysNote(n uint64) string { return fmt.Sprintf(" (%d keys were already deleted)", n) }
