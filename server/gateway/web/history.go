package web

import (
	"cmp"
	"context"
	"strconv"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/server/gateway"
)

// showHistory responds with a page of the versions of a key, newest first. A token is the revision of the previous page's last version.
func showHistory(ctx context.Context, c *call) error {
	limit, err := c.uintParam("limit", maxPageSize)
	if err != nil {
		return err
	}
	limit = cmp.Or(limit, defaultPageSize)

	history := c.client.History(ctx, c.resourceName)
	if token := c.textParam("token"); token != "" {
		before, err := strconv.ParseUint(token, 10, 63)
		if err != nil || before == 0 {
			return errInvalidPageToken
		}
		history = c.client.Internal().HistoryBefore(ctx, c.resourceName, before)
	}

	if err := c.Response.Add(historyReadBytes); err != nil {
		return err
	}
	var versions []client.KeyVersion
	var summary jsonapi.History
	var size pageSize
	for v, err := range history {
		if err != nil {
			return err
		}
		if uint64(len(versions)) == limit || size.total >= maxPageBytes {
			summary.More = true
			summary.NextToken = strconv.FormatUint(versions[len(versions)-1].ModRevision, 10)
			break
		}

		if err := c.Response.Add(size.add(gateway.SizeOf(&v.KeyValue))); err != nil {
			return err
		}
		versions = append(versions, v)
	}
	hasValueField := c.hasValueField()
	convert := func(v client.KeyVersion) jsonapi.Version { return withValueField(hasValueField, jsonapi.NewVersion(v)) }
	return streamList(c, "versions", versions, size, convert, summary)
}

// historyReadBytes is reserved for the versions that the next request to the shard returns.
const historyReadBytes = 1 << 20
