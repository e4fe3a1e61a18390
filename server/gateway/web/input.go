package web

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
)

// This file rejects the headers and bodies that a route would drop. Headers that ask for nothing, such as those that
// browsers and proxies add, are ignored.

const (
	ifMatch     = "If-Match"
	ifNoneMatch = "If-None-Match"
	lastEventID = "Last-Event-ID"
	// purgeLimit is no parameter, because nodes of level.Oldest would reject that. They purge the whole queue instead.
	purgeLimit = "Purge-Limit"
)

var (
	// checkedHeaders change the meaning of a request, so a route honors or rejects them.
	checkedHeaders = slices.Concat(readHeaders, writeHeaders,
		[]string{ifMatch, lastEventID, purgeLimit, "If-Unmodified-Since", "Content-Range", "X-HTTP-Method-Override"})
	// readHeaders only allow a shorter response, so a complete one honors them. Caches and browsers send them unasked.
	readHeaders  = []string{ifNoneMatch, "If-Modified-Since", "If-Range", "Range"}
	writeHeaders = []string{idempotencyHeader, retryHeader}
	// compressions are the values of Content-Encoding that are rejected. Some libraries send a charset there, which is harmless.
	compressions = []string{"gzip", "x-gzip", "deflate", "compress", "br", "zstd"}
)

func (r *route) hasHeader(name string) bool {
	var common []string
	switch {
	case r.method == http.MethodGet:
		common = readHeaders
	case r.path == queueSetsPath && r.subpath == setSettlePath: // it is safe to repeat, and no key could cover its several shards
	case r.path != txnBatchPath: // each of its transactions has its own idempotency key
		common = writeHeaders
	}
	return slices.Contains(common, name) || slices.Contains(r.headers, name)
}

// checkHeaders rejects the headers that a route would not honor.
func (c *call) checkHeaders(route *route) error {
	header := c.request.Header
	for _, name := range checkedHeaders {
		switch values := header.Values(name); {
		case len(values) == 0:
		case !route.hasHeader(name):
			return badRequest("%s does not support the header %s: see /v1/openapi.yaml", route.pattern(), name)
		case slices.Contains(values, ""):
			return badRequest("the header %s is empty: set a value, or omit it", name)
		case len(values) > 1 && (name != ifNoneMatch || !c.IsRead()):
			return badRequest("duplicate header %s", name)
		}
	}

	if header.Get(retryHeader) != "" && header.Get(idempotencyHeader) == "" {
		return badRequest("%s requires the %s of the first attempt", retryHeader, idempotencyHeader)
	}
	for coding := range strings.SplitSeq(strings.Join(header.Values("Content-Encoding"), ","), ",") {
		if slices.Contains(compressions, strings.ToLower(strings.TrimSpace(coding))) {
			return badRequest("Content-Encoding is %q: kvd does not decompress bodies. To store compressed bytes, omit the header", coding)
		}
	}
	return nil
}

// maxEmptyBody is how much of a body is read for a route that takes none.
const maxEmptyBody = 64

// checkNoBody rejects a body, except for those that HTTP libraries send in place of none. It has to read them anyway, because
// net/http does not detect a disconnect until then.
func (c *call) checkNoBody(ctx context.Context, route *route) error {
	if c.request.ContentLength == 0 {
		return nil
	}
	err := c.readBody(ctx, maxEmptyBody)
	apiErr, ok := errors.AsType[*apiError](err)
	isTooLarge := ok && apiErr.HTTPStatus == http.StatusRequestEntityTooLarge
	if err != nil && !isTooLarge {
		return err
	}
	if isTooLarge || !isEmptyBody(c.body) {
		return badRequest("%s takes no body: pass parameters in the URL", route.pattern())
	}

	// All releases must compute the same fingerprint, which includes such a body only for these routes.
	isHashed := route.method == http.MethodPost && (route.path == "locks" || route.path == queuesPath)
	if !isHashed {
		c.body = nil
	}
	return nil
}
