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

	var versions []client.KeyVersion
	var summary jsonapi.History
	size := 0
	for v, err := range history {
		if err != nil {
			return err
		}
		if uint64(len(versions)) == limit || size >= maxPageBytes {
			summary.More = true
			summary.NextToken = strconv.FormatUint(versions[len(versions)-1].ModRevision, 10)
			break
		}

		size += gateway.SizeOf(&v.KeyValue)
		versions = append(versions, v)
	}
	form := c.keyForm()
	convert := func(v client.KeyVersion) jsonapi.Version { return jsonapi.NewVersion(v, form) }
	return streamList(c, "versions", versions, size, convert, summary)
}
