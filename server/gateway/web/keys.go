package web

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// The ETag of a key is its mod revision, so HTTP's conditional headers provide compare-and-swap for writes:
//
//	If-Match: "42"     the key must have revision 42
//	If-None-Match: *   the key must not exist
//	If-Match: *        the key must exist; writeIfExists emulates this by guessing the revision
//
// The cluster's response to a write may be lost. With an Idempotency-Key, c.once makes the caller's retry safe (see
// idempotency.go). Without one, puts, deletes and increments call resolveOutcome, which tries to settle the write: the
// cluster either returns its outcome, or guarantees that it will never be executed.

// readParams choose the version that is read.
var readParams = []string{"revision", "as-of", "stale"}

// readOptions returns the options for readParams.
func (c *call) readOptions() (opts []client.ReadOption, err error) {
	revision, err := c.uintParam("revision", 1<<63)
	if err != nil {
		return nil, err
	}
	stale, err := c.boolParam("stale")
	if err != nil {
		return nil, err
	}

	if c.hasParam("as-of") {
		asOf, err := c.pointParam("as-of")
		if err != nil {
			return nil, err
		}
		if revision != 0 {
			return nil, badRequest("revision and as-of are mutually exclusive")
		}
		// An age refers to the time of the first page, whose revision is in the token.
		if asOf.IsRelative() && c.textParam("token") != "" && !stale {
			return nil, nil
		}
		revision = asOf.First
	}

	switch {
	case revision != 0 && stale:
		return nil, badRequest("stale cannot be combined with revision or as-of")
	case revision != 0:
		return []client.ReadOption{client.AtRevision(revision)}, nil
	case stale:
		return []client.ReadOption{client.Stale()}, nil
	}
	return nil, nil
}

// getKey responds with the raw value, or with all fields of the key if the caller accepts JSON.
func getKey(ctx context.Context, c *call) error {
	readOpts, err := c.readOptions()
	if err != nil {
		return err
	}
	opts := make([]client.GetOption, len(readOpts))
	for i, o := range readOpts {
		opts[i] = o
	}

	res, err := c.client.GetWithInfo(ctx, c.resourceName, opts...)
	if err != nil {
		return err
	}
	if !res.Found {
		return fmt.Errorf("get %q: %w", c.resourceName, client.ErrNotFound)
	}

	c.Header().Set("ETag", formatETag(res.KV.ModRevision))
	if matchesETag(c.request.Header.Get(ifNoneMatch), res.KV.ModRevision) {
		c.statusSent = true
		c.WriteHeader(http.StatusNotModified)
		return nil
	}

	if strings.Contains(c.request.Header.Get("Accept"), "application/json") {
		out := jsonapi.NewKeyValue(res.KV, true /* withValue */, c.keyForm())
		if c.hasParam("stale") {
			out.StalenessMS = jsonapi.MillisecondsPtr(res.Staleness)
		}
		return c.respond(out)
	}

	if err := c.Charge(len(res.KV.Value)); err != nil {
		return err
	}
	contentType := "application/octet-stream"
	if utf8.Valid(res.KV.Value) {
		contentType = "text/plain; charset=utf-8"
	}
	c.Header().Set("Content-Type", contentType)
	c.Header().Set("Content-Length", strconv.Itoa(len(res.KV.Value)))
	c.statusSent = true
	_, _ = c.Write(res.KV.Value) // the caller may have disconnected
	return nil
}

// formatETag returns a revision as an HTTP entity tag.
func formatETag(revision uint64) string { return `"` + strconv.FormatUint(revision, 10) + `"` }

// parseETag returns the revision in an entity tag. Proxies that compress responses, such as nginx, change "1" to W/"1".
func parseETag(etag string) (uint64, error) {
	quoted := strings.TrimPrefix(strings.TrimSpace(etag), "W/")
	return strconv.ParseUint(strings.Trim(quoted, `"`), 10, 64)
}

// matchesETag reports whether the header If-None-Match contains a revision.
func matchesETag(header string, revision uint64) bool {
	for etag := range strings.SplitSeq(header, ",") {
		if cached, err := parseETag(etag); err == nil && cached == revision {
			return true
		}
		if strings.TrimSpace(etag) == anyETag {
			return true
		}
	}
	return false
}

// anyETag in If-Match means that the key must exist.
const anyETag = "*"

// writeIfExists writes a key only if it exists, with a compare-and-swap loop. No key has revision 1, so the first attempt
// always fails and reports the current revision. A caller without read permission is told revision 1 every time.
func writeIfExists(write func(client.WriteOption) error) error {
	revision := uint64(1)
	for {
		err := write(client.IfRevision(revision))
		if !mayBeWrongGuess(err) {
			return err
		}

		condErr, ok := errors.AsType[*client.ConditionError](err)
		if !ok {
			return fmt.Errorf("%w, and the write was not executed: the key's revision could not be read", client.ErrUnavailable)
		}
		if condErr.Revision == revision {
			return fmt.Errorf("If-Match: * requires read permission on the key: %w", client.ErrDenied)
		}
		revision = condErr.Revision
	}
}

