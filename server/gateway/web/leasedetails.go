package web

import (
	"context"
	"encoding/base64"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/proto/slot"
)

// leaseCursor has the last key and the last lock of a lease that were listed. The zero value is the beginning.
type leaseCursor struct{ key, lock string }

func (at leaseCursor) token() string { return cursorToken(at.key) + "." + cursorToken(at.lock) }

func parseLeaseCursor(token string) (leaseCursor, error) {
	encodedKey, encodedLock, ok := strings.Cut(token, ".")
	key, keyErr := base64.RawURLEncoding.DecodeString(encodedKey)
	lock, lockErr := base64.RawURLEncoding.DecodeString(encodedLock)
	if (!ok && token != "") || keyErr != nil || lockErr != nil || max(len(key), len(lock)) > client.MaxKeySize {
		return leaseCursor{}, errInvalidPageToken
	}
	return leaseCursor{key: string(key), lock: string(lock)}, nil
}

// leasePart is a lease with some of its keys and locks.
type leasePart struct {
	client.LeaseInfo
	next *leaseCursor // nil after the last part
}

func (c *call) readLeasePart(ctx context.Context, id uint64, at leaseCursor) (leasePart, error) {
	info, moreLocks, err := c.client.Internal().LeaseStateAfter(ctx, id, at.key, at.lock)
	if err != nil {
		return leasePart{}, err
	}

	next := at
	if len(info.Keys) > 0 {
		next.key = slices.MaxFunc(info.Keys, slot.CompareKeys)
	}
	if len(info.Locks) > 0 {
		next.lock = slices.Max(info.Locks)
	}
	part := leasePart{LeaseInfo: info}
	if info.MoreKeys || moreLocks {
		part.next = &next
	}
	return part, nil
}

// leaseDetails adds the exact names, because a quoted name could also be one that is UTF-8 and starts with a quote.
type leaseDetails struct {
	jsonapi.LeaseDetails
	KeysBase64  [][]byte `json:"keys_base64,omitempty"`
	LocksBase64 [][]byte `json:"locks_base64,omitempty"`
	NextToken   string   `json:"next_token,omitempty"`
}

func showLease(ctx context.Context, c *call, id uint64) error {
	at, err := parseLeaseCursor(c.textParam("token"))
	if err != nil {
		return err
	}
	part, err := c.readLeasePart(ctx, id, at)
	if err != nil {
		return err
	}

	out := leaseDetails{
		LeaseDetails: jsonapi.LeaseDetails{
			LeaseState: jsonapi.NewLeaseState(&part.LeaseInfo),
			Keys:       jsonapi.PrintableNames(part.Keys),
			Locks:      jsonapi.PrintableNames(part.Locks),
			More:       part.next != nil,
		},
		KeysBase64:  exactNames(part.Keys),
		LocksBase64: exactNames(part.Locks),
	}
	if part.next != nil {
		out.NextToken = part.next.token()
	}
	return c.respond(out)
}

// exactNames returns the bytes of all names, or nil if all are UTF-8.
func exactNames(names []string) (exact [][]byte) {
	if !slices.ContainsFunc(names, func(name string) bool { return !utf8.ValidString(name) }) {
		return nil
	}
	for _, name := range names {
		exact = append(exact, []byte(name))
	}
	return exact
}
