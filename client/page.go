package client

import (
	"context"
	"encoding/base64"
	"encoding/binary"
	"hash/crc32"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/grant"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/revision"
)

const (
	// DefaultPageSize is the maximum number of keys that RangePage returns without a Limit.
	DefaultPageSize = 1000
	// maxPageBytes is the size at which a page ends before reaching its key limit.
	maxPageBytes = 8 << 20
	// maxTokenLag is how far the revision of a new token may be behind the cluster's.
	maxTokenLag = 5 * time.Second
)

// RangePage returns the first keys that the options select, and a token for the next page (see PageToken). All pages
// are read at the revisions of the first one. It returns the same errors as Get, except ErrNotFound, and ErrInvalid if
// the token belongs to other options.
func (c *Client) RangePage(ctx context.Context, opts ...RangeOption) (Page, error) {
	o := applyRangeOptions(opts)
	readsPresent := o.AtRevision == 0 && o.pageToken == "" && !o.Stale
	page, err := c.rangePage(ctx, &o)

	// A single shard is read at its last write. If that is old, a slot move can compact it at any time, so the token needs a
	// recent revision.
	hasNewToken := readsPresent && page.NextToken != ""
	if hasNewToken && page.Revision+revision.FromDuration(maxTokenLag) < c.cluster.Revision() {
		o.recentRevision = true
		page, err = c.rangePage(ctx, &o)
	}
	if err != nil {
		return Page{}, &Error{Op: "range", Key: o.errorKey(), Err: c.clusterWideError(ctx, o.span(), err)}
	}
	o.reportInfo(page.RangeInfo)
	return page, nil
}

func (c *Client) rangePage(ctx context.Context, o *rangeOptions) (Page, error) {
	if o.limit == 0 {
		o.limit = DefaultPageSize
	}

	fingerprint := o.fingerprint()
	var revisions map[uint32]uint64
	if o.pageToken != "" {
		tok, err := parsePageToken(o.pageToken, fingerprint)
		if err != nil {
			return Page{}, err
		}
		if err := o.checkForToken(tok); err != nil {
			return Page{}, err
		}
		revisions = tok.revisions
		o.scope = o.span().scope
		if o.reverse {
			o.to = tok.lastKey
		} else {
			o.from = tok.lastKey + "\x00"
		}
	}

	s, err := c.scan(ctx, o, revisions)
	if err != nil {
		return Page{}, err
	}
	defer s.close()

	page, err := s.readPageKeys(o.limit, grant.ScopeOf(ctx))
	if err != nil {
		return Page{}, err
	}
	more, err := s.hasMoreKeys()
	if err != nil {
		return Page{}, err
	}

	page.RangeInfo = s.info
	page.More = more
	if more && len(page.KVs) > 0 {
		page.NextToken = s.encodePageToken(page.KVs[len(page.KVs)-1].Key, fingerprint, revisions)
	}
	return page, nil
}

// readPageKeys returns a page with only its keys, up to the limit or maxPageBytes, and charges them to memory.
func (s *scan) readPageKeys(limit int, memory *grant.Scope) (Page, error) {
	var page Page
	size := 0
	for s.returnedKeys < limit && size < maxPageBytes {
		kv, err := s.next()
		if err != nil {
			return Page{}, err
		}
		if kv == nil {
			break
		}

		page.KVs = append(page.KVs, newKeyValue(kv, ""))
		size += len(kv.Key) + len(kv.Value)
		memory.Keep(kv.MemoryBytes())
	}
	return page, nil
}

// fingerprint returns a checksum of the options that must be the same for all pages. AtRevision is not among them,
// because the token has the revisions.
func (o *rangeOptions) fingerprint() uint32 {
	var flags byte
	for i, set := range []bool{o.reverse, o.keysOnly, o.Stale, o.scope == kvdpb.Scope_SCOPE_ALL_KEYS} {
		if set {
			flags |= 1 << i
		}
	}

	b := []byte{flags}
	for _, s := range []string{o.prefix, o.from, o.to} {
		b = binary.AppendUvarint(b, uint64(len(s)))
		b = append(b, s...)
	}
	return crc32.Checksum(b, castagnoli)
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// pageTokenVersion is the first byte of a token.
const pageTokenVersion = 1

// pageToken holds the last key of a page and the read revision of each shard. It is encoded in base64 as the version, the
// fingerprint of the options, the length-prefixed key, the (shard, revision) pairs and a CRC32C.
type pageToken struct {
	lastKey   string
	revisions map[uint32]uint64
}

func (s *scan) encodePageToken(last string, fingerprint uint32, revisions map[uint32]uint64) string {
	t := pageToken{lastKey: last, revisions: make(map[uint32]uint64, len(s.sources))}
	for id, rev := range revisions {
		t.revisions[id] = rev
	}
	for _, src := range s.sources {
		if id := src.group.shard.ID; src.revision > t.revisions[id] {
			t.revisions[id] = src.revision
		}
	}
	return t.encode(fingerprint)
}

func (t pageToken) encode(fingerprint uint32) string {
	b := []byte{pageTokenVersion}
	b = binary.BigEndian.AppendUint32(b, fingerprint)
	b = binary.AppendUvarint(b, uint64(len(t.lastKey)))
	b = append(b, t.lastKey...)

	ids := make([]uint32, 0, len(t.revisions))
	for id := range t.revisions {
		ids = append(ids, id)
	}
	slices.Sort(ids)
	for _, id := range ids {
		b = binary.AppendUvarint(b, uint64(id))
		b = binary.AppendUvarint(b, t.revisions[id])
	}

	b = binary.BigEndian.AppendUint32(b, crc32.Checksum(b, castagnoli))
	return base64.RawURLEncoding.EncodeToString(b)
}

var errCorruptToken = &explainedError{
	Kind:    ErrInvalid,
	Message: "invalid page token: pass the one returned by RangePage, unchanged",
}

// parsePageToken reads a token and checks that it belongs to the options.
func parsePageToken(text string, fingerprint uint32) (pageToken, error) {
	const headerSize = 1 + crc32.Size // version and fingerprint

	b, err := base64.RawURLEncoding.DecodeString(text)
	if err != nil || len(b) < headerSize+crc32.Size {
		return pageToken{}, errCorruptToken
	}
	checksum := binary.BigEndian.Uint32(b[len(b)-crc32.Size:])
	b = b[:len(b)-crc32.Size]
	if crc32.Checksum(b, castagnoli) != checksum || b[0] != pageTokenVersion {
		return pageToken{}, errCorruptToken
	}
	if binary.BigEndian.Uint32(b[1:]) != fingerprint {
		const msg = "the page token is for a different range: use the same options as for the previous page"
		return pageToken{}, &explainedError{Kind: ErrInvalid, Message: msg}
	}

	b = b[headerSize:]
	size, n := binary.Uvarint(b)
	if n <= 0 || size > uint64(len(b)-n) {
		return pageToken{}, errCorruptToken
	}
	b = b[n:]
	t := pageToken{lastKey: string(b[:size]), revisions: make(map[uint32]uint64)}

	b = b[size:]
	for len(b) > 0 {
		id, n := binary.Uvarint(b)
		if n <= 0 || id > 1<<32-1 {
			return pageToken{}, errCorruptToken
		}
		rev, m := binary.Uvarint(b[n:])
		if m <= 0 {
			return pageToken{}, errCorruptToken
		}
		t.revisions[uint32(id)] = rev
		b = b[n+m:]
	}
	return t, nil
}