// mayBeWrongGuess reports whether a condition of writeIfExists has failed without proving that the key is missing. The error
// of a fenced write may lack the key's revision.
func mayBeWrongGuess(err error) bool {
	if failed, ok := errors.AsType[*client.ConditionError](err); ok {
		return failed.Revision != 0
	}
	return errors.Is(err, client.ErrConditionFailed)
}

// revisionCondition returns the revision that the If-Match and If-None-Match headers require for a write. If conditional
// is set, revision 0 means that the key must not exist.
func (c *call) revisionCondition() (revision uint64, conditional bool, err error) {
	match := c.request.Header.Get(ifMatch)
	none := c.request.Header.Get(ifNoneMatch)
	switch {
	case match != "" && none != "":
		return 0, false, badRequest("If-Match and If-None-Match are mutually exclusive")
	case none == "*":
		return 0, true, nil
	case none != "":
		return 0, false, badRequest("If-None-Match is %s: a write supports only *, which means that the key must not exist", none)
	case match == "" || match == anyETag: // see writeIfExists
		return 0, false, nil
	}

	revision, err = parseETag(match)
	if err != nil || revision == 0 {
		return 0, false, badRequest(`If-Match is %s: must be a revision in quotes, such as "892740489347072"`, match)
	}
	return revision, true, nil
}

// writeOptions returns the options for a put or a delete of one key: a condition on its revision, and with
// ?prev= that the old version is returned.
func (c *call) writeOptions() (opts []client.WriteOption, err error) {
	revision, conditional, err := c.revisionCondition()
	if err != nil {
		return nil, err
	}
	if conditional {
		opts = append(opts, client.IfRevision(revision))
	}

	prev, err := c.boolParam("prev")
	if prev {
		opts = append(opts, client.WithPrev())
	}
	return opts, err
}

// putKey stores the request body as the key's value.
func putKey(ctx context.Context, c *call) error {
	expiry, err := c.expiryOption()
	if err != nil {
		return err
	}
	return c.put(func(opts ...client.PutOption) (client.PutResult, error) {
		return c.client.Put(c.once(ctx), c.resourceName, c.body, append(opts, expiry)...)
	})
}

// expiryOption returns the option for ?lease=, ?ttl= and ?keep_ttl.
func (c *call) expiryOption() (client.PutOption, error) {
	lease, leaseErr := c.leaseParam()
	ttl, ttlErr := c.ttlParam()
	keep, keepErr := c.boolParam("keep_ttl")
	switch err := cmp.Or(leaseErr, ttlErr, keepErr); {
	case err != nil:
		return nil, err
	case ttl > 0 && lease != 0:
		return nil, badRequest("ttl and lease are mutually exclusive: a lease already has a TTL")
	case keep && (ttl > 0 || lease != 0):
		return nil, badRequest("keep_ttl cannot be combined with ttl or lease")
	case keep:
		return client.KeepTTL(), nil
	case ttl > 0:
		return client.WithTTL(ttl), nil
	}
	return client.WithLease(lease), nil
}

// changeTTL sets or removes the TTL of a key, and keeps its value.
func changeTTL(ctx context.Context, c *call) error {
	switch {
	case !c.hasParam("ttl"):
		return badRequest("ttl is missing: use a duration such as 30s, or none to remove the TTL")
	case c.textParam("ttl") == "none":
		return c.put(func(opts ...client.PutOption) (client.PutResult, error) {
			return c.client.RemoveTTL(c.once(ctx), c.resourceName, opts...)
		})
	}

	ttl, err := c.ttlParam()
	if err != nil {
		return err
	}
	return c.put(func(opts ...client.PutOption) (client.PutResult, error) {
		return c.client.SetTTL(c.once(ctx), c.resourceName, ttl, opts...)
	})
}

// put calls write with the request's conditions, and responds with the result.
func (c *call) put(write func(...client.PutOption) (client.PutResult, error)) error {
	writeOpts, err := c.writeOptions()
	if err != nil {
		return err
	}
	opts := c.keyspaceOptions()
	for _, o := range writeOpts {
		opts = append(opts, o)
	}

	var res client.PutResult
	put := func(more ...client.PutOption) (err error) {
		res, err = write(append(opts, more...)...)
		return err
	}
	if c.request.Header.Get(ifMatch) == anyETag {
		err = writeIfExists(func(condition client.WriteOption) error { return put(condition) })
	} else {
		err = put()
	}
	if err != nil {
		outcome, err := c.resolveOutcome(err)
		if err != nil {
			return err
		}
		res = client.PutResult{Revision: outcome.Revision, Prev: outcome.Prev}
	}

	c.Header().Set("ETag", formatETag(res.Revision))
	return c.respond(jsonapi.PutResponse{Revision: res.Revision, Prev: c.prevKeyValue(res.Prev)})
}

