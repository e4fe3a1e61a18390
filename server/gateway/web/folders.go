package web

import (
	"context"
	"encoding/base64"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/internal/jsonapi/internalkeys"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

// searchTimeout bounds the time that one request spends searching. The client can continue with the page token.
const searchTimeout = time.Second

// nameListCursor returns the name after which a listing continues, from ?token=. own are the parameters of this kind
// of listing, of which the first selects it.
func (c *call) nameListCursor(own ...string) (after string, err error) {
	allowed := slices.Concat(own[1:], []string{"prefix", "limit"})
	for other := range c.params {
		if !slices.Contains(allowed, other) && !slices.Contains([]string{own[0], "token", "timeout"}, other) {
			return "", badRequest("%s can only be combined with %s and token", own[0], strings.Join(allowed, ", "))
		}
	}

	name, err := base64.RawURLEncoding.DecodeString(c.textParam("token"))
	if err != nil {
		return "", errInvalidPageToken
	}
	return string(name), nil
}

func cursorToken(last string) string { return base64.RawURLEncoding.EncodeToString([]byte(last)) }

// directoryPage extends jsonapi.Folder with the fields that the key browser needs.
type directoryPage struct {
	Entries   []directoryEntry `json:"entries"`
	More      bool             `json:"more"`
	NextToken string           `json:"next_token,omitempty"`
}

type directoryEntry struct {
	jsonapi.Entry
	Internal bool  `json:"internal,omitempty"`
	Usage    usage `json:"usage,omitzero"`
	name     string
}

// listFolder responds with the names under a prefix, each truncated after the next '/'.
func (c *call) listFolder(ctx context.Context, limit int) error {
	keys, err := c.client.Internal().Readable(ctx)
	if err != nil {
		return err
	}
	page, err := c.readDirectory(ctx, keys, limit)
	if err != nil {
		return err
	}
	return c.respond(page)
}

// readDirectory returns the page that ?prefix= and ?token= select.
func (c *call) readDirectory(ctx context.Context, keys *client.Readable, limit int) (*directoryPage, error) {
	after, err := c.nameListCursor("folders")
	if err != nil {
		return nil, err
	}

	page := &directoryPage{Entries: []directoryEntry{}}
	var found []client.Entry
	for e, err := range keys.List(ctx, c.textParam("prefix"), after) {
		if err != nil {
			return nil, err
		}
		if len(found) == limit {
			page.More = true
			page.NextToken = cursorToken(found[limit-1].Name)
			break
		}
		if err := c.Response.Add(kvdpb.ItemBytes + len(e.Name)); err != nil {
			return nil, err
		}
		found = append(found, e)
	}

	for i, e := range jsonapi.NewEntries(found) {
		internal, err := internalkeys.MatchEntry(ctx, keys, found[i])
		if err != nil {
			return nil, err
		}
		page.Entries = append(page.Entries, directoryEntry{Entry: e, Internal: internal, name: found[i].Name})
	}
	return page, nil
}

// searchKeys responds with the keys that begin with a prefix and contain a substring after it.
func (c *call) searchKeys(ctx context.Context, limit int) error {
	after, err := c.nameListCursor("contains", "internal")
	if err != nil {
		return err
	}
	internal, err := c.boolParam("internal")
	if err != nil {
		return err
	}

	keys, err := c.client.Internal().Readable(ctx)
	if err != nil {
		return err
	}

	prefix := c.textParam("prefix")
	text := c.textParam("contains")
	deadline := time.Now().Add(searchTimeout)
	from := prefix
	if after != "" {
		from = after + "\x00"
	}

	opts := []client.RangeOption{client.Prefix(prefix), client.From(from), client.KeysOnly()}
	if internal {
		opts = append(opts, client.IncludeReserved())
	}

	var found []client.Entry
	out := jsonapi.Matches{}
	for kv, err := range keys.Range(ctx, opts...) {
		if err != nil {
			return err
		}
		out.Searched++
		if strings.HasPrefix(kv.Key, prefix) && strings.Contains(kv.Key[len(prefix):], text) {
			if err := c.Response.Add(gateway.SizeOf(&kv)); err != nil {
				return err
			}
			found = append(found, client.Entry{Name: kv.Key})
		}

		// Check the clock only once every maxPageSize keys.
		timedOut := out.Searched%maxPageSize == 0 && time.Now().After(deadline)
		if len(found) == limit || timedOut {
			out.NextToken = cursorToken(kv.Key)
			break
		}
	}

	out.Entries = jsonapi.NewEntries(found)
	return c.respond(out)
}
