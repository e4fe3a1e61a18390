package client

import (
	"context"
	"iter"
	"strings"
)

// folderSeparator ends a directory name, and afterFolderSeparator is the next byte value.
const (
	folderSeparator      = "/"
	afterFolderSeparator = "0"
)

// Entry is a key or a directory. A directory represents all keys that share a prefix ending in '/'.
type Entry struct {
	Name   string // the whole key, or the whole prefix with the '/'
	Folder bool
}

// List returns a consistent, sorted listing of the keys and directories under a prefix. Given the keys a, users/1 and
// users/2, the prefix "" contains the key a and the directory users/, and the prefix "users/" contains users/1 and
// users/2. The cost of a directory does not depend on its size.
//
// The listing starts after the entry named by after, or at the beginning if after is empty. An error ends the
// iteration. It returns the same errors as Range.
func (c *Client) List(ctx context.Context, prefix, after string) iter.Seq2[Entry, error] {
	return c.listWithin(ctx, span{scope: prefixSpan(prefix).scope}, prefix, after)
}

// listWithin is List for the keys in an interval. The keyspace is flat, so it derives each directory from its first key.
func (c *Client) listWithin(ctx context.Context, bounds span, prefix, after string) iter.Seq2[Entry, error] {
	from := firstKeyAfter(after)
	if after != "" && after == prefix {
		// This entry is a key, even if it ends in the separator.
		from = prefix + "\x00"
	}
	opts := []RangeOption{
		Prefix(prefix), From(max(from, string(bounds.start))), To(string(bounds.end)), withScope(bounds.scope), c.Internal().OnePerDirectory(len(prefix)),
	}

	return func(yield func(Entry, error) bool) {
		for kv, err := range c.Range(ctx, opts...) {
			if err != nil {
				yield(Entry{}, err)
				return
			}
			entry := Entry{Name: kv.Key}
			if first, _, nested := strings.Cut(kv.Key[len(prefix):], folderSeparator); nested {
				entry = Entry{Name: prefix + first + folderSeparator, Folder: true}
			}
			if !yield(entry, nil) {
				return
			}
		}
	}
}

// firstKeyAfter returns the first key that can follow an entry.
func firstKeyAfter(name string) string {
	if folder, ok := strings.CutSuffix(name, folderSeparator); ok {
		return folder + afterFolderSeparator
	}
	if name == "" {
		return ""
	}
	return name + "\x00"
}