// prevKeyValue converts the version that a write has replaced, which may be nil.
func (c *call) prevKeyValue(prev *client.KeyValue) *jsonapi.KeyValue {
	if prev == nil {
		return nil
	}
	return jsonapi.PrevKeyValue(prev, c.keyForm())
}

// resolveOutcomeTimeout bounds the attempt to determine the outcome of a write whose response was lost.
const resolveOutcomeTimeout = 2 * time.Second

// resolveOutcome handles the error of a write. If the outcome is unknown, it queries the cluster, because the caller
// cannot do so without an idempotency key. It returns no error if the write was executed.
func (c *call) resolveOutcome(err error) (client.Settled, error) {
	unknown := new(client.OutcomeUnknownError)
	if !errors.As(err, &unknown) || c.idempotent != nil {
		return client.Settled{}, err
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(c.request.Context()), resolveOutcomeTimeout)
	defer cancel()
	outcome, settleErr := unknown.Settle(ctx)
	wasGuess := c.request.Header.Get(ifMatch) == anyETag && mayBeWrongGuess(outcome.Err)
	switch {
	case settleErr != nil:
		return outcome, err
	case !outcome.Executed, wasGuess:
		return outcome, fmt.Errorf("%w, and the write was not executed: %w", client.ErrUnavailable, unknown.Cause)
	default:
		return outcome, outcome.Err
	}
}

// deleteKey deletes one key. A missing key is not an error.
func deleteKey(ctx context.Context, c *call) error {
	writeOpts, err := c.writeOptions()
	if err != nil {
		return err
	}
	var opts []client.DeleteOption
	for _, o := range writeOpts {
		opts = append(opts, o)
	}

	var res client.DeleteResult
	del := func(more ...client.DeleteOption) (err error) {
		res, err = c.client.Delete(c.once(ctx), c.resourceName, append(opts, more...)...)
		return err
	}
	if c.request.Header.Get(ifMatch) == anyETag {
		err = writeIfExists(func(condition client.WriteOption) error { return del(condition) })
	} else {
		err = del()
	}
	if err != nil {
		outcome, err := c.resolveOutcome(err)
		if err != nil {
			return err
		}
		res = client.DeleteResult{Deleted: outcome.Deleted, Revision: outcome.Revision, Prev: outcome.Prev}
	}

	return c.respond(jsonapi.DeleteResponse{Deleted: res.Deleted, Revision: res.Revision, Prev: c.prevKeyValue(res.Prev)})
}

// int64Param parses a required parameter.
func (c *call) int64Param(name string) (int64, error) {
	n, err := strconv.ParseInt(c.textParam(name), 10, 64)
	if err != nil {
		return 0, badRequest("%s is %q: must be a 64-bit integer", name, c.textParam(name))
	}
	return n, nil
}

// boundOptions returns the options for ?min= and ?max=.
func (c *call) boundOptions() (opts []client.PutOption, err error) {
	if c.hasParam("min") {
		floor, err := c.int64Param("min")
		if err != nil {
			return nil, err
		}
		opts = append(opts, client.Min(floor))
	}
	if c.hasParam("max") {
		ceiling, err := c.int64Param("max")
		if err != nil {
			return nil, err
		}
		opts = append(opts, client.Max(ceiling))
	}
	return opts, nil
}

// addToKey adds a number to a counter.
func addToKey(ctx context.Context, c *call) error {
	delta, err := c.int64Param("add")
	if err != nil {
		return err
	}
	opts, err := c.boundOptions()
	if err != nil {
		return err
	}
	ttl, err := c.ttlParam()
	if err != nil {
		return err
	}
	ensuredTTL, err := c.namedTTLParam("ensure_ttl")
	if err != nil {
		return err
	}

	switch {
	case ttl > 0 && ensuredTTL > 0:
		return badRequest("ttl and ensure_ttl are mutually exclusive")
	case ttl > 0:
		opts = append(opts, client.WithTTL(ttl))
	case ensuredTTL > 0:
		opts = append(opts, client.EnsureTTL(ensuredTTL))
	}

	sum, err := c.client.IncrementWith(c.once(ctx), c.resourceName, delta, opts...)
	if err != nil {
		outcome, err := c.resolveOutcome(err)
		if err != nil {
			return err
		}
		sum = outcome.Sum
	}
	return c.respond(jsonapi.NewIncrementResponse(sum))
}
